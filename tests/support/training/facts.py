"""Jobs of small networks for digits, as nodes get them, but without building a model."""

from __future__ import annotations

from typing import Any

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.messages import FitJob, ModelFacts, TensorSpec
from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.network import make_job_network
from drlctl.runtime.training.common.parts import pack_weights
from drlctl.runtime.training.common.tasks import Prepare


def add_facts(job: FitJob) -> FitJob:
    """The job with the facts of its `network`."""
    exits = tuple(range(len(job.network.arguments.get("exits", [0]))))
    facts = ModelFacts(
        version="", input=TensorSpec(shape=(1, 1, 64, 64), dtype="uint8"), outputs=exits
    )
    job = replace(job, facts=facts, data=replace(job.data, classes=tuple("0123456789")))
    weights, frozen = draw_first_weights(job)
    num_trained = flat.count_trainable(make_job_network(job))
    return replace(
        job,
        facts=replace(
            facts, num_trained=num_trained, num_parameters=weights.size, num_frozen=frozen.size
        ),
    )


def draw_first_weights(job: FitJob) -> tuple[np.ndarray, np.ndarray]:
    """The trained and the frozen values of the job's network, for its seed."""
    network = make_job_network(job)
    return flat.to_vector(network), flat.join_tensors(flat.list_frozen(network))


def make_prepare(job: FitJob, **fields: Any) -> Prepare:
    """The first task of a node, with the weights that a server gets."""
    job = add_facts(job)
    return Prepare(job=job, start=pack_weights(list(draw_first_weights(job))), **fields)
