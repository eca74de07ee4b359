"""Training for `drlctl levels`: one job for each place of training, on the same nodes, and the export of the trained models."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import msgspec

from drlctl.envs.scenario import Scenario
from drlctl.experiments.results.runs import RunFolder
from drlctl.experiments.studies.fit.summary import FitSummary, summarise_fit
from drlctl.experiments.studies.levels.scale import Place
from drlctl.runtime.files import write_atomically
from drlctl.runtime.messages import FitJob
from drlctl.runtime.models.build import ensure_models
from drlctl.runtime.node.launch import launch_nodes
from drlctl.runtime.progress import Progress, silent
from drlctl.runtime.training.access import access_for
from drlctl.runtime.training.common.checkpoint import read_trained
from drlctl.runtime.training.export import export_job, share_references
from drlctl.runtime.training.role_assignment import assign_roles
from drlctl.workflows.jobs.run_jobs import part_of, run_job


class Trained(msgspec.Struct, frozen=True, kw_only=True):
    """The results of a job."""

    job: FitJob
    summary: FitSummary
    folders: tuple[Path, ...]
    """Folders of the nodes that keep the weights: the server, or each device if each has its own network."""


def train_places(scenario: Scenario, jobs: Mapping[Place, FitJob], folder: RunFolder, progress: Progress) -> dict[Place, Trained]:
    """Run the jobs one after another on the scenario's nodes, with a device for each client, and write their records to rounds.jsonl.

    Raises SystemFailure if a node does not start, RoundFailed if a job fails.
    """
    progress("starting nodes to train", 0.0)
    trained, lines = {}, []
    model_dirs, num_devices = ensure_models(scenario.models), scenario.fit.data.num_clients
    access = access_for(jobs.values(), folder.nodes.resolve())
    with launch_nodes(scenario.topology, *model_dirs, num_devices=num_devices, preload=False, training=access) as nodes:
        for index, (place, plain) in enumerate(jobs.items()):
            job = msgspec.structs.replace(plain, folder=plain.name)
            records = run_job(nodes, job, part_of(progress, index, len(jobs)))
            places = assign_roles(job, nodes.upstreams, nodes.addresses)
            keepers = [name for name, node in places.items() if node.role in {"root", "peer"}]
            trained[place] = Trained(
                job=job, summary=summarise_fit(job, records), folders=tuple(folder.nodes / job.folder / name for name in keepers)
            )
            lines += [msgspec.json.encode({"job": job.name, "record": record}) for record in records]
            write_atomically(folder.rounds, b"\n".join(lines) + b"\n")
    return trained


def export_places(trained: Mapping[Place, Trained], folder: Path, progress: Progress) -> dict[Place, tuple[Path, ...]]:
    """Export each trained network as a model directory below `folder`, all with the same reference times.

    Raises what `read_trained` and `export_job` raise.
    """
    directories: dict[Place, list[Path]] = {place: [] for place in trained}
    every = [(place, one.job, kept) for place, one in trained.items() for kept in one.folders]
    for index, (place, job, kept) in enumerate(every):
        name = f"{job.name}-{kept.name}"
        progress(f"exporting {name}", index / len(every))
        export_job(job, read_trained(kept), name, folder / name, silent)
        directories[place].append(folder / name)
    share_references([directory for group in directories.values() for directory in group])
    return {place: tuple(group) for place, group in directories.items()}
