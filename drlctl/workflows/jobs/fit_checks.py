"""Checks of training jobs before any node is started."""

from __future__ import annotations

from collections.abc import Callable

import msgspec
import numpy as np

from drlctl.runtime.console.output import note
from drlctl.runtime.errors import InvalidConfig, InvalidDecision, InvalidModel
from drlctl.runtime.host.extras import require
from drlctl.runtime.host.imports import import_for_good
from drlctl.runtime.messages import FitJob
from drlctl.runtime.training.aggregation import find_aggregator
from drlctl.runtime.training.compress import find_compressor
from drlctl.runtime.training.data.job import load_job_data
from drlctl.runtime.training.data.labelled import describe_left_out
from drlctl.runtime.training.role_assignment import NAMES_BYTES
from drlctl.runtime.transport.frames import MAX_HEADER_BYTES

CLASS_BYTES = 10
"""Room for the outcomes of one class in the record of the last round."""


def resolve_job(
    job: FitJob, tell: Callable[[str], None] = note
) -> tuple[FitJob, tuple[np.ndarray, ...]]:
    """Complete a job with all that follows from its model, and return it with its initial weights.

    An invalid job fails at once, not half a minute later on the nodes. Raises like
    `build_model_job`; MissingExtra; InvalidConfig for an unknown aggregator or compressor, a
    partition point that the network lacks, and a job that is too large for a message.
    """
    if not job.has_strategy:
        find_aggregator(job.aggregator)
    find_compressor(job.compressor, job.rounds)
    require("train")
    import_for_good("torch")
    from drlctl.runtime.training.common.network import make_job_network  # these import torch
    from drlctl.runtime.training.model import build_model_job
    from drlctl.runtime.training.split.model import split_model

    job, start = build_model_job(job, tell)
    size = max(len(msgspec.msgpack.encode(job)), CLASS_BYTES * len(job.data.classes))
    if size > (limit := MAX_HEADER_BYTES - NAMES_BYTES - 1024):
        raise InvalidConfig(
            f"the job with its {len(job.data.classes)} classes takes {size} bytes, at most {limit}"
            " fit; name fewer with --classes"
        )
    if job.architecture == "split":
        try:
            split_model(make_job_network(job), job.cut)
        except (InvalidDecision, InvalidModel) as exc:
            raise InvalidConfig(
                f"job {job.name!r} cannot be trained with its network: {exc}"
            ) from exc
    return job, start


def check_data(job: FitJob) -> None:
    """Read the data that a resolved job divides, and print which files it leaves out.

    Raises like `load_job_data`.
    """
    load_job_data(job)
    note(*(f"the job leaves out {line}" for line in describe_left_out(job.data, job.model_facts)))
