"""Picks the figures that excerpts.toml names from a published table."""

from __future__ import annotations

from pathlib import Path

import msgspec

from benchmarks.tables import FIGURE_COLUMNS, Cell, Table, format_cell


class Figure(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One cell of a table, and its label on the page."""

    label: str
    row: tuple[str, ...]
    column: str

    def read(self, table: Table) -> str:
        """The text of the cell. Raises ValueError unless the table has exactly one such cell."""
        rows = [row for row in table.rows if all(cell in row for cell in self.row)]
        if not self.row:
            rows = rows[:1]
        if len(rows) != 1 or self.column not in table.columns:
            raise ValueError(
                f"the table {table.title!r} has {len(rows)} rows with {list(self.row)} and the"
                f" columns {list(table.columns)}, expected one row and a column {self.column!r};"
                " correct docs/generate/excerpts.toml"
            )

        cells = dict(zip(table.columns, rows[0], strict=True))
        return format_cell(cells[self.column], table.columns[self.column])


class Excerpt(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What a page shows of a table."""

    title: str
    figures: tuple[Figure, ...]

    def apply(self, table: Table) -> Table:
        """A table of these figures, like one that `Recorder.save_figures` has made."""
        rows: list[list[Cell]] = [[figure.label, figure.read(table)] for figure in self.figures]
        return Table(self.title, table.provenance, FIGURE_COLUMNS, rows)


EXCERPTS = msgspec.toml.decode(
    Path(__file__).with_suffix(".toml").read_bytes(), type=dict[str, Excerpt]
)
"""By the name of their table."""
