"""The reader of all CSV files that users write.

Columns are found by name. Each row keeps its line, so that errors can name the line and the column.
"""

from __future__ import annotations

import csv
import math
import re
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from drlctl.runtime.errors import DrlctlError, describe_unknown_name
from drlctl.runtime.storage.table_header import Layout, find_layout, may_be_data, simplify_name
from drlctl.runtime.storage.text import get_format_suffix, read_text, report_skipped

SUFFIXES = frozenset({".csv", ".tsv"})
MAX_CELLS = 10_000_000
"""Largest number of cells in a table. Reading so many takes up to 3 GB."""
MAX_SECONDS = 1e18
MAYBE_THOUSANDS = re.compile(r"[-+]?[1-9]\d{0,2}([.,])\d{3}")
"""A number like 1.234 or 1,234, whose mark may be a decimal mark or separate thousands."""
_DECIMAL = re.compile(r"[-+]?\d*([.,])\d+(?:[eE][-+]?\d+)?")
_INDEX_NAME = re.compile(r"(unnamed_\d+)?")
"""The simplified name of the row numbers that pandas and R write."""
_TOTALS = frozenset({"total", "totals", "grand_total", "sum"})


@dataclass
class Table:
    """The cells of a CSV file, without its empty rows."""

    path: Path
    error: type[DrlctlError]
    """What is raised for this file."""
    layout: Layout
    header: list[str]
    """The name of each column, as it is written. Without a header, they are 1, 2 and so on."""
    lines: list[tuple[int, list[str]]]
    """The line number and the cells of each row."""

    @cached_property
    def rows(self) -> list[Row]:
        """The rows below the header."""
        return [Row(self, line, cells) for line, cells in self.lines]

    @cached_property
    def columns(self) -> list[str]:
        """The names of the columns that have one, so without an index of pandas."""
        return [name for name in self.header if not _INDEX_NAME.fullmatch(simplify_name(name))]

    def has(self, column: str) -> bool:
        """Whether there is a column with this name, in any letter case and punctuation."""
        return column in self._places or simplify_name(column) in self._simple_places

    def find(self, names: Iterable[str]) -> str:
        """The first of these columns that the table has, as its header spells it, or else ""."""
        return next((self.header[self.locate(name)] for name in names if self.has(name)), "")

    def locate(self, column: str) -> int:
        """The index of a column. Raises if there is none with this name, or several."""
        places = self._places.get(column) or self._simple_places.get(simplify_name(column))
        if not places:
            raise self.error(
                f"{self.path}: {describe_unknown_name('column', column, self.columns)}"
            )
        if len(places) > 1:
            raise self.error(
                f"{self.path}: expected one column {column!r}, got columns {places[0] + 1} and"
                f" {places[1] + 1}; rename one of them"
            )
        return places[0]

    def report_unused(self, used: Iterable[str]) -> None:
        """Tell the user about the named columns other than these."""
        known = set(map(simplify_name, used))
        if unused := [name for name in self.columns if simplify_name(name) not in known]:
            report_skipped(f"the column(s) {', '.join(unused):.200} of {self.path}")

    @cached_property
    def decimal_mark(self) -> str:
        """The mark that the table's unambiguous numbers have. Empty if they do not settle it."""
        marks = {
            found[1]
            for _, cells in self.lines
            for cell in cells
            if (found := _DECIMAL.fullmatch(cell)) and not MAYBE_THOUSANDS.fullmatch(cell)
        }
        if len(marks) == 1:
            return marks.pop()
        # Semicolons are the separator of the countries that write a decimal comma.
        return "" if self.layout.separator == ";" else "."

    @cached_property
    def _places(self) -> dict[str, list[int]]:
        return _list_places(self.header)

    @cached_property
    def _simple_places(self) -> dict[str, list[int]]:
        return _list_places(map(simplify_name, self.header))


class Row(NamedTuple):
    """One row of a table. Its methods raise the table's error, with the line and the column."""

    table: Table
    line: int
    cells: list[str]

    @property
    def place(self) -> str:
        """File and line."""
        return f"{self.table.path}, line {self.line}"

    def text(self, column: str) -> str:
        """The text of a cell."""
        return self.cells[self.table.locate(column)]

    def number(self, column: str, *, least: float = 0.0, most: float = math.inf) -> float:
        """A cell as a finite number in `least`..`most`."""
        return self.parse_number(self.text(column), column, least=least, most=most)

    def parse_number(
        self, text: str, column: str, *, least: float = 0.0, most: float = math.inf
    ) -> float:
        """A text from this row as a finite number in `least`..`most`."""
        value = self._to_float(text, column)
        if least <= value <= most and math.isfinite(value):
            return value

        if most < math.inf:
            expected = f"a number from {least:g} to {most:g}"
        else:
            expected = "a number" if least == -math.inf else f"a number >= {least:g}"
        is_decorated = math.isnan(value) and any(map(str.isdigit, text))
        fix = "; write it without a unit and thousands separators" if is_decorated else ""
        raise self.make_error(column, f"expected {expected}, got {text[:40]!r}{fix}")

    def parse_seconds(self, text: str, column: str) -> float:
        """A text from this row that is a number of seconds, or an ISO timestamp (default: UTC)."""
        if abs(seconds := self._to_float(text, column)) < MAX_SECONDS:
            return seconds
        try:
            moment = datetime.fromisoformat(text)
        except ValueError:
            raise self.make_error(
                column,
                f"expected seconds or a time like 2026-01-31 08:00:00.25, got {text[:40]!r}",
            ) from None
        return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()

    def make_error(self, column: str, problem: str) -> DrlctlError:
        """The error for one of this row's cells."""
        return self.table.error(f"{self.place}, column {column!r}: {problem}")

    def _to_float(self, text: str, column: str) -> float:
        """The number with a decimal point or comma, or else NaN. Raises if it is ambiguous."""
        if (found := MAYBE_THOUSANDS.fullmatch(text)) and found[1] != self.table.decimal_mark:
            whole, fraction = text.split(found[1])
            raise self.make_error(
                column,
                f"{text!r} may be {whole}{fraction} or {whole}.{fraction}0; write the table's"
                " numbers with a decimal point, and without thousands separators",
            )
        try:
            return float(text.replace(",", "."))
        except ValueError:
            return math.nan


def is_table_file(path: str | Path) -> bool:
    """Whether a file is a table, according to its suffix."""
    return get_format_suffix(path) in SUFFIXES


def read_table(
    path: Path,
    expected: Collection[str],
    error: type[DrlctlError],
    *,
    pads_rows: bool = False,
    name_columns: Collection[str] = (),
) -> Table:
    """Read a CSV file, which may be gzipped, and report a title or a row of totals as skipped.

    Args:
        path: The file.
        expected: Names that its columns may have. They tell the header from a title.
        error: What is raised for this file, now and when its cells are read.
        pads_rows: Whether a row may lack its last cells.
        name_columns: The simplified names of columns in which `Total` is a name like any other.

    Raises:
        DrlctlError: The file cannot be read, is too large, has no rows, or has a row with another
            number of cells.
    """
    lines = _read_lines(path, error)
    try:
        layout = find_layout(lines, expected)
    except csv.Error as exc:
        raise error(f"{path} is not a CSV file: {exc}") from exc

    rows = list(_parse_rows(lines, layout, path, error))
    if layout.has_header:
        _, header = rows.pop(0)
    else:
        width = max((len(cells) for _, cells in rows), default=0)
        header = [str(number + 1) for number in range(width)]
    if not rows:
        raise error(f"{path} has no rows")
    if layout.has_header and may_be_data(header, expected):
        raise error(
            f"{path}, line {layout.start + 1}: {layout.separator.join(header)[:60]!r} may be a"
            " header or the first row; give the table a header whose names are not numbers"
        )

    if title := next((line for line in lines[: layout.start] if line.strip(' \t\n,;"')), ""):
        report_skipped(f"the lines above line {layout.start + 1} of {path}: {title.strip()!r:.60}")
    if simplify_name(header[0]) not in name_columns and _ends_with_totals(rows):
        report_skipped(f"the totals in line {rows.pop()[0]} of {path}")

    for line, cells in rows:
        if pads_rows:
            cells += [""] * (len(header) - len(cells))
        if len(cells) != len(header):
            raise error(
                f"{path}, line {line}: expected {len(header)} cells, one for each column, got"
                f" {len(cells)}; separate them all by commas, semicolons or tabs, and put quotes"
                " around a cell that has one"
            )
    return Table(path, error, layout, header, rows)


def _read_lines(path: Path, error: type[DrlctlError]) -> list[str]:
    text = read_text(path, error)
    num_lines = text.count("\n") + 1
    num_cells = num_lines + max(map(text.count, ",;\t"))
    if num_cells > MAX_CELLS:
        raise error(
            f"{path} has about {num_cells} cells, at most {MAX_CELLS} are allowed; shorten it"
        )
    return [f"{line}\n" for line in text.split("\n")]


def _parse_rows(
    lines: list[str], layout: Layout, path: Path, error: type[DrlctlError]
) -> Iterator[tuple[int, list[str]]]:
    """The line number and the cells of each row that is not empty, from the header on."""
    reader = csv.reader(
        lines[layout.start :], delimiter=layout.separator, skipinitialspace=True, strict=True
    )
    line = layout.start + 1
    try:
        for row in reader:
            if any(cells := [cell.strip() for cell in row]):
                yield line, cells
            line = layout.start + reader.line_num + 1
    except csv.Error as exc:
        raise error(f"{path}, line {line} is not CSV: {exc}; check its quotes") from exc


def _ends_with_totals(rows: list[tuple[int, list[str]]]) -> bool:
    """Whether the last row, and no other, begins with a word like `Total`."""
    *others, last = (cells[0] for _, cells in rows)
    return bool(others) and simplify_name(last) in _TOTALS and last not in others


def _list_places(names: Iterable[str]) -> dict[str, list[int]]:
    places: dict[str, list[int]] = {}
    for place, name in enumerate(names):
        places.setdefault(name, []).append(place)
    return places
