"""`drlctl report`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from drlctl.commands.options import JsonOption, WideOption


def command(
    run: Annotated[Path, typer.Argument(help="A run's folder, as `drlctl evaluate` and `drlctl demo` write it.")],
    html: Annotated[bool, typer.Option("--html/--no-html", help="Write report.html and its figures; needs the extra `report`.")] = True,
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Compute the results of a run again, and write its files.

    They are computed from the run's records.  tables/ has a line per request and a line per policy as CSV, and a table as LaTeX; plots/ has
    the figures.
    """
    import sys

    from drlctl.console.output import note, print_json
    from drlctl.experiments.results.runs import open_run
    from drlctl.experiments.studies.policies.comparison import summarise_run
    from drlctl.experiments.studies.policies.table import print_summary

    folder = open_run(run)
    summary = summarise_run(folder)
    if as_json:
        print_json(summary)
    else:
        print_summary(summary, sys.stdout, wide=wide)
    if html:
        from drlctl.experiments.studies.policies.report import write_report

        note(f"report: {write_report(folder)}")
