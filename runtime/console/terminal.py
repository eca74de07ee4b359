"""Text and tables for the terminal, as wide as the terminal is.

Control characters in the text are shown as escapes.
"""

from __future__ import annotations

import shutil
import sys
import textwrap
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, TextIO

from msgspec.structs import replace

from drlctl.runtime.console.report import Facts, Grid, Report, Text
from drlctl.runtime.host.advice import COMMAND, add_site
from drlctl.runtime.host.safe_text import make_printable

if TYPE_CHECKING:
    from rich.console import JustifyMethod
    from rich.table import Table

GAP = 2
"""Blanks between two columns."""
PROSE_CHARS = 24
"""Least width of a column of free text."""
GLUE = "\0"
"""Stands for a blank at which no line may break. Printable text does not contain it."""


def print_report(report: Report, file: TextIO | None = None, *, wide: bool = False) -> None:
    """Print the text and the tables of a report, with an empty line in place of each heading.

    With `wide`, tables have all their columns.
    """
    has_begun = False
    for section in report.select_sections("terminal"):
        blocks = [
            block
            for block in section.blocks
            if isinstance(block, Facts | Grid) or (isinstance(block, Text) and block.lines)
        ]
        if blocks and section.title and has_begun:
            print_lines([""], file)

        for block in blocks:
            if isinstance(block, Grid):
                print_grid(block, file, wide=wide)
            else:
                print_lines(_format_lines(block), file)
            has_begun = True


def _format_lines(block: Text | Facts) -> Sequence[str]:
    if isinstance(block, Facts):
        return [f"{name}: {value}" for name, value in block.pairs]
    if block.title:
        return [f"{block.title}:", *(f"  {line}" for line in block.lines)]
    return block.lines


def print_grid(grid: Grid, file: TextIO | None = None, *, wide: bool = False) -> None:
    """Print as many columns as fit, and name the others; all of them if `wide`.

    Colour only on a terminal, and not with NO_COLOR.
    """
    from rich.console import Console

    stream = file or sys.stdout
    rows = tuple(tuple(make_printable(str(cell)) for cell in row) for row in grid.rows)
    grid = replace(grid, header=tuple(map(make_printable, grid.header)), rows=rows)

    width = Console(file=stream).width
    if wide:
        widths = _measure_widths(grid, whole_titles=True)
        spare_width = None
    else:
        widths = _fit_widths(grid, width)
        spare_width = max(0, width - _sum_widths(widths))

    console = Console(file=stream, highlight=False, width=10_000)  # nothing is cut or folded
    with console.capture() as capture:
        console.print(_build_table(grid, widths, spare_width))
    stream.write("".join(line.rstrip() + "\n" for line in capture.get().splitlines()))

    left_out = grid.header[len(widths) :]
    if left_out:
        stream.write(_fill(f"more columns with --wide: {', '.join(left_out)}", width, "  ") + "\n")
    stream.flush()


def _fit_widths(grid: Grid, width: int) -> list[int]:
    """The widths of the columns that fit into `width` characters.

    If the table is too wide, the titles are wrapped first. Then columns are dropped from the right,
    but two always stay.
    """
    widths = _measure_widths(grid, whole_titles=True)
    if _sum_widths(widths) <= width:
        return widths

    widths = _measure_widths(grid, whole_titles=False)
    while _sum_widths(widths) > width and len(widths) > 2:
        widths.pop()
    return widths


def _build_table(grid: Grid, widths: Sequence[int], spare_width: int | None) -> Table:
    """A table of rich with the grid's first columns, one for each of `widths`.

    Free text is wrapped to its own width plus `spare_width`; with None, it is not wrapped.
    """
    from rich.table import Table
    from rich.text import Text as Literally

    table = Table(box=None, padding=(0, GAP, 0, 0), pad_edge=False, header_style="bold")
    columns = []
    for column, (title, needed) in enumerate(zip(grid.header, widths, strict=False)):
        cells = grid.get_column(column)
        if title == grid.prose and spare_width is not None:
            cells = [_fill(cell, needed + spare_width) for cell in cells]
        justify: JustifyMethod = "right" if grid.is_numeric(column) else "left"
        table.add_column(Literally(_fill(title, needed)), justify=justify, no_wrap=True)
        columns.append(cells)

    for index, row in enumerate(zip(*columns, strict=True)):
        style = "bold green" if index == grid.emphasised else None
        table.add_row(*map(Literally, row), style=style)
    return table


def print_lines(lines: Iterable[str], file: TextIO | None = None, *, wrap: bool = False) -> None:
    """Print lines of text.

    On a terminal, or with `wrap`, they are wrapped between words; elsewhere they stay whole, for
    grep.
    """
    stream = file or sys.stdout
    for line in map(make_printable, map(add_site, lines)):
        stream.write((wrap_line(line) if wrap or stream.isatty() else line) + "\n")
    stream.flush()


def wrap_line(line: str) -> str:
    """Wrap a line to the terminal's width.

    Continuation lines are indented by two blanks more than the first. An advised command stays
    on one line, so that it can be copied.
    """
    width = shutil.get_terminal_size().columns
    if len(line) <= width:
        return line
    glued = COMMAND.sub(lambda command: command[0].replace(" ", GLUE), line)
    return _fill(glued, width, " " * (len(line) - len(line.lstrip()) + 2)).replace(GLUE, " ")


def _fill(text: str, width: int, indent: str = "") -> str:
    """Text wrapped between words; a word that is too long, like a path, stays whole."""
    return "\n".join(
        textwrap.wrap(
            text, width, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False
        )
    )


def _measure_widths(grid: Grid, *, whole_titles: bool) -> list[int]:
    """The characters that each column needs for its longest cell and for its title.

    Without `whole_titles`, only the longest word of a title counts.
    """
    widths = []
    for column, title in enumerate(grid.header):
        longest = max(map(len, grid.get_column(column)), default=1)
        words = [title] if whole_titles else title.split()
        widths.append(
            max(1, min(longest, PROSE_CHARS) if title == grid.prose else longest, *map(len, words))
        )
    return widths


def _sum_widths(widths: Sequence[int]) -> int:
    return sum(widths) + GAP * (len(widths) - 1)
