"""`drlctl study levels` as a function: train and serve at every level of edge intelligence, live.

A level pairs a place of training with a place of inference. A `Place` names the tiers that work:
the cloud, all tiers, device and edge, or the device. `LEVELS` runs from everything in the cloud to
level 6, everything on the device. Levels with the same place of training share one training job.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from msgspec.structs import replace

from drlctl.envs.scenario import Scenario
from drlctl.experiments.results.records import group_by_policy
from drlctl.experiments.results.runs import RunFolder, create_run
from drlctl.experiments.studies.fit.summary import FitSummary
from drlctl.experiments.studies.levels.measures import LevelSummary, summarise_level
from drlctl.experiments.studies.levels.report import LevelsRun
from drlctl.experiments.studies.levels.scale import (
    LEVELS,
    VARIANT,
    Place,
    fix_slowdowns,
    make_training_jobs,
)
from drlctl.experiments.studies.levels.serving import serve_levels
from drlctl.runtime.artifacts.manifest import Manifest, load_manifest, write_manifest
from drlctl.runtime.core.topology import make_node_name
from drlctl.runtime.errors import InvalidConfig, RoundFailed
from drlctl.runtime.host.progress import Progress, scale_progress
from drlctl.runtime.host.steal import StealMeter, is_disturbed
from drlctl.runtime.messages import FitJob
from drlctl.runtime.models.added.fitted_spec import make_fitted_spec
from drlctl.runtime.models.build import build_spec, ensure_model
from drlctl.runtime.models.registry import find_spec
from drlctl.runtime.storage.files import write_json
from drlctl.runtime.training.common.checkpoint import read_trained
from drlctl.runtime.training.model import save_result
from drlctl.workflows.jobs.beside_requests import copy_reference_times
from drlctl.workflows.jobs.fit_checks import resolve_job
from drlctl.workflows.jobs.fitting import fit

TRAINED = 0.65
EXPORTED = 0.8
"""Shares of the progress that are reached after the training and after the export."""


def run_levels(
    scenario: Scenario, *, root: Path, run_name: str | None = None, progress: Progress
) -> RunFolder:
    """Train at every place of training, and serve the trained networks at every level.

    The results go into summary.json in a new run folder.

    The served weights are the trained ones. Raises InvalidConfig for a job that nodes cannot serve,
    RoundFailed if a job fails, and what `fit`, `build_spec` and `serve_levels` raise.
    """
    if not find_spec(scenario.fit.model_name).has_labels:
        raise InvalidConfig(
            f"the levels answer labelled examples of {scenario.fit.model_name!r}, which has none;"
            " add it with --data"
        )

    reference_s = load_manifest(ensure_model(scenario.model, progress=progress)).full_reference_s
    throttled = replace(scenario, topology=fix_slowdowns(scenario.topology, reference_s))
    folder = create_run(root, throttled, seeds=[scenario.fit.seed], name=run_name)
    num_requests = scenario.evaluation.num_requests
    meter = StealMeter()
    jobs = make_training_jobs(throttled.fit)
    trained = _train(throttled, jobs, folder, scale_progress(progress, 0.0, TRAINED))
    networks = _export(jobs, folder, scale_progress(progress, TRAINED, EXPORTED))
    served = group_by_policy(
        serve_levels(
            throttled, networks, num_requests, folder, scale_progress(progress, EXPORTED, 1.0)
        )
    )
    manifests = {
        place: [load_manifest(directory) for directory in group]
        for place, group in networks.items()
    }
    summaries = tuple(
        summarise_level(
            level,
            jobs[level.training],
            trained[level.training],
            manifests[level.training],
            served[level.key],
        )
        for level in LEVELS
    )
    run = LevelsRun(
        folder=str(folder.path),
        info=_describe_study(throttled.fit, num_requests),
        emulated=tuple(throttled.topology.describe_emulation()),
        levels=summaries,
        notes=_make_notes(summaries, manifests["cloud"][0], meter.fraction()),
    )
    write_json(folder.summary, run)
    return folder


def _train(
    scenario: Scenario, jobs: Mapping[Place, FitJob], folder: RunFolder, progress: Progress
) -> dict[Place, FitSummary]:
    """Run the jobs as a run of `drlctl fit` in the folder training/."""
    run = fit(
        scenario,
        list(jobs.values()),
        root=folder.path,
        run_name=folder.training.name,
        progress=progress,
    )
    if run.left_out:
        raise RoundFailed(f"job {run.left_out[0].name!r} failed: {run.left_out[0].reason}")
    return dict(zip(jobs, run.jobs, strict=True))


def _export(
    jobs: Mapping[Place, FitJob], folder: RunFolder, progress: Progress
) -> dict[Place, list[Path]]:
    """Export each job's networks as model folders with the same reference times.

    These are the server's network, or in a `local` job that of each device.
    """
    networks: dict[Place, list[Path]] = {place: [] for place in jobs}
    for index, (place, job) in enumerate(jobs.items()):
        devices = [make_node_name("device", number) for number in range(job.data.num_clients)]
        resolved, (_, frozen) = resolve_job(job)
        for node in devices if job.architecture == "local" else [job.root]:
            weights = folder.training / f"{job.name}-{node}.safetensors"
            progress(f"building {weights.stem}", index / len(jobs))
            save_result(
                resolved,
                read_trained(RunFolder(folder.training).nodes / job.name / node),
                frozen,
                weights,
            )
            spec = make_fitted_spec(find_spec(job.model_name), weights, resolved.data.classes)
            directory = build_spec(
                replace(spec, name=weights.stem, variants=(VARIANT,)), folder.path
            )
            networks[place].append(directory)
            # The cloud's job is the first, so its network exists already.
            write_manifest(
                copy_reference_times(load_manifest(networks["cloud"][0]), load_manifest(directory)),
                directory,
            )
    return networks


def _describe_study(job: FitJob, num_requests: int) -> str:
    return (
        f"{job.model_name} on {job.data.source}: {job.data.num_clients} devices,"
        f" {job.data.partition} data, {job.rounds * job.tau.tau} local steps each; then"
        f" {num_requests} requests at every level, one at a time."
    )


def _make_notes(
    summaries: Sequence[LevelSummary], manifest: Manifest, steal: float | None
) -> tuple[str, ...]:
    """Remarks that follow from the figures."""
    apart = max(abs(one.served_accuracy - (one.training.accuracy or 0.0)) for one in summaries)
    cuts = [manifest.variants[VARIANT].count_cut_bytes(cut) for cut in range(manifest.num_stages)]
    low, high = summaries[-1].accuracy_range
    notes = [
        (
            "Each level serves the network that it has trained; their accuracies differ by at most"
            f" {100 * apart:.2f} points."
        ),
        (
            f"Level 6: each device has its own network, with an accuracy between {low:.1%} and"
            f" {high:.1%} on the common test set."
        ),
    ]
    if len(cuts) > 1 and min(cuts[1:]) > cuts[0]:
        notes.append(
            "Every partition point of this network has more bytes than its input:"
            f" {', '.join(f'{size / 1e3:.1f}' for size in cuts[1:])} kB against {cuts[0] / 1e3:.1f}"
            " kB."
        )

    failed = {one.key: one.failed for one in summaries if one.failed}
    if failed:
        notes.append(
            "Requests that failed: "
            + ", ".join(f"{count} at {key}" for key, count in failed.items())
            + "."
        )
    if steal is not None and is_disturbed(steal):
        notes.append(f"Steal time was {steal:.0%}, so the times are longer than on a quiet host.")
    return tuple(notes)
