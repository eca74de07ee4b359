"""The commands that messages advise run as they are printed."""

from __future__ import annotations

import ast
import functools
import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer

from drlctl.cli import app
from drlctl.runtime.console.terminal import wrap_line
from drlctl.runtime.host import advice
from drlctl.runtime.host.advice import COMMAND, add_site, quote
from tests.support.live.cli import invoke_cli

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
PACKAGES = ("agents", "drlctl", "envs", "experiments", "runtime")
COMMANDS: Any = typer.main.get_command(app)
SITE = Path("/srv/Ann's `own` site")
VALUE = "a value"
UNQUOTED = "<unquoted>"
NO_ADVICE = {"drlctl/cli.py", "drlctl/site/tokens.py", "runtime/artifacts/release.py"}
"""Files with the names of former commands, or with texts that are signed."""
FOR_ALL_MODELS = {
    "drlctl release --policy pretrained",  # replaces policies that no longer load
    "drlctl train --site --release",  # for a training job, which is of the site's first model
    "drlctl train --site",
}
"""Commands that may leave the model to the site."""


def read_text(node: ast.expr) -> str:
    """The text of a string or of a part of one, with VALUE for each value that it quotes."""
    match node:
        case ast.Constant(value=str(text)):
            return text
        case ast.JoinedStr(values=parts):
            return "".join(map(read_text, parts))
        case ast.FormattedValue(value=ast.Call(func=ast.Name(id="quote"), args=words)):
            return quote(*(one.value if isinstance(one, ast.Constant) else VALUE for one in words))
    return UNQUOTED


def walk_texts(node: ast.AST) -> Iterator[tuple[int, str]]:
    """The line and the text of each string that is not a docstring."""
    if isinstance(node, ast.Constant | ast.JoinedStr):
        yield node.lineno, read_text(node)
    elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
        for child in ast.iter_child_nodes(node):
            yield from walk_texts(child)


@functools.cache
def list_texts() -> list[tuple[str, str]]:
    """The place and the text of each string of the source that mentions drlctl."""
    paths = (path for package in PACKAGES for path in (ROOT / package).rglob("*.py"))
    return [
        (f"{name}:{line}", text)
        for path in paths
        if (name := path.relative_to(ROOT).as_posix()) not in NO_ADVICE
        for line, text in walk_texts(ast.parse(path.read_text(encoding="utf-8")))
        if "drlctl " in text
    ]


def list_advice() -> list[tuple[str, str]]:
    """The place and the text of each advised command."""
    found = [(place, command) for place, text in list_texts() for command in COMMAND.findall(text)]
    assert len(found) > 100
    return found


def parse(command: str) -> tuple[str, dict[str, Any], Any]:
    """The command's name, its given parameters and its definition. Raises a usage error."""
    _, *words = shlex.split(command)
    name, definition = words[0], COMMANDS
    while words and hasattr(definition, "commands"):
        definition = definition.commands[words.pop(0)]
    parser = definition.make_parser(typer.Context(definition))
    values, surplus, _ = parser.parse_args(words)
    assert surplus == [], command
    is_given = (str, bool, list, tuple)
    given = {key: value for key, value in values.items() if isinstance(value, is_given) and value}
    return name, given, definition


def test_values_in_commands_are_quoted() -> None:
    assert [(place, command) for place, command in list_advice() if UNQUOTED in command] == []


def test_commands_with_values_or_options_are_marked() -> None:
    """Only then do they get the site's folder, and stay on one line."""
    unmarked = re.compile(rf"drlctl ({'|'.join(COMMANDS.commands)})( [a-z]+)? (--|'|{UNQUOTED})")
    places = [place for place, text in list_texts() if unmarked.search(COMMAND.sub("", text))]
    # `print_join_line` prints nothing but the command, whose token needs no quotes.
    assert [place for place in places if not place.startswith("drlctl/commands/token.py")] == []


def test_the_command_line_accepts_them() -> None:
    refused = []
    for place, command in list_advice():
        try:
            parse(command)
        except Exception as exc:  # noqa: BLE001  # typer's own copy of click has the error types
            refused.append(f"{place}: {command}: {exc}")
    assert refused == []


def test_commands_about_one_model_name_it() -> None:
    """On a site with several models, they would be refused, or change another one."""
    nameless = []
    for place, command in list_advice():
        name, given, _ = parse(command)
        changes_model = name == "release" and given.keys() & {"samples", "preprocess", "policy"}
        needs_model = changes_model or "force" in given or (name == "train" and "site" in given)
        if needs_model and not given.keys() & {"models", "targets"}:
            nameless += [] if command in FOR_ALL_MODELS else [(place, command)]
    assert nameless == []


def test_commands_for_a_site_get_its_folder(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(advice, "_site", SITE)
    for place, command in list_advice():
        name, before, definition = parse(command)
        text = add_site(f"`{command}`")
        assert add_site(text) == text, place
        _, after, _ = parse(text[1:-1])

        is_flag = {one.name: getattr(one, "is_flag", False) for one in definition.params}
        if name == "down":
            assert after["folder"] == before.get("folder", str(SITE)), place
        elif is_flag.get("site") and "site" in before:
            assert after["targets"][-1] == str(SITE), place
        elif is_flag.get("site") is False and not before.keys() & {"address", "resume"}:
            assert after["site"] == before.get("site", str(SITE)), place
        else:
            assert after == before, place


def test_commands_for_a_machine_get_its_folder(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(advice, "_machine", SITE)
    for place, command in list_advice():
        name, before, _ = parse(command)
        _, after, _ = parse(add_site(f"`{command}`")[1:-1])
        assert after == ({"folder": str(SITE)} if name in ("join", "down") else {}) | before, place


def test_a_command_advises_on_the_site_that_it_was_given(tmp_path: Path) -> None:
    site = tmp_path / "my site"
    site.mkdir()
    shown = invoke_cli("train", "--site", str(site), "--samples", "images").stderr
    assert f"`drlctl release --site '{site}' MODEL --samples FOLDER`" in shown
    assert add_site("`drlctl status`") == "`drlctl status`", "the next command has its own site"


@pytest.mark.parametrize("form", ["; run `{}` now", ". Run: {}"])
def test_a_terminal_gets_a_command_on_one_line(form: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "40")
    command = f"drlctl release door --degrade --samples {quote(SITE)}"
    lines = wrap_line("the model is too slow" + form.format(command)).splitlines()
    assert len(lines) > 1
    assert any(command in line for line in lines)
