"""`drlctl doctor`."""

from __future__ import annotations

import subprocess
from typing import Annotated

import typer

from drlctl.commands.options import JsonOption
from drlctl.runtime.console.output import (
    ProgressLine,
    pause_progress,
    print_json,
    print_table,
    print_text,
)
from drlctl.runtime.host.extras import make_install_command


def command(
    extras: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[EXTRA]...",
            help="With --install: optional features, such as hub or video [default: the required"
            " packages].",
        ),
    ] = None,
    install: Annotated[
        bool, typer.Option("--install", help="Install the packages of each EXTRA, with pip or uv.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Check this installation, or add optional features.

    It tries each installed feature, and checks CPUs, memory, the loopback interface, the cache and
    models. The exit code is 1 if a check fails.
    """
    if install and as_json:
        raise typer.BadParameter("--install prints no JSON; leave out --json")
    if install:
        with pause_progress():
            raise typer.Exit(subprocess.call(make_install_command(*extras or [""])))
    if extras:
        raise typer.BadParameter(f"to install {' '.join(extras)}, add --install")

    from drlctl.workflows.doctor import examine, is_fit

    with ProgressLine("trying each installed feature"):
        checks = examine()
    if as_json:
        print_json({"fit": is_fit(checks), "checks": checks})
    else:
        rows = tuple((check.name, check.verdict, check.detail) for check in checks)
        print_table(("check", "verdict", "detail"), rows, prose="detail")
        for check in checks:
            if check.fix:
                print_text(f"{check.verdict}: {check.name}: {check.fix}")
    raise typer.Exit(0 if is_fit(checks) else 1)
