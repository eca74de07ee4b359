"""Selects the rows of a table of measurements, and fills templates with their cells."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path

from drlctl.runtime.errors import InvalidTable
from drlctl.runtime.storage.tables import MAYBE_THOUSANDS, Row, read_table

_COLUMN = re.compile(r"\{([^{}]+)\}")


def read_rows(path: Path, where: Mapping[str, str], expected: Collection[str]) -> list[Row]:
    """Read the rows of a CSV file whose cells have the values of `where`.

    `expected`: names that its columns may have.

    Raises InvalidTable if the file cannot be read, or no row is left.
    """
    found = [
        row
        for row in read_table(path, {*expected, *where}, InvalidTable).rows
        if all(_is_same(row.text(column), value) for column, value in where.items())
    ]
    if not found:
        conditions = ", ".join(f"{key} = {value!r}" for key, value in where.items())
        raise InvalidTable(f"{path} has no rows with {conditions}")
    return found


def fill(template: str, row: Row) -> str:
    """The template with a row's cells in place of the columns in braces.

    Whole numbers lose their decimals: `22.0` becomes `22`.
    """
    return _COLUMN.sub(lambda found: _simplify_cell(row, found[1]), template)


def list_columns(templates: Iterable[str]) -> list[str]:
    """The columns that templates name in braces."""
    return [column for template in templates for column in _COLUMN.findall(template)]


def _simplify_cell(row: Row, column: str) -> str:
    cell = row.text(column)
    if MAYBE_THOUSANDS.fullmatch(cell) and row.table.decimal_mark != ".":
        return cell  # 4.000 may be 4000
    return _strip_decimals(cell)


def _is_same(cell: str, value: str) -> bool:
    return _strip_decimals(cell) == _strip_decimals(value)


def _strip_decimals(cell: str) -> str:
    """`22` for `22.0`, and every other text as it is."""
    if re.fullmatch(r"\d+\.0+", cell):
        return cell.rstrip("0").rstrip(".")
    return cell
