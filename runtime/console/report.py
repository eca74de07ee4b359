"""A report as a value: sections of text, tables and figures.

terminal.py prints it, page.py writes it as HTML, and tables.py as CSV and LaTeX. All text in it is
plain, and may come from a peer: each of these writers escapes it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal

import msgspec

if TYPE_CHECKING:
    from matplotlib.figure import Figure

Source = Literal["live", "simulated", "live and simulated", "live and modelled"]
"""The origin of the numbers in a table or figure, which the page and the files show as a label."""


class Text(msgspec.Struct, frozen=True):
    """Lines of text. Without lines, nothing is shown."""

    lines: Sequence[str]
    style: Literal["plain", "soft", "headline", "list", "code", "note"] = "plain"
    """The look on the page. `note` is a list in a box."""
    title: str = ""
    """The title of a box. The terminal prints it too, and indents the lines."""


class Facts(msgspec.Struct, frozen=True):
    """Names with their values or meanings, such as the legend of a table."""

    pairs: Sequence[tuple[str, str]]


class Cell(msgspec.Struct, frozen=True):
    """A cell of a table with additions that only the page shows."""

    text: str
    below: str = ""
    """A smaller second line, such as an interval."""
    best: bool = False
    """Whether it is underlined as the best value of its column."""
    colour: str = ""
    """CSS colour of a square before the text."""

    def __str__(self) -> str:
        return self.text


class Grid(msgspec.Struct, frozen=True, kw_only=True):
    """A table of text, the most important columns first. Numbers are aligned right, text left."""

    header: tuple[str, ...]
    rows: tuple[tuple[str | Cell, ...], ...]
    emphasised: int | None = None
    """Index of the learned policy's row."""
    prose: str = ""
    """Title of a column of free text, which is wrapped between words."""
    name: str = ""
    """A grid with a name is also written as NAME.tex."""
    source: Source | None = None
    """None for a table that is not part of a run's report."""

    def get_column(self, index: int) -> list[str]:
        """The texts of a column."""
        return [str(row[index]) for row in self.rows]

    def is_numeric(self, index: int) -> bool:
        """Whether all cells of a column are numbers or empty. The first column has names."""
        return index > 0 and all(text[:1] in ">+-.0123456789" for text in self.get_column(index))


class Sheet(msgspec.Struct, frozen=True):
    """Unrounded numbers in SI units, written as NAME.csv and shown nowhere else."""

    name: str
    rows: Sequence[msgspec.Struct | Mapping[str, Any]]
    """Nested fields become columns like `breakdown.queue_s.edge`."""


class Plot(msgspec.Struct, frozen=True, kw_only=True):
    """A figure of the page, also written as NAME.png, NAME.pdf and NAME.svg."""

    name: str
    title: str
    caption: str
    draw: Callable[[], Figure | None]
    """Returns None if there is nothing to show. Only this call may need matplotlib."""
    source: Source
    draw_narrow: Callable[[], Figure | None] | None = None
    """Only for a figure that takes the whole width of the page: its form for a phone."""


Block = Text | Facts | Grid | Sheet | Plot
Medium = Literal["terminal", "page"]


class Section(msgspec.Struct, frozen=True):
    """Blocks that belong together. The page leaves out a section that shows nothing."""

    title: str
    """A heading on the page; may be empty."""
    blocks: Sequence[Block]
    only: Medium | None = None
    """The only medium that shows the section; None for both."""


class Report(msgspec.Struct, frozen=True):
    """The results of a run, for people."""

    title: str
    """The title of the HTML page."""
    sections: Sequence[Section]

    @property
    def blocks(self) -> list[Block]:
        """The blocks of all sections."""
        return [block for section in self.sections for block in section.blocks]

    def select_sections(self, medium: Medium) -> list[Section]:
        """The sections that a medium shows."""
        return [section for section in self.sections if section.only in (None, medium)]
