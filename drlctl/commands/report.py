"""Showing the results of a run, for all commands that write one."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drlctl.runtime.console.output import ProgressLine, note, show

if TYPE_CHECKING:
    from drlctl.experiments.results.runs import RunFolder


def show_run(folder: RunFolder, *, wide: bool, as_json: bool, quiet: bool = False) -> None:
    """Write a run's tables and page, and print its results unless `quiet`.

    The page is written only if its extra is installed.
    """
    from drlctl.experiments.studies.reports import write_report
    from drlctl.runtime.host.extras import is_installed, make_extra_error

    has_page = is_installed("report")
    with ProgressLine("writing the report") as progress:
        value, report = write_report(folder, html=has_page, progress=progress)
    if not quiet:
        show(value, report, wide=wide, as_json=as_json)
    if has_page:
        note(f"report: {folder.report}")
    else:
        note(str(make_extra_error("writing report.html", "report")))
    note(f"run: {folder.path}")
