"""The tables of measured results in hand-written pages, from benchmarks/results/NAME.json.

A page marks the place of a table with the two lines `<!-- table: NAME -->` and `<!-- end -->`.
"""

from __future__ import annotations

import re
from pathlib import Path

from benchmarks.tables import PUBLISHED, Provenance, read_table

DOCS = Path(__file__).parents[1]
START = re.compile(r"^<!-- table: (\S+) -->$", re.MULTILINE)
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
    return BLOCK.sub(lambda block: _format_block(folder / f"{block[1]}.json"), text)


def _format_block(path: Path) -> str:
    table = read_table(path)
    parts = (
        f"<!-- table: {path.stem} -->",
        "\n".join([table.format_header(), *map(table.format_row, table.rows)]),
        f"*{describe_provenance(table.provenance)}*",
        "<!-- end -->",
    )
    return "\n\n".join(parts)


def describe_provenance(origin: Provenance) -> str:
    """The line below a table."""
    commit = f"commit {origin.commit[:8]}" if origin.commit else "an unknown commit"
    if origin.is_dirty:
        commit += " with uncommitted changes"

    if origin.is_transcribed:
        when = f"for version {origin.version}, at or before {commit} ({origin.date})"
        measured = f"Measured {when}, and transcribed by hand."
    else:
        measured = f"Measured at {commit} ({origin.date}) on {origin.host}."

    if origin.command:
        command = f"Command: `{origin.command}`."
    else:
        command = "No command in this repository repeats it."
    return " ".join(filter(None, [measured, command, origin.note]))
