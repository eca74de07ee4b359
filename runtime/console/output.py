"""Output of commands: data on stdout, notes and progress on stderr.

With `--json` stdout carries one JSON value and nothing else. Without a terminal there are no
control characters.
"""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Iterable

import msgspec

from drlctl.runtime.console.report import Grid, Report
from drlctl.runtime.console.status_line import StatusLine, Wait
from drlctl.runtime.console.terminal import print_grid, print_lines, print_report, wrap_line
from drlctl.runtime.host.advice import add_site
from drlctl.runtime.host.safe_text import make_printable
from drlctl.runtime.storage.files import encode_json


def print_json(value: object) -> None:
    """Print structs, dicts, lists and numbers as indented JSON on stdout.

    Floats that are not finite become null.
    """
    lines = encode_json(value).decode().split("\n")
    sys.stdout.write("\n".join(map(make_printable, lines)))
    sys.stdout.flush()


def show(value: object, report: Report, *, wide: bool, as_json: bool) -> None:
    """Print the results of a command: `value` if `as_json`, else their report."""
    if as_json:
        print_json(value)
    else:
        print_report(report, wide=wide)


def print_line(value: object) -> None:
    """Print a JSON value on one line of stdout."""
    sys.stdout.write(make_printable(msgspec.json.encode(value).decode()) + "\n")
    sys.stdout.flush()


def print_text(text: str = "") -> None:
    """Print a line of text on stdout, wrapped between words on a terminal."""
    print_lines([text])


def print_table(
    header: tuple[str, ...], rows: Iterable[tuple[str, ...]], *, wide: bool = False, prose: str = ""
) -> None:
    """Print a table on stdout.

    `wide`: also the columns that do not fit. `prose`: the title of a column that may be wrapped.
    """
    print_grid(Grid(header=header, rows=tuple(rows), prose=prose), wide=wide)


def note(*lines: str) -> None:
    """Print lines on stderr: wrapped on a terminal, with the time of day elsewhere."""
    for text in map(make_printable, map(add_site, lines)):
        line = wrap_line(text) if sys.stderr.isatty() else f"{time.strftime('%H:%M:%S')} {text}"
        with contextlib.suppress(OSError):  # the log may be on a full disk
            sys.stderr.write(line + "\n")
            sys.stderr.flush()


_STATUS_LINE = StatusLine(note)


class ProgressLine:
    """A `Progress` callback for a `with` block, which shows on stderr that the block is at work.

    `step` names the work until the first call. It appears when the command has been silent for a
    moment, so a block that cannot measure its progress need not call at all.
    """

    def __init__(self, step: str = "") -> None:
        self._wait = Wait(step)
        self._showing = _STATUS_LINE.show(self._wait)

    def __enter__(self) -> ProgressLine:
        self._showing.__enter__()
        return self

    def __exit__(self, *exc: object) -> None:
        self._showing.__exit__(None, None, None)

    def __call__(self, step: str, share: float | None = None) -> None:
        """Show the current step and, if it is known, the completed share, in [0, 1]."""
        _STATUS_LINE.advance(self._wait, step, share)


def pause_progress() -> contextlib.AbstractContextManager[None]:
    """Show no progress in a block that serves, or that leaves the terminal to someone else."""
    return _STATUS_LINE.show(Wait(None))
