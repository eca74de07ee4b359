"""Checks of training jobs before any node is started."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import msgspec
import numpy as np
from msgspec.structs import replace

from drlctl.console.output import note
from drlctl.runtime.errors import InvalidConfig, InvalidDecision, InvalidModel
from drlctl.runtime.extras import require
from drlctl.runtime.factory import import_from_here
from drlctl.runtime.host.imports import import_for_good
from drlctl.runtime.messages import FitJob
from drlctl.runtime.models.datasets import load_dataset
from drlctl.runtime.models.datasets.built_in import BUILT_IN
from drlctl.runtime.training.aggregation import find_aggregator
from drlctl.runtime.training.compress import find_compressor
from drlctl.runtime.training.data.job import SENSORS, load_job_data
from drlctl.runtime.training.data.labelled import describe_left_out
from drlctl.runtime.training.role_assignment import NAMES_BYTES
from drlctl.runtime.transport.frames import MAX_HEADER_BYTES

CLASS_BYTES = 10
"""Room for the outcomes of one class in the record of the last round."""


def completed(job: FitJob) -> tuple[FitJob, tuple[np.ndarray, ...]]:
    """The job with all that follows from its model or from its pictures, and the first weights of its model.

    Raises like `job_of_model`, InvalidDataset, and InvalidConfig for a job that is too large for a message.
    """
    require("train")
    if job.model:
        import_for_good("torch")
        from drlctl.runtime.training.model import job_of_model  # imports torch

        job, start = job_of_model(job)
        size = max(len(msgspec.msgpack.encode(job)), CLASS_BYTES * len(job.data.classes))
        if size > (limit := MAX_HEADER_BYTES - NAMES_BYTES - 1024):
            raise InvalidConfig(
                f"the job with its {len(job.data.classes)} classes takes {size} bytes, at most {limit} fit; name fewer with --classes"
            )
        return job, start
    if job.data.source in BUILT_IN or job.data.source.startswith(SENSORS):
        return job, ()
    from drlctl.runtime.models.networks.factories import taken_arguments  # imports torch

    import_from_here()
    data = load_job_data(replace(job.data, private=False))  # this host's folder gives the classes their numbers on all nodes
    _, _, channels, _, size = data.train.images.shape
    offered = taken_arguments(job.network.factory, {"channels": channels, "size": size, "num_classes": len(data.classes)})
    network = replace(job.network, arguments=offered | job.network.arguments)
    return replace(job, network=network, data=replace(job.data, classes=data.classes)), ()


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
    for job in {msgspec.json.encode(job.data): job for job in jobs if not job.data.is_own}.values():
        _check_data(job)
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

    import_from_here()  # nodes find factories in the current folder too
    try:
        network = make_job_network(job)
        if job.architecture == "split":
            split_model(network, job.cut)
        if job.transfer is not None:
            Transferred(job, job.transfer, network)
    except (InvalidDecision, InvalidModel) as exc:
        raise InvalidConfig(f"job {job.name!r} cannot be trained with its network: {exc}") from exc


def _check_data(job: FitJob) -> None:
    spec = job.data
    num_parts = len(load_job_data(spec, job.facts).partition)
    note(*(f"the job leaves out {line}" for line in describe_left_out(spec, job.facts)))
    if not job.model and Path(spec.source).is_dir():
        unused = len(load_dataset(spec.source).splits["validation"].labels)
        note(f"without --model, the job leaves out {unused} pictures for validation: those in val, valid or validation, or else a tenth")
    if num_parts < spec.num_clients:
        raise InvalidConfig(f"{spec.source} has data of {num_parts} people, too few for {spec.num_clients} clients")
    if num_parts > spec.num_clients:
        note(f"{spec.num_clients} of the {num_parts} people in {spec.source.removeprefix(SENSORS)} are clients, all are in the test set")
