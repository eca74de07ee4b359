"""`drlctl levels` as a function: train and serve at every level of edge intelligence, live, and test the claims about the levels."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path

import msgspec
import numpy as np

from drlctl.envs.scenario import Scenario
from drlctl.experiments.results.runs import RunFolder, create_run
from drlctl.experiments.studies.levels.claims import Finding, find_all
from drlctl.experiments.studies.levels.measures import LevelSummary, Served, inference_measures, training_measures
from drlctl.experiments.studies.levels.scale import LEVELS, Level, at_fixed_pace, training_jobs
from drlctl.runtime.artifacts.manifest import Manifest, load_manifest
from drlctl.runtime.files import write_json
from drlctl.runtime.host.steal import StealMeter, is_disturbed
from drlctl.runtime.messages import FitJob
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.progress import Progress
from drlctl.runtime.training.export import check_servable
from drlctl.workflows.jobs.fit_checks import check_jobs
from drlctl.workflows.studies.level_serving import VARIANT, serve_levels
from drlctl.workflows.studies.level_training import Trained, export_places, train_places

TRAINING_SHARE, EXPORT_SHARE = 0.65, 0.15
"""Shares of the whole in the progress."""


class LevelsRun(msgspec.Struct, frozen=True, kw_only=True):
    """The results of a comparison of levels."""

    folder: str
    info: str
    """A line of text about the job and the requests."""
    emulated: tuple[str, ...]
    levels: tuple[LevelSummary, ...]
    findings: tuple[Finding, ...]
    notes: tuple[str, ...]
    """Remarks on the figures."""


def run_levels(scenario: Scenario, *, num_requests: int, root: Path, run_name: str | None = None, progress: Progress) -> LevelsRun:
    """Train at every place of training, serve the trained networks at every level, and write summary.json into a run folder.

    The served weights are the trained ones.  Raises InvalidConfig for a job that nodes cannot serve, and what
    `check_jobs`, `train_places`, `export_places` and `serve_levels` raise.
    """
    check_servable(scenario.fit)
    check_jobs((scenario.fit,))
    reference_s = load_manifest(ensure_model(scenario.model, progress=progress)).full_reference_s
    throttled = msgspec.structs.replace(scenario, topology=at_fixed_pace(scenario.topology, reference_s))
    folder = create_run(root, throttled, command=["drlctl", *sys.argv[1:]], seeds=[scenario.fit.seed], name=run_name)
    meter, exported = StealMeter(), TRAINING_SHARE + EXPORT_SHARE
    trained = train_places(throttled, training_jobs(throttled.fit), folder, _between(progress, 0.0, TRAINING_SHARE))
    networks = export_places(trained, folder.path / "models", _between(progress, TRAINING_SHARE, exported))
    served = serve_levels(throttled.topology, networks, num_requests, throttled.fit.seed, folder.records, _between(progress, exported, 1.0))
    summaries = tuple(_summarise(level, trained[level.training], networks[level.training], served[level.key]) for level in LEVELS)
    run = LevelsRun(
        folder=str(folder.path),
        info=_info(throttled.fit, num_requests),
        emulated=tuple(throttled.topology.emulation_notice()),
        levels=summaries,
        findings=find_all(summaries),
        notes=_notes(summaries, load_manifest(networks["cloud"][0]), meter.fraction()),
    )
    write_json(folder.summary, run)
    return run


def open_folder(run: LevelsRun) -> RunFolder:
    """The folder of a run."""
    return RunFolder(Path(run.folder))


def _summarise(level: Level, trained: Trained, networks: Sequence[Path], served: Sequence[Served]) -> LevelSummary:
    latencies_s = [one.outcome.latency_s for one in served if one.outcome.status == "ok"]
    manifests = [load_manifest(directory) for directory in networks]
    accuracies = [manifest.variants[VARIANT].accuracy["test"][-1] for manifest in manifests]
    decision = served[0].outcome.decision
    return LevelSummary(
        key=level.key,
        name=level.name,
        trained=_how(trained.job),
        placement=_where(decision.cuts, manifests[0].num_stages) if decision is not None else "",
        training=training_measures(trained.summary),
        inference=inference_measures(served),
        latency_s=float(np.median(latencies_s)),
        requests=len(served),
        failed=len(served) - len(latencies_s),
        served_accuracy=float(np.mean(accuracies)),
        accuracy_range=(min(accuracies), max(accuracies)),
    )


def _how(job: FitJob) -> str:
    return job.architecture if job.architecture == "local" else f"{job.architecture}, server on the {job.root}"


def _where(cuts: tuple[int, int], end: int) -> str:
    """The stages on each tier, like `edge [0,2) cloud [2,3)`."""
    bounds = (0, *cuts, end)
    return " ".join(
        f"{tier} [{start},{stop})"
        for tier, start, stop in zip(("device", "edge", "cloud"), bounds, bounds[1:], strict=False)
        if start < stop
    )


def _info(job: FitJob, num_requests: int) -> str:
    return (
        f"{job.network.factory.rpartition(':')[2]} on {job.data.source}: {job.data.num_clients} devices, {job.data.partition} data, "
        f"{job.rounds * job.tau.tau} local steps each; then {num_requests} requests at every level, one at a time."
    )


def _notes(summaries: Sequence[LevelSummary], manifest: Manifest, steal: float | None) -> tuple[str, ...]:
    """Remarks that follow from the figures."""
    apart = max(abs(one.served_accuracy - (one.training.accuracy or 0.0)) for one in summaries)
    cuts = [manifest.variants[VARIANT].cut_bytes(cut) for cut in range(manifest.num_stages)]
    low, high = summaries[-1].accuracy_range
    notes = [
        f"Each level serves the network that it has trained; their accuracies differ by at most {100 * apart:.2f} points.",
        f"Level 6: each device has its own network, with an accuracy between {low:.1%} and {high:.1%} on the common test set.",
    ]
    if len(cuts) > 1 and min(cuts[1:]) > cuts[0]:
        notes.append(
            f"Every cut of this network has more bytes than its input: {', '.join(f'{size / 1e3:.1f}' for size in cuts[1:])} kB "
            f"against {cuts[0] / 1e3:.1f} kB."
        )
    failed = {one.key: one.failed for one in summaries if one.failed}
    if failed:
        notes.append("Requests that failed: " + ", ".join(f"{count} at {key}" for key, count in failed.items()) + ".")
    if steal is not None and is_disturbed(steal):
        notes.append(f"Steal time was {steal:.0%}, so the times are longer than on a quiet host.")
    return tuple(notes)


def _between(progress: Progress, low: float, high: float) -> Progress:
    """The progress of a part that goes from `low` to `high` of the whole."""
    return lambda text, share: progress(text, low + share * (high - low))
