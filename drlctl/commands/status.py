"""`drlctl status`."""

from __future__ import annotations

import io
import sys
import time
from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Annotated, NoReturn

import typer

from drlctl.commands.options import JsonOption
from drlctl.console.output import print_json, print_line

if TYPE_CHECKING:
    from drlctl.operate.status import SystemStatus

PERIOD_S = 2.0
"""Time between two screens of --watch."""
WINDOW = 5
"""Number of past screens over which --watch counts requests."""


def command(
    address: Annotated[
        list[str] | None,
        typer.Option(
            help=(
                "Address of a node or controller, as it prints it; may be repeated [default: this"
                " host's, and their controller]."
            )
        ),
    ] = None,
    watch: Annotated[
        bool,
        typer.Option(
            "--watch", "-w", help="Refresh until Ctrl-C, showing the last 10 s of requests."
        ),
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Show the status and health of a running site.

    It covers nodes, links, queues, models, decisions and the controller. Problems are listed first;
    if there are any, the exit code is 1. With --json and --watch, each line is a JSON value with
    the counts since the start.
    """
    from drlctl.operate.status import Questions
    from drlctl.operate.status_screen import print_status
    from drlctl.runtime.transport.sockets import Context
    from drlctl.site.local_nodes import find_processes

    addresses, keys = ({one: one for one in address}, "") if address else find_processes()
    with Context(keys) as context, closing(Questions(context, addresses)) as questions:
        if watch:
            with suppress(KeyboardInterrupt):
                _watch(questions.ask, as_json=as_json)
            return
        status = questions.ask()
    if as_json:
        print_json(status)
    else:
        print_status(status, sys.stdout)
    raise typer.Exit(1 if status.problems else 0)


def _watch(ask: Callable[[], SystemStatus], *, as_json: bool) -> NoReturn:
    """Print a status every `PERIOD_S`, on a terminal in place of the last one."""
    from drlctl.operate.status import subtract_status
    from drlctl.operate.status_screen import print_status

    earlier: deque[SystemStatus] = deque(maxlen=WINDOW)
    while True:
        started_at_s = time.monotonic()
        status = ask()
        if as_json:
            print_line(status)
        else:
            screen = io.StringIO()
            if earlier:
                print_status(
                    subtract_status(status, earlier[0]),
                    screen,
                    f"in the last {len(earlier) * PERIOD_S:g} s",
                )
            else:
                print_status(status, screen)
            clear = "\x1b[H\x1b[J" if sys.stdout.isatty() else ""
            sys.stdout.write(f"{clear}{time.strftime('%H:%M:%S')}  {screen.getvalue()}\n")
            sys.stdout.flush()
        earlier.append(status)
        time.sleep(max(0.0, started_at_s + PERIOD_S - time.monotonic()))
