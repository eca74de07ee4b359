"""Reads docstrings in Google's style, and writes them as Markdown."""

from __future__ import annotations

import ast
import inspect
import re
import textwrap

ENTRY_SECTIONS = ("Args", "Attributes", "Raises")
"""The sections whose lines are `name: meaning`."""
EXAMPLE_SECTIONS = ("Example", "Examples")

# A title on a line of its own, and the indented or empty lines below it.
_SECTION = re.compile(
    r"^(Args|Attributes|Examples?|Notes?|Raises|Returns|Yields):\n((?: .*\n|\n)+)", re.MULTILINE
)
_ENTRY_START = re.compile(r"^(?=\S)", re.MULTILINE)


def split_sections(docstring: str | None) -> list[tuple[str, str]]:
    """The title and the dedented text of each part, in order. Plain text has an empty title."""
    first_text, *pieces = _SECTION.split(inspect.cleandoc(docstring or "") + "\n")
    parts = [("", first_text)]
    for title, body, text_after in zip(pieces[::3], pieces[1::3], pieces[2::3], strict=True):
        parts += [(title, textwrap.dedent(body)), ("", text_after)]
    return [(title, text.strip("\n")) for title, text in parts if text.strip()]


def has_sections(docstring: str | None) -> bool:
    """Whether a docstring has a section such as `Args:`."""
    return any(title for title, _ in split_sections(docstring))


def split_entries(section: str) -> list[tuple[str, str]]:
    """The name and the meaning of each entry in a section such as `Args:`.

    The name is empty for a line that does not begin with `name:`.
    """
    entries = []
    for entry in filter(str.strip, _ENTRY_START.split(section)):
        named = re.fullmatch(r"([\w*.]+(?:, [\w*.]+)*):\s(.*)", entry, re.DOTALL)
        name, meaning = named.groups() if named else ("", entry)
        entries.append((name, inspect.cleandoc(meaning)))
    return entries


def to_markdown(docstring: str | None) -> str:
    """A whole docstring. Entries become a list, and examples become code blocks."""
    return "\n\n".join(_format_part(title, text) for title, text in split_sections(docstring))


def to_line(docstring: str | None) -> str:
    """All of a docstring but its examples on one line, as for a table's cell."""
    parts = [
        f"{title}: {text}" if title else text
        for title, text in split_sections(docstring)
        if title not in EXAMPLE_SECTIONS
    ]
    return " ".join(" ".join(parts).split())


def field_docstrings(kind: type) -> dict[str, str]:
    """The string below each field of a class, and of its bases in the same module, on one line.

    The keys are the attribute names. In a file, a msgspec field has its `encode_name` instead.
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
            found[ast.unparse(field.target)] = to_line(below.value.value)
    return found


def _format_part(title: str, text: str) -> str:
    if not title:
        return text
    if title in ENTRY_SECTIONS:
        items = [_format_entry(name, meaning) for name, meaning in split_entries(text)]
        return f"**{title}:**\n\n" + "\n".join(items)
    if title in EXAMPLE_SECTIONS:
        return f"**{title}:**\n\n{_fence_doctests(text)}"
    return f"**{title}:** {text}"


def _format_entry(name: str, meaning: str) -> str:
    """An item of a list. A list within the meaning becomes a nested one."""
    text = f"`{name}`: {meaning}" if name else meaning
    # After an empty line, Markdown would put space between all items.
    text = text.replace("\n\n- ", "\n- ")
    return "- " + textwrap.indent(text, "  ").lstrip()


def _fence_doctests(text: str) -> str:
    """Put each run of paragraphs that begin with `>>>` into a code block."""
    paragraphs = [
        f"```pycon\n{paragraph}\n```" if paragraph.startswith(">>>") else paragraph
        for paragraph in text.split("\n\n")
    ]
    return "\n\n".join(paragraphs).replace("```\n\n```pycon\n", "\n")
