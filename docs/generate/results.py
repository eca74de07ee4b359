"""The tables of measured results in hand-written pages, from benchmarks/results/NAME.json.

A page marks the place of a table with the two lines `<!-- table: NAME -->` and `<!-- end -->`.
Several names stand for tables with the same columns, which are shown as one.
Of a table that is listed in excerpts.toml, only the figures there are shown.
"""

from __future__ import annotations

import re
from pathlib import Path

from benchmarks.tables import PUBLISHED, Provenance, Table, read_table
from docs.generate.excerpts import EXCERPTS

DOCS = Path(__file__).parents[1]
START = re.compile(r"^<!-- table: (.+) -->$", re.MULTILINE)
BLOCK = re.compile(rf"{START.pattern}\n(?:(?!<!--).*\n)*<!-- end -->$", re.MULTILINE)
"""It has no further marker inside, so that a forgotten end cannot swallow the text after it."""


def find_pages_with_tables() -> list[Path]:
    """The pages that mark the place of a table."""
    pages = sorted(DOCS.rglob("*.md"))
    return [page for page in pages if START.search(page.read_text(encoding="utf-8"))]


def fill_tables(text: str, folder: Path = PUBLISHED) -> str:
    """A page with its tables written anew. Raises ValueError if a table lacks its end marker."""
    if unclosed := START.findall(BLOCK.sub("", text)):
        raise ValueError(f"the table {unclosed[0]} has no end; add the line `<!-- end -->`")
    return BLOCK.sub(lambda block: _format_block(block[1], folder), text)


def _format_block(names: str, folder: Path) -> str:
    tables = [_read_shown_part(name, folder) for name in names.split()]
    if len(tables) == 1:
        shown = tables[0]
        origins = f"*{describe_provenance(shown.provenance)}*"
    else:
        shown = _stack(tables)
        origins = "\n".join(
            f"- *{table.title}. {describe_provenance(table.provenance)}*" for table in tables
        )

    body = "\n".join([shown.format_header(), *map(shown.format_row, shown.rows)])
    return f"<!-- table: {names} -->\n\n{body}\n\n{origins}\n\n<!-- end -->"


def _read_shown_part(name: str, folder: Path) -> Table:
    table = read_table(folder / f"{name}.json")
    return EXCERPTS[name].apply(table) if name in EXCERPTS else table


def _stack(tables: list[Table]) -> Table:
    """One table, in which the first row of each part has its title."""
    rows = [
        [None if index else table.title, *row]
        for table in tables
        for index, row in enumerate(table.rows)
    ]
    columns = {"benchmark": ""} | tables[0].columns
    return Table("Each range is a 95% confidence interval", tables[0].provenance, columns, rows)


def describe_provenance(origin: Provenance) -> str:
    """The line below a table."""
    commit = f"commit {origin.commit[:8]}" if origin.commit else "an unknown commit"
    if origin.is_dirty:
        commit += " with uncommitted changes"

    measured = f"Measured at {commit} ({origin.date}) on {origin.host}."
    return f"{measured} Command: `{origin.command}`. {origin.note}".rstrip()
