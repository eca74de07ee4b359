"""Checks of training jobs before any node is started."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path

import msgspec

from drlctl.console.output import note
from drlctl.runtime.errors import InvalidConfig, InvalidDecision, InvalidModel
from drlctl.runtime.extras import require
from drlctl.runtime.messages import DataSpec, FitJob
from drlctl.runtime.training.aggregation import find_aggregator
from drlctl.runtime.training.compress import find_compressor
from drlctl.runtime.training.data.job import SENSORS, load_job_data


def check_jobs(jobs: Sequence[FitJob]) -> None:
    """Refuse invalid jobs at once.  Nodes would refuse them half a minute later, after loading torch and the data.

    Raises InvalidConfig for an unknown aggregator, compressor or pretrained network, for more clients than the data have authors, and
    for a cut that the network does not have (if there are several jobs, their nodes check that); InvalidDataset for data that cannot be
    read; MissingExtra for a missing package.
    """
    require("train")
    for job in jobs:
        check_names(job)
        base = job.transfer.checkpoint if job.transfer is not None else ""
        if base and not Path(base).exists():
            raise InvalidConfig(f"no pretrained network at {base!r}; give an earlier run's folder or a safetensors file")
    for data in {msgspec.json.encode(job.data): job.data for job in jobs}.values():
        _check_data(data)
    if len(jobs) == 1:
        check_stages(jobs[0])


def check_names(job: FitJob) -> None:
    """Raise InvalidConfig for an unknown aggregator or compressor."""
    find_aggregator(job.aggregator)
    find_compressor(job.compressor, job.rounds)


def check_stages(job: FitJob) -> None:
    """Raise InvalidConfig for a cut, or frozen layers, that the job's network does not have.

    The network is built here only for jobs that have one of the two, because that imports torch.
    """
    if job.architecture != "split" and job.transfer is None:
        return
    from drlctl.runtime.training.common.network import make_job_network
    from drlctl.runtime.training.split.model import split_model
    from drlctl.runtime.training.transfer.transferred import Transferred

    if (here := str(Path.cwd())) not in sys.path:
        sys.path.insert(0, here)  # nodes find factories in the current folder too
    try:
        network = make_job_network(job)
        if job.architecture == "split":
            split_model(network, job.cut)
        if job.transfer is not None:
            Transferred(job, job.transfer, network)
    except (InvalidDecision, InvalidModel) as exc:
        raise InvalidConfig(f"job {job.name!r} cannot be trained with its network: {exc}") from exc


def _check_data(spec: DataSpec) -> None:
    num_parts = len(load_job_data(spec).partition)
    if num_parts < spec.num_clients:
        raise InvalidConfig(f"{spec.source} has data of {num_parts} people, too few for {spec.num_clients} clients")
    if num_parts > spec.num_clients:
        note(f"{spec.num_clients} of the {num_parts} people in {spec.source.removeprefix(SENSORS)} are clients, all are in the test set")
