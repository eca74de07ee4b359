"""The commands that messages advise, in a form that runs as it is printed.

A message has a command in backticks, or at the end of its line after "next:" or "run:". Each value
in it goes through `quote`. It names no site, because a node does not know the site's folder. The
process that shows it adds that with `add_site`.
"""

from __future__ import annotations

import re
import shlex
from pathlib import Path

COMMAND = re.compile(
    r"""(?<=`)drlctl\ (?:'[^']*'|"[^"]*"|[^`'"\n])+(?=`)
    | (?:(?<=[Rr]un:\ )|(?<=next:\ ))drlctl\ .+""",
    re.VERBOSE,
)
"""Finds the advised commands in a text."""
_TAKES_SITE = re.compile(r"drlctl (?:fit|init|release|rollback|status|token [a-z]+)(?= |$)")
_NEEDS_NO_SITE = re.compile(r" --(?:site|address|resume)\b")
_LACKS_FOLDER = re.compile(r"drlctl (?:down|(?:evaluate|profile|train) .*?--site)(?= --|$)")
_JOINS = re.compile(r"drlctl join(?= |$)(?!.* --folder )")

_site: Path | None = None
_machine: Path | None = None


def quote(*words: object) -> str:
    """The words as arguments of a shell's command. Empty ones are left out."""
    return shlex.join(filter(None, map(str, words)))


def set_advised_site(folder: Path | None) -> None:
    """Let `add_site` name this folder from now on; None if commands find the site by default."""
    global _site  # noqa: PLW0603  # a process works on one site
    _site = folder


def set_advised_machine(folder: Path | None) -> None:
    """The same as `set_advised_site`, for the folder of a machine that has joined a site."""
    global _machine  # noqa: PLW0603  # a process runs one node
    _machine = folder


def add_site(text: str) -> str:
    """The text with the site's or machine's folder in each command that would use another one."""
    return COMMAND.sub(_add_folder, text) if _site or _machine else text


def _add_folder(found: re.Match[str]) -> str:
    command = found[0]
    if _machine and (head := _JOINS.match(command)):
        words = quote("--folder", _machine)
    elif _machine and command == "drlctl down":
        return f"{command} {quote(_machine)}"
    elif _site and (head := _TAKES_SITE.match(command)) and not _NEEDS_NO_SITE.search(command):
        words = quote("--site", _site)
    elif _site and (head := _LACKS_FOLDER.match(command)):
        words = quote(_site)
    else:
        return command
    return f"{head[0]} {words}{command[head.end() :]}"
