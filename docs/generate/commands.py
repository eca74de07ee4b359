"""The reference of the command line: every command with its options, and the exit codes."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from typing import Any

import typer.main

from docs.generate.markdown import page, table
from drlctl.cli import app
from drlctl.runtime.console.exit_codes import EXIT_CODES

INTRODUCTION = """\
`--help` after any command prints the same text in a terminal. `drlctl --install-completion`
makes the shell complete commands and options.

A command that has been silent for two seconds shows on stderr what it is waiting for. In a
terminal, that is one line, which is updated in place. In a pipe or a log, it is a timestamped
line about every 10 s. With `--json`, stdout still has nothing but JSON.

You can copy the commands that drlctl suggests. They have the quotes that your paths need, and the
folder that you gave with `--site` or `--folder`. Replace words in capitals, such as `FOLDER`."""

TYPERS_OWN = ("--help", "--install-completion", "--show-completion")


def commands_page() -> str:
    """docs/reference/commands.md."""
    codes = table(
        ("code", "meaning"), ((f"`{code}`", meaning) for code, meaning in EXIT_CODES.items())
    )
    return page(
        "Commands",
        INTRODUCTION,
        *_describe(typer.main.get_command(app), "drlctl"),
        "## Exit codes",
        codes,
    )


def _describe(command: Any, name: str) -> Iterator[str]:
    """The parts of a command and of those below it. `command` is typer's."""
    context = command.context_class(command, info_name=name)
    records = [
        record
        for parameter in command.get_params(context)
        if (record := parameter.get_help_record(context))
    ]
    rows = [
        (_name(names), meaning)
        for names, meaning in records
        if not any(own in names for own in TYPERS_OWN)
    ]
    arguments = [
        name if "[required]" in meaning else f"[{name}]"
        for name, meaning in rows
        if not name.startswith("-")
    ]
    subcommands = getattr(command, "commands", {})
    yield f"## `{' '.join((name, *arguments, *(['COMMAND'] if subcommands else [])))}`"
    yield inspect.cleandoc(command.help or "")
    if rows:
        yield table(
            ("argument or option", "meaning"), ((f"`{name}`", meaning) for name, meaning in rows)
        )

    for subcommand in subcommands.values():
        yield from _describe(subcommand, f"{name} {subcommand.name}")


def _name(names: str) -> str:
    """`SCENARIO`, `--seed VALUE` or `--tier device|edge|cloud`.

    Versions of typer write types differently, so only choices are kept.
    """
    if not names.startswith("-"):
        return names.split(maxsplit=1)[0].strip("[]{}").upper()
    options = re.findall(r"(?<!\S)--?[a-z][a-z-]*", names)
    kind = names.partition(options[-1])[2].strip(" <>")
    if kind.startswith("[") and kind.endswith("]"):
        kind = kind[1:-1]
    if kind and not re.search("[|=:]", kind):
        kind = "VALUE"
    return f"{', '.join(options)} {kind}".strip()
