"""`drlctl doctor`."""

from __future__ import annotations

import typer

from drlctl.commands.options import JsonOption
from drlctl.console.output import print_json, print_table, print_text


def command(as_json: JsonOption = False) -> None:
    """Check whether this machine can run drlctl.

    Checks packages, CPUs, memory, the loopback interface, the cache, models and scenarios. Exit
    code 1 if an essential check fails.
    """
    from drlctl.workflows.doctor import examine, is_fit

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
