"""The division of a table's columns into parts that fit a screen.

The parts stand below each other, and each repeats the first column. So rows stay comparable, and
nothing is hidden behind a scroll bar. A page has no scripts, so widths are estimated, in digits.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from drlctl.runtime.console.report import Cell, Grid

PADDING_CHARS = 1.5
SWATCH_CHARS = 2
BOLD_FACTOR = 1.05
"""Titles are bold, but their letters are narrower than digits."""
LONGEST_WORD_CHARS = 18
"""A longer word in a name or in free text is broken."""


class Screen(NamedTuple):
    """A range of screen widths, which the style sheet of page.py defines."""

    name: str
    width_chars: int
    """The room on the narrowest of these screens, with a wide font."""
    wrapped_chars: int
    """Longer cells may be wrapped to this width."""


SCREENS = (Screen("phone", 40, 10), Screen("tablet", 76, 18), Screen("laptop", 122, 24))


def divide_columns(grid: Grid, screen: Screen) -> tuple[range, ...]:
    """The columns of each part, without the first. The parts are few, and about equally wide."""
    first, *widths = (_measure_column(grid, index, screen) for index in range(len(grid.header)))
    room = screen.width_chars - first
    parts = _fill_parts(widths, room)
    while room > 0 and len(narrower := _fill_parts(widths, room - 1)) == len(parts):
        parts = narrower
        room -= 1
    return parts


def measure_wrapped(grid: Grid, index: int, screen: Screen) -> int:
    """The least width of a column's cells, which may have several lines."""
    texts = grid.get_column(index)
    words = (word for text in texts for word in re.split(r"\s|(?<=\w-)", text))
    longest_word = min(max(map(len, words), default=0), LONGEST_WORD_CHARS)
    longest_text = max(map(len, texts), default=0)
    cells = (row[index] for row in grid.rows)
    has_swatch = any(isinstance(cell, Cell) and cell.colour for cell in cells)
    return max(longest_word, min(longest_text, screen.wrapped_chars)) + SWATCH_CHARS * has_swatch


def _fill_parts(widths: list[float], room: float) -> tuple[range, ...]:
    parts = []
    start = 0
    for index in range(1, len(widths)):
        if sum(widths[start : index + 1]) > room:
            parts.append(range(start + 1, index + 1))
            start = index
    return (*parts, range(start + 1, len(widths) + 1))


def _measure_column(grid: Grid, index: int, screen: Screen) -> float:
    title_chars = BOLD_FACTOR * max(map(len, grid.header[index].split()), default=0)
    cells = (row[index] for row in grid.rows)
    below = [word for cell in cells if isinstance(cell, Cell) for word in cell.below.split()]
    return max(title_chars, measure_wrapped(grid, index, screen), *map(len, below)) + PADDING_CHARS
