"""`drlctl status`."""

from __future__ import annotations

import io
import sys
import time
from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NoReturn

import msgspec
import typer

from drlctl.commands.options import JsonOption, SiteOption
from drlctl.runtime.console.output import pause_progress, print_json, print_line, print_text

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
                "Address of a node or controller; may be repeated [default: the nodes on this host,"
                " and their controller]."
            )
        ),
    ] = None,
    watch: Annotated[
        bool,
        typer.Option(
            "--watch", "-w", help="Refresh until Ctrl-C, showing the last 10 s of requests."
        ),
    ] = False,
    site: SiteOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show the status and health of a running site.

    Problems come first; if there are any, the exit code is 1. Then it shows whether the SLO can be
    met, also in an outage, followed by the cameras, nodes, links, models and decisions. With
    --json and --watch, each line is a JSON value with the counts since the start.
    """
    from drlctl.operate.status import Questions
    from drlctl.operate.status_screen import print_status
    from drlctl.runtime.transport.sockets import Context
    from drlctl.site.local_nodes import find_processes

    if address and site:
        raise typer.BadParameter("give either --site or --address", param_hint="--site")

    addresses, keys = ({one: one for one in address}, "") if address else find_processes(site)
    with Context(keys) as context, closing(Questions(context, addresses)) as questions:

        def ask() -> SystemStatus:
            return questions.ask() if address else _add_cameras(questions.ask(), site)

        if watch:
            with suppress(KeyboardInterrupt), pause_progress():
                _watch(ask, as_json=as_json)
            return
        status = ask()
    guesses = [] if address else _describe_guesses(site)
    if as_json:
        print_json(_as_json(status) | {"guesses": guesses})
    else:
        print_status(status, sys.stdout)
        for line in ["", *guesses] if guesses else ():
            print_text(line)
    raise typer.Exit(1 if status.problems else 0)


def _add_cameras(status: SystemStatus, site: Path | None) -> SystemStatus:
    """The status with the reports of `drlctl cameras` on this host, and their problems."""
    from drlctl.frontends.cameras.report_files import read_running_reports
    from drlctl.operate.services import make_frontend_unit
    from drlctl.operate.systemd_units import is_enabled
    from drlctl.site.local_nodes import list_machines

    reports = tuple(read_running_reports())
    problems = [line for report in reports for line in report.describe_problems()]
    units = [make_frontend_unit("cameras", folder.absolute()) for folder in list_machines(site)]
    if not reports and any(map(is_enabled, units)):
        problems.append(
            "the service of the cameras is DOWN; `journalctl --unit drlctl-cameras` has the reason"
        )
    return msgspec.structs.replace(status, problems=(*status.problems, *problems), cameras=reports)


def _describe_guesses(site: Path | None) -> list[str]:
    """The guessed preprocessing of the site whose controller is on this host."""
    from drlctl.runtime.errors import DrlctlError
    from drlctl.site.folder import find_site_dir
    from drlctl.workflows.modelling.guesses import describe_site_guesses

    try:
        return describe_site_guesses(site or find_site_dir())
    except DrlctlError as exc:  # the status matters most when the site's files are damaged
        return [f"the site's models cannot be read: {exc}"]


def _as_json(status: SystemStatus) -> dict[str, object]:
    """The status, whose verdicts get the names of their fields and their text."""
    verdicts = [
        {
            "device": summary.device,
            "num_devices": summary.num_devices,
            **_name_fields(summary.worst),
            "text": summary.describe(),
        }
        for summary in status.verdicts
    ]
    return msgspec.structs.asdict(status) | {"verdicts": verdicts}


def _name_fields(value: Any) -> Any:
    """The value with a dict for each struct, because these structs would be encoded as arrays."""
    if isinstance(value, msgspec.Struct):
        return {name: _name_fields(each) for name, each in msgspec.structs.asdict(value).items()}
    if isinstance(value, tuple):
        return [_name_fields(each) for each in value]
    return value


def _watch(ask: Callable[[], SystemStatus], *, as_json: bool) -> NoReturn:
    """Print a status every `PERIOD_S`, on a terminal in place of the last one."""
    from drlctl.operate.status import subtract_status
    from drlctl.operate.status_screen import print_status

    earlier: deque[SystemStatus] = deque(maxlen=WINDOW)
    while True:
        started_at_s = time.monotonic()
        status = ask()
        if as_json:
            print_line(_as_json(status))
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
