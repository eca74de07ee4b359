"""The report of training jobs: a row and curves for each job.

It also has figures of the techniques that were run beside FedAvg.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING
from urllib.parse import quote

from drlctl.experiments.studies.fit.run import FitRun
from drlctl.experiments.studies.fit.summary import NEAR_BEST, FitSummary
from drlctl.runtime.console.report import Facts, Grid, Plot, Report, Section, Sheet, Text
from drlctl.runtime.messages import RoundRecord
from drlctl.runtime.training.federated.versions import VersionComparison

if TYPE_CHECKING:
    from matplotlib.figure import Figure

FEDERATED = "federated"
"""Name of the job that the others are compared with."""
STRAGGLERS = (
    "FedAvg (federated) waits for all clients in every round, the others for all but the slowest."
    " Nobody is stopped or slowed here, so the figure shows what that costs when it is not needed."
)
AIR = (
    "MODELLED: the server gets only the noisy sum of the updates, over fading channels. Dashed:"
    " FedAvg with ordinary uploads."
)

COLUMNS: dict[str, Callable[[FitSummary], str]] = {
    "accuracy": lambda job: f"{job.accuracy:.1%}" if job.accuracy is not None else "",
    "s to target": lambda job: f"{job.reached.seconds:.1f}" if job.reached is not None else "never",
    "seconds": lambda job: f"{job.seconds:.1f}",
    "uplink up kB": lambda job: f"{job.uplink_up_bytes / 1e3:.1f}",
    "energy J": lambda job: f"{job.device_joules:.1f}",
    "rounds": lambda job: str(job.rounds),
    "tau": lambda job: job.tau,
    "compute s": lambda job: f"{job.compute_s:.1f}",
    "transfer s": lambda job: f"{job.transfer_s:.1f}",
    "waiting s": lambda job: f"{job.waiting_s:.1f}",
    "uplink down kB": lambda job: f"{job.uplink_down_bytes / 1e3:.1f}",
    "wan up kB": lambda job: f"{job.wan_up_bytes / 1e3:.1f}",
    "kB to target": lambda job: (
        f"{job.reached.uplink_bytes / 1e3:.0f}" if job.reached is not None else ""
    ),
    "raw kB": lambda job: f"{job.raw_bytes / 1e3:.1f}",
    "epsilon": lambda job: f"{job.epsilon:.2f}" if job.epsilon is not None else "",
    "missing": lambda job: str(job.missing),
}
LEGEND = (
    ("tau", "local steps per round"),
    (
        "to target",
        (
            f"until the target accuracy, or, for a job without one, until {NEAR_BEST:.0%} of its"
            " best accuracy; kB: up and down"
        ),
    ),
    (
        "seconds",
        (
            "from the start of the job to the last weights, joining included, and evaluations"
            " where rounds waited for them"
        ),
    ),
    (
        "compute, transfer",
        (
            "of the slowest client of each round; waiting: the rest of the time until the last"
            " update arrived"
        ),
    ),
    ("kB", "bytes of frames, all clients and rounds together; raw: examples that left their owner"),
    ("energy", "all devices, MODELLED; missing: replies that never arrived"),
)
AIR_LEGEND = (
    "(modelled air)",
    (
        "the server got only a MODELLED noisy sum; times and kB are those of the messages that"
        " carried the updates"
    ),
)


def make_fit_report(run: FitRun, rounds: Mapping[str, Sequence[RoundRecord]]) -> Report:
    """The report of a run. `rounds` by job are only for the figures."""
    compared = run.jobs if run.version is None else (run.version,)
    missing = Text(describe_missing_jobs(run), "list")
    curves = [_plot_curves(job, rounds[job.name]) for job in run.jobs if job.name in rounds]
    sections = [
        Section("", [Text(run.emulated, "soft"), *_make_plots(run.jobs, rounds)]),
        Section("Jobs", [make_fit_grid(run.jobs), Sheet("jobs", run.jobs), missing]),
        Section("", curves),
    ]
    sections += [
        Section("Accuracy on held-out data", [make_comparison_grid(one.comparison)])
        for one in compared
        if one.comparison.changes
    ]
    if run.version is not None:
        verdict = Text((run.version.describe(), *run.version.notes))
        sections.append(Section("New version", [verdict]))

    has_air = any(job.air is not None for job in run.jobs)
    sections.append(Section("Columns", [Facts((*LEGEND, AIR_LEGEND) if has_air else LEGEND)]))
    return Report("Training on the nodes", sections)


def make_fit_grid(jobs: Sequence[FitSummary]) -> Grid:
    """A row for each job."""
    rows = tuple((_format_label(job), *(cell(job) for cell in COLUMNS.values())) for job in jobs)
    return Grid(name="jobs", header=("job", *COLUMNS), rows=rows, source="live")


def make_comparison_grid(comparison: VersionComparison) -> Grid:
    """A row for all held-out examples, for each class, and for each client."""
    changes = list(comparison.changes)
    if comparison.least_gain is not None:
        changes.insert(1, comparison.least_gain)

    rows = tuple(
        (
            one.group,
            str(one.num_examples),
            f"{one.old:.1%}",
            f"{one.new:.1%}",
            f"{one.low:+.1%} to {one.high:+.1%}",
            "clearly worse" if one.is_harm else "",
        )
        for one in changes
    )
    return Grid(
        name="held-out",
        source="live",
        header=("group", "held out", "before", "after", "change, 95 % interval", "harm"),
        rows=rows,
    )


def describe_missing_jobs(run: FitRun) -> list[str]:
    """Lines about what is missing from the results.

    These are jobs that were refused or failed, clients or attempts that rounds left out, and
    unfinished jobs.
    """
    lines = [f"left out: {one.name}: {one.reason}" for one in run.left_out]
    lines += [
        f"{job.name}: {count} of {job.rounds} rounds went without {what}"
        for job in run.jobs
        for what, count in job.left_out.items()
    ]
    if run.unplayed:
        return [*lines, f"not finished: {', '.join(run.unplayed)}"]
    return lines


def _format_label(job: FitSummary) -> str:
    if job.air is not None:
        return f"{job.name} (modelled air)"
    if job.secure_aggregation and "secure" not in job.name:
        return f"{job.name} (secure)"
    return job.name


def _plot_curves(job: FitSummary, records: Sequence[RoundRecord]) -> Plot:
    def draw() -> Figure:
        from drlctl.experiments.studies.fit.figures import draw_curves

        return draw_curves(job, records)

    caption = "Serving latency is shown if the devices served requests during the job."
    return Plot(
        name=f"rounds-{quote(job.name, safe='')}",
        title=f"Training curves: {job.name}",
        caption=caption,
        draw=draw,
        source="live" if job.air is None else "live and modelled",
    )


def _make_plots(
    jobs: Sequence[FitSummary], rounds: Mapping[str, Sequence[RoundRecord]]
) -> list[Plot]:
    federated = next((job for job in jobs if job.name == FEDERATED), None)
    if federated is None or federated.accuracy is None:
        return []

    def draw_stragglers() -> Figure | None:
        from drlctl.experiments.studies.fit.figures import draw_accuracy_over_time

        names = [job.name for job in jobs if job.stragglers and job.name in rounds]
        if names:
            return draw_accuracy_over_time({name: rounds[name] for name in (FEDERATED, *names)})
        return None

    def draw_air() -> Figure | None:
        from drlctl.experiments.studies.fit.figures import draw_over_the_air

        sent = [job for job in jobs if job.air is not None]
        if sent:
            return draw_over_the_air(sent, federated)
        return None

    return [
        Plot(
            name="stragglers",
            title="Gradient coding and its alternatives",
            caption=STRAGGLERS,
            draw=draw_stragglers,
            source="live",
        ),
        Plot(
            name="over-the-air",
            title="Over-the-air aggregation (modelled)",
            caption=AIR,
            draw=draw_air,
            source="live and modelled",
        ),
    ]
