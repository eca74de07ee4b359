"""Markdown text: tables and pages."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

NOTICE = "<!-- Written by `python -m docs.generate` from the code. Do not edit. -->"


def table(titles: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """A table. Line ends and `|` in cells are replaced."""
    lines = [titles, ["---"] * len(titles), *rows]
    return "\n".join(
        "| " + " | ".join(" ".join(cell.split()).replace("|", "\\|") for cell in line) + " |"
        for line in lines
    )


def page(title: str, *parts: str) -> str:
    """A whole page."""
    return "\n\n".join((f"# {title}", NOTICE, *parts)) + "\n"
