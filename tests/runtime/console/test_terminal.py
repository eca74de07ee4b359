"""Tables and text as wide as the terminal."""

from __future__ import annotations

import io

import pytest

from drlctl.runtime.console.report import Grid
from drlctl.runtime.console.terminal import print_grid, print_lines, wrap_line

GRID = Grid(
    header=("name", "median ms", "energy mJ", "detail"),
    rows=(
        ("a", "1.5", "7", "some words that need room"),
        ("longer", "22.5", "8", "[bold]no markup"),
    ),
    emphasised=1,
    prose="detail",
)


class Terminal(io.StringIO):
    """A stream that is a terminal."""

    def isatty(self) -> bool:
        """Always."""
        return True


def shown(columns: int, monkeypatch: pytest.MonkeyPatch, *, wide: bool = False) -> str:
    """The table without a terminal, so wide."""
    monkeypatch.setenv("COLUMNS", str(columns))
    stream = io.StringIO()
    print_grid(GRID, stream, wide=wide)
    return stream.getvalue()


def test_a_table_is_aligned(monkeypatch: pytest.MonkeyPatch) -> None:
    """Text left, numbers right, no trailing blanks and no control characters."""
    assert shown(80, monkeypatch) == (
        "name    median ms  energy mJ  detail\n"
        "a             1.5          7  some words that need room\n"
        "longer       22.5          8  [bold]no markup\n"
    )


def test_free_text_is_wrapped_between_words(monkeypatch: pytest.MonkeyPatch) -> None:
    """Where the other columns leave too little room for it."""
    lines = shown(48, monkeypatch).splitlines()
    assert lines[2:4] == ["a          1.5       7  some words that need", " " * 24 + "room"]


def test_columns_that_do_not_fit_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first ones stay; `wide` shows all of them in one line each."""
    lines = shown(18, monkeypatch).splitlines()
    assert lines[:4] == ["        median", "name        ms", "a          1.5", "longer    22.5"]
    assert (
        " ".join(line.strip() for line in lines[4:])
        == "more columns with --wide: energy mJ, detail"
    )
    assert shown(18, monkeypatch, wide=True) == shown(80, monkeypatch)


@pytest.mark.parametrize(("no_colour", "coloured"), [(None, True), ("1", False)])
def test_colour_is_for_terminals(
    no_colour: str | None, *, coloured: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Unless NO_COLOR is set."""
    monkeypatch.setenv("TERM", "xterm-256color")
    monkeypatch.delenv("NO_COLOR", raising=False)
    if no_colour is not None:
        monkeypatch.setenv("NO_COLOR", no_colour)
    stream = Terminal()
    print_grid(GRID, stream)
    assert ("\x1b[1;32m" in stream.getvalue()) == coloured


def test_text_is_wrapped_on_terminals_only(monkeypatch: pytest.MonkeyPatch) -> None:
    """Between words, with the next lines indented; a path stays whole, and so does a line in a
    file.
    """
    monkeypatch.setenv("COLUMNS", "20")
    line = "  see /a/very/long/path/to/some-file.txt for more"
    assert wrap_line(line) == "  see\n    /a/very/long/path/to/some-file.txt\n    for more"
    stream, terminal = io.StringIO(), Terminal()
    print_lines([line], stream)
    print_lines([line], terminal)
    assert (stream.getvalue(), terminal.getvalue()) == (line + "\n", wrap_line(line) + "\n")
