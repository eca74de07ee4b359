"""`drlctl report`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drlctl.commands.options import JsonOption, WideOption

if TYPE_CHECKING:
    from drlctl.experiments.results.runs import RunFolder


def command(
    run: Annotated[Path, typer.Argument(help="A run's folder, as `drlctl evaluate`, `demo`, `study` and `fit` write it.")],
    html: Annotated[bool, typer.Option("--html/--no-html", help="Write report.html and its figures; needs the extra `report`.")] = True,
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Show the results of a run again, and write its files.

    A comparison of policies is computed again from its records.  tables/ has the numbers as CSV and the tables as LaTeX; plots/ has the
    figures.
    """
    from drlctl.experiments.results.runs import open_run

    show_run(open_run(run), wide=wide, as_json=as_json, html=html)


def show_run(folder: RunFolder, *, wide: bool, as_json: bool, html: bool | None = None) -> None:
    """Print the results of a run, and write its tables and its page.  By default the page is written if its extra is installed."""
    import sys

    from drlctl.console.output import note, print_json, show
    from drlctl.experiments.output.page import write_page
    from drlctl.experiments.output.tables import write_tables
    from drlctl.experiments.studies.policies.comparison import summarise_run
    from drlctl.experiments.studies.policies.table import print_summary
    from drlctl.experiments.studies.reports import read_report
    from drlctl.runtime.extras import installed

    found = read_report(folder)
    if found is None:
        summary = summarise_run(folder)
        if as_json:
            print_json(summary)
        else:
            print_summary(summary, sys.stdout, wide=wide)
        if html:
            from drlctl.experiments.studies.policies.report import write_report

            note(f"report: {write_report(folder)}")
        return
    value, report = found
    show(value, report, wide=wide, as_json=as_json)
    write_tables(report, folder.tables)
    if html or (html is None and installed("report")):
        write_page(report, folder.report, folder.plots)
        note(f"report: {folder.report}")
    note(f"run: {folder.path}")
