"""Output of commands: data on stdout, notes and progress on stderr.

With `--json` stdout carries one JSON value and nothing else. Without a terminal there are no
control characters.
"""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Iterable
from typing import TYPE_CHECKING

import msgspec

from drlctl.experiments.output.report import Grid, Report
from drlctl.experiments.output.terminal import print_grid, print_lines, print_report, wrap_line
from drlctl.runtime.host.safe_text import make_printable
from drlctl.runtime.storage.files import encode_json

if TYPE_CHECKING:
    from rich.progress import Progress

PLAIN_PARTS = 4
"""Without a terminal, a line of progress is printed for each of this many parts of the work."""
PLAIN_PERIOD_S = 30.0
"""Without a terminal, a line of progress is also printed when this time has passed."""
REFRESH_PERIOD_S = 0.2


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
    for text in map(make_printable, lines):
        line = wrap_line(text) if sys.stderr.isatty() else f"{time.strftime('%H:%M:%S')} {text}"
        with contextlib.suppress(OSError):  # the log may be on a full disk
            sys.stderr.write(line + "\n")
            sys.stderr.flush()


class ProgressLine:
    """A `Progress` callback for a `with` block.

    It draws a bar with the time left on stderr. Without a terminal, it prints a few plain lines.
    """

    def __init__(self) -> None:
        self._progress: Progress | None = None
        self._last_part = -1
        self._last_at_s = 0.0

    def __enter__(self) -> ProgressLine:
        if sys.stderr.isatty():
            self._progress = _make_bar()
            self._progress.add_task("", total=1.0)
        return self

    def __exit__(self, *exc: object) -> None:
        if self._progress is not None:
            self._progress.stop()

    def __call__(self, step: str, share: float) -> None:
        """Show the current step and the share of the whole that is done, in [0, 1]."""
        since_s = time.monotonic() - self._last_at_s
        part = int(share * PLAIN_PARTS)
        if self._progress is not None:
            self._progress.start()  # only now, so that a question before it has the terminal
            self._progress.update(
                self._progress.task_ids[0], description=make_printable(step), completed=share
            )
            if since_s < REFRESH_PERIOD_S:
                return
            self._progress.refresh()
        elif part > self._last_part or since_s >= PLAIN_PERIOD_S:
            note(f"  {share:4.0%} {step}")
        else:
            return

        self._last_part = part
        self._last_at_s = time.monotonic()


def _make_bar() -> Progress:
    """A bar that is drawn only when there is progress.

    A thread that draws would disturb the latencies that this process measures.
    """
    from rich.console import Console
    from rich.progress import (
        BarColumn,
        Progress,
        TaskProgressColumn,
        TextColumn,
        TimeRemainingColumn,
    )
    from rich.table import Column

    return Progress(
        BarColumn(bar_width=20),
        TaskProgressColumn(),
        TimeRemainingColumn(),
        TextColumn(
            "{task.description}",
            markup=False,
            table_column=Column(no_wrap=True, overflow="ellipsis", ratio=1),
        ),
        console=Console(stderr=True),
        auto_refresh=False,
        transient=True,
        expand=True,
        redirect_stdout=False,
        speed_estimate_period=300.0,
    )
