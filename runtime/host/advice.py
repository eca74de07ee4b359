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

_site: Path | None = None


def quote(*words: object) -> str:
    """The words as arguments of a shell's command. Empty ones are left out."""
    return shlex.join(filter(None, map(str, words)))


def set_advised_site(folder: Path | None) -> None:
    """Let `add_site` name this folder from now on; None if commands find the site by default."""
    global _site  # noqa: PLW0603  # a process works on one site
    _site = folder


def add_site(text: str) -> str:
    """The text with the site's folder in each command that would otherwise use another site."""
    return text if _site is None else COMMAND.sub(_add_folder, text)


def _add_folder(found: re.Match[str]) -> str:
    command = found[0]
    if (head := _TAKES_SITE.match(command)) and not _NEEDS_NO_SITE.search(command):
        words = quote("--site", _site)
    elif head := _LACKS_FOLDER.match(command):
        words = quote(_site)
    else:
        return command
    return f"{head[0]} {words}{command[head.end() :]}"
