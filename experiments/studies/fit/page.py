"""The page of `drlctl fit --compare`: report.html, one self-contained file with the table of jobs and two figures.

Importing this needs matplotlib, the `[report]` extra; MissingExtra says so otherwise.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from drlctl.experiments.output import page
from drlctl.experiments.output.style import write_figure
from drlctl.experiments.results.runs import RunFolder
from drlctl.experiments.studies.fit.figures import accuracy_over_time, over_the_air
from drlctl.experiments.studies.fit.run import FitRun, missing_jobs
from drlctl.experiments.studies.fit.summary import FitSummary, fit_grid, fit_legend
from drlctl.runtime.files import write_atomically
from drlctl.runtime.messages import RoundRecord

FEDERATED = "federated"
"""Name of the job that the others are compared with."""
STRAGGLERS = (
    "FedAvg (federated) waits for all clients in every round, the others for all but the slowest."
    " Nobody is stopped or slowed here, so the figure shows what that costs when it is not needed."
)
AIR = "MODELLED: the server gets only the noisy sum of the updates, over fading channels. Dashed: FedAvg with ordinary uploads."


class _Line(msgspec.Struct, frozen=True):
    job: str
    record: RoundRecord


def write_fit_page(folder: RunFolder, run: FitRun) -> Path:
    """Write report.html and its figures in plots/ into the run's folder; returns the page's path.  Raises OSError."""
    grid = fit_grid(run.jobs)
    sections = [
        page.heading("Training on the nodes"),
        page.paragraph(f"Run {folder.path.name}: the same network and data, trained in {len(run.jobs)} ways.", "soft"),
        page.side_by_side(_figures(folder, run)),
        page.section("Jobs", page.table(grid.header, [("", [page.cell(text) for text in row]) for row in grid.rows])),
        page.section("Columns", page.bullets(fit_legend())),
        page.section("Missing jobs", page.bullets(missing_jobs(run), "None.")),
        page.section("Emulated parts", page.bullets(run.emulated, "Nothing is emulated.")),
    ]
    write_atomically(folder.report, page.page(f"drlctl fit: {folder.path.name}", sections).encode())
    return folder.report


def _figures(folder: RunFolder, run: FitRun) -> list[str]:
    """A figure for each technique with at least one job."""
    federated = next((one for one in run.jobs if one.name == FEDERATED), None)
    if federated is None or federated.accuracy is None:
        return []
    found = []
    if waiting := [one for one in run.jobs if one.stragglers]:
        rounds = _rounds(folder, [federated, *waiting])
        png = write_figure(folder.plots / "stragglers", lambda: accuracy_over_time(rounds))
        found.append(page.picture(png, "Gradient coding and its alternatives", STRAGGLERS))
    if sent := [one for one in run.jobs if one.air is not None]:
        png = write_figure(folder.plots / "over-the-air", lambda: over_the_air(sent, federated))
        found.append(page.picture(png, "Over-the-air aggregation (modelled)", AIR))
    return found


def _rounds(folder: RunFolder, jobs: list[FitSummary]) -> dict[str, list[RoundRecord]]:
    rounds: dict[str, list[RoundRecord]] = {one.name: [] for one in jobs}
    for line in folder.rounds.read_bytes().splitlines():
        read = msgspec.json.decode(line, type=_Line)
        if read.job in rounds:
            rounds[read.job].append(read.record)
    return rounds
