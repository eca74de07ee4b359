"""Reading of CSV files.

Each row keeps its file and line, so that errors can name the line and the column.
"""

from __future__ import annotations

import csv
import gzip
import math
import re
import zlib
from collections.abc import Mapping
from pathlib import Path

import msgspec

from drlctl.runtime.errors import InvalidTable, describe_unknown_name

_COLUMN = re.compile(r"\{([^{}]+)\}")


class CsvRow(msgspec.Struct, frozen=True):
    """One row of a CSV file."""

    place: str
    """File and line."""
    cells: dict[str, str]

    def __getitem__(self, column: str) -> str:
        """The text of a cell. Raises InvalidTable for a column that the file does not have."""
        try:
            return self.cells[column]
        except KeyError:
            raise InvalidTable(
                f"{self.place}: {describe_unknown_name('column', column, self.cells)}"
            ) from None

    def fill(self, text: str) -> str:
        """The text with cells in place of the columns in braces.

        Whole numbers lose their decimals: `22.0` becomes `22`.
        """
        return _COLUMN.sub(lambda found: _strip_decimals(self[found[1]]), text)

    def number(self, column: str, *, most: float = math.inf) -> float:
        """A cell as a number. Raises InvalidTable unless it is in 0..`most`."""
        return to_number(self[column], self.place, column, most=most)


def to_number(text: str, place: str, column: str, *, most: float = math.inf) -> float:
    """A text as a number.

    Raises InvalidTable with the place and the column unless it is finite and in 0..`most`.
    """
    try:
        value = float(text)
    except ValueError:
        value = math.nan
    if not (0 <= value <= most and value < math.inf):
        expected = "a number >= 0" if most == math.inf else f"a number from 0 to {most:g}"
        raise InvalidTable(f"{place}, column {column!r}: expected {expected}, got {text!r}")
    return value


def read_rows(path: Path, where: Mapping[str, str]) -> list[CsvRow]:
    """Read the rows of a CSV file whose cells have the values of `where`.

    The file may be compressed with gzip.

    Raises InvalidTable if the file cannot be read, a row has too few or too many cells, or no row
    is left.
    """
    try:
        with (
            gzip.open(path, "rt", encoding="utf-8-sig")
            if path.suffix == ".gz"
            else path.open(encoding="utf-8-sig") as file
        ):
            reader = csv.reader(file, skipinitialspace=True)
            header = [name.strip() for name in next(reader, [])]
            lines = [
                (reader.line_num, [cell.strip() for cell in line])
                for line in reader
                if any(map(str.strip, line))
            ]
    except (OSError, EOFError, zlib.error) as exc:
        raise InvalidTable(
            f"cannot read the table {path}: {getattr(exc, 'strerror', None) or exc}"
        ) from exc
    except (ValueError, csv.Error) as exc:
        raise InvalidTable(f"{path} is not a CSV file: {exc}") from exc

    for line, cells in lines:
        if len(cells) != len(header):
            raise InvalidTable(
                f"{path}, line {line}: expected {len(header)} cells, one for each column, got"
                f" {len(cells)}"
            )

    rows = [
        CsvRow(f"{path}, line {line}", dict(zip(header, cells, strict=True)))
        for line, cells in lines
    ]
    found = [
        row for row in rows if all(_is_same(row[column], value) for column, value in where.items())
    ]
    if not found:
        raise InvalidTable(
            f"{path} has no rows"
            + (
                f" with {', '.join(f'{key} = {value!r}' for key, value in where.items())}"
                if where
                else ""
            )
        )
    return found


def _is_same(cell: str, value: str) -> bool:
    return _strip_decimals(cell) == _strip_decimals(value)


def _strip_decimals(cell: str) -> str:
    """`22` for `22.0`, and every other text as it is."""
    if re.fullmatch(r"\d+\.0+", cell):
        return cell.rstrip("0").rstrip(".")
    return cell
