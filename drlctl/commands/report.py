"""`drlctl report`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drlctl.commands.options import JsonOption, WideOption
from drlctl.console.output import note, show

if TYPE_CHECKING:
    from drlctl.experiments.results.runs import RunFolder


def command(
    run: Annotated[
        Path,
        typer.Argument(
            help="A run's folder, as `drlctl evaluate`, `demo`, `study` and `fit` write it."
        ),
    ],
    html: Annotated[
        bool,
        typer.Option(
            "--html/--no-html", help="Write report.html and its figures; needs the extra `report`."
        ),
    ] = True,
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Show the results of a run again, and write its files.

    A live comparison of policies is computed again from its records. tables/ has the numbers as CSV
    and the tables as LaTeX; plots/ has the figures.
    """
    from drlctl.experiments.results.runs import open_run

    show_run(open_run(run), wide=wide, as_json=as_json, html=html)


def show_run(
    folder: RunFolder, *, wide: bool, as_json: bool, html: bool | None = None, quiet: bool = False
) -> None:
    """Write a run's tables and page, and print its results unless `quiet`.

    By default the page is written if its extra is installed.
    """
    from drlctl.experiments.studies.reports import write_report
    from drlctl.runtime.host.extras import is_installed, make_extra_error

    has_page = is_installed("report") if html is None else html
    value, report = write_report(folder, html=has_page)
    if not quiet:
        show(value, report, wide=wide, as_json=as_json)
    if has_page:
        note(f"report: {folder.report}")
    elif html is None:
        note(str(make_extra_error("report.html was not written, because it", "report")))
    note(f"run: {folder.path}")
