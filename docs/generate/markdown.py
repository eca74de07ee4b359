"""Markdown text: tables, and docstrings of classes and their fields."""

from __future__ import annotations

import ast
import inspect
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


def first_paragraph(docstring: str | None) -> str:
    """The first paragraph on one line; empty without a docstring."""
    return " ".join(inspect.cleandoc(docstring or "").partition("\n\n")[0].split())


def field_docstrings(kind: type) -> dict[str, str]:
    """Name -> first paragraph of the string below the field, for the fields of a class and of its
    bases in the same module.
    """
    (definition,) = ast.parse(inspect.getsource(kind)).body
    assert isinstance(definition, ast.ClassDef)
    found = {
        name: text
        for base in kind.__bases__
        if base.__module__ == kind.__module__
        for name, text in field_docstrings(base).items()
    }
    for field, below in zip(definition.body, definition.body[1:], strict=False):
        if (
            isinstance(field, ast.AnnAssign)
            and isinstance(below, ast.Expr)
            and isinstance(below.value, ast.Constant)
        ):
            found[ast.unparse(field.target)] = first_paragraph(below.value.value)
    return found
