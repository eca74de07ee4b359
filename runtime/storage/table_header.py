"""Finds the separator and the header of a CSV file, which may have a title above it."""

from __future__ import annotations

import csv
import re
import unicodedata
from collections.abc import Collection, Sequence
from functools import lru_cache
from typing import NamedTuple

SEPARATORS = ("\t", ";", ",")
"""Where two fit, the earlier one counts, because a comma may also be a decimal mark."""
SEARCHED_LINES = 100
_VALUE = re.compile(r"[-+]?[.,]?\d[-+.,:/\d\sTZe]*|nan|-?inf", re.IGNORECASE)
"""A number, a date or a time."""
_WITH_DECIMAL_COMMA = re.compile(r"\s*(-?\d+(,\d+)?)?\s*")


class Layout(NamedTuple):
    """Where a table begins in its file, and how its cells are separated."""

    separator: str
    start: int
    """Index of the header's line, or of the first row if there is no header."""
    has_header: bool


@lru_cache(maxsize=4096)
def simplify_name(name: str) -> str:
    """A column's name without its letter case and punctuation: `time_s` for `Time (s)`."""
    return "_".join(re.findall(r"[^\W_]+", unicodedata.normalize("NFKC", name).casefold()))


def find_layout(lines: Sequence[str], expected: Collection[str]) -> Layout:
    """The layout in which one of the first lines has most of the `expected` column names.

    If none has any, the table begins with the first line that is about as wide as the others.
    """
    names = set(map(simplify_name, expected))
    rated = [_rate_separator(lines[:SEARCHED_LINES], each, names) for each in SEPARATORS]
    (_, is_split), layout = max(rated, key=lambda pair: pair[0])
    if is_split:
        return layout

    # Below a header with one name, `0,25` is one number. All other such files are plain CSV.
    header, *rows = lines[layout.start :]
    if layout.has_header and all(map(_WITH_DECIMAL_COMMA.fullmatch, rows)):
        return layout._replace(separator=";")
    return layout._replace(separator=max(reversed(SEPARATORS), key=header.count))


def may_be_data(header: list[str], expected: Collection[str]) -> bool:
    """Whether a header could be the first row: it has no expected name, and is half numbers."""
    names = set(map(simplify_name, expected))
    if names.intersection(map(simplify_name, header)) or _counts_from_zero(header):
        return False
    return 2 * len(_list_values(header)) >= sum(map(bool, header))


def _rate_separator(
    lines: Sequence[str], separator: str, names: set[str]
) -> tuple[tuple[int, bool], Layout]:
    """The layout with this separator, and how well it fits.

    That is the number of expected names, and whether the header and the last line are split alike.
    """
    rows = {index: _split(line, separator) for index, line in enumerate(lines)}
    rows = {index: cells for index, cells in rows.items() if any(cells)}
    if not rows:
        return (0, False), Layout(separator, 0, has_header=False)

    # The header is above the first line that begins with a value.
    first_values = next((index for index in rows if _begins_with_value(rows[index])), len(lines))
    num_names = {
        index: len(names.intersection(map(simplify_name, cells)))
        for index, cells in rows.items()
        if index < first_values or (index == first_values and _has_numbers_as_names(cells))
    }
    start = max(num_names, key=num_names.__getitem__, default=first_values)
    if not num_names.get(start):
        start = min(first_values, _find_full_row(rows))

    has_header = start in num_names
    is_split = len(rows[start]) == len(rows[max(rows)]) > 1
    return (num_names.get(start, 0), is_split), Layout(separator, start, has_header)


def _split(line: str, separator: str) -> list[str]:
    cells = next(csv.reader([line], delimiter=separator, skipinitialspace=True), [])
    return [cell.strip() for cell in cells]


def _find_full_row(rows: dict[int, list[str]]) -> int:
    """The first row that is no title. It may lack one cell, like the header of pandas' index."""
    filled = {index: sum(map(bool, cells)) for index, cells in rows.items()}
    most = filled[max(rows)]
    return next(
        index
        for index, count in filled.items()
        if count >= most or (count == most - 1 and (count > 1 or not rows[index][0]))
    )


def _begins_with_value(cells: list[str]) -> bool:
    return _VALUE.fullmatch(next(filter(None, cells))) is not None


def _has_numbers_as_names(cells: list[str]) -> bool:
    """Whether a row is the header that pandas gives to an array, like `,0` or `0,1,2,label`."""
    has_index = not cells[0]
    return _counts_from_zero(cells) and (has_index or len(_list_values(cells)) > 2)


def _counts_from_zero(cells: list[str]) -> bool:
    numbers = _list_values(cells)
    return numbers == list(map(str, range(len(numbers))))


def _list_values(cells: list[str]) -> list[str]:
    return [cell for cell in cells if _VALUE.fullmatch(cell)]
