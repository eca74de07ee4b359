"""Accuracy on the data that clients hold back."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping

import numpy as np

from drlctl.runtime.messages import DataSpec, FitJob, Scores, Tally
from drlctl.runtime.training.common.parts import pack_weights
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD, Payload, try_unpack

MAX_EXAMPLES = 1 << 32
"""Limit on the held-out examples of a device, so that sums cannot overflow."""


def pool_tallies(tallies: Collection[Tally]) -> tuple[float, float] | tuple[None, None]:
    """The accuracy and the mean loss over the examples of all tallies.

    Both are None if there are no examples.
    """
    total = sum(tally.num_examples for tally in tallies)
    if not total:
        return None, None
    accuracy = sum(tally.num_correct for tally in tallies) / total
    loss = math.fsum(tally.loss * (tally.num_examples / total) for tally in tallies)
    return accuracy, loss


def add_device_scores(total: Scores, scores: Scores | None, job: FitJob, name: str) -> None:
    """Add a device's scores to `total`. It speaks only for itself. Invalid outcomes are dropped."""
    if scores is None:
        return

    own = Scores({name: scores.tallies[name]} if name in scores.tallies else {})
    num_rows = 1 if job.secure_aggregation else len(job.data.classes)
    num_examples = sum(map(sum, scores.by_class))
    if len(scores.by_class) == num_rows and 0 < num_examples < MAX_EXAMPLES:
        own.by_class = scores.by_class
        own.by_client = {name: np.sum(scores.by_class, axis=0).tolist()}
    add_edge_scores(total, own, job.data)


def add_edge_scores(total: Scores, scores: Scores | None, data: DataSpec) -> None:
    """Add the scores of an edge's devices to `total`.

    The server does not know their names, so it limits their number.
    """
    if (
        scores is None
        or len({*total.tallies, *total.by_client, *scores.tallies, *scores.by_client})
        > data.num_clients
    ):
        return
    if any(
        sum(row) >= MAX_EXAMPLES * data.num_clients
        for row in (*scores.by_class, *scores.by_client.values())
    ):
        return

    total.tallies = scores.tallies | total.tallies
    total.by_client = scores.by_client | total.by_client
    if len(scores.by_class) == len(data.classes):
        total.by_class = np.add(total.by_class or 0, scores.by_class).tolist()


def pack_counts(counts: Mapping[str, np.ndarray]) -> Payload:
    """The outcomes [C, 4] of an edge's devices, as a tensor for its `Contribution`."""
    if not counts:
        return NO_PAYLOAD
    return pack_weights([np.array([counts[name] for name in sorted(counts)], np.int64)])


def unpack_counts(payload: Payload, scores: Scores, data: DataSpec) -> dict[str, np.ndarray]:
    """Device -> its outcomes [C, 4]. Empty unless the edge has sent some that match its scores."""
    names = sorted(scores.by_client)
    tensors = try_unpack(payload)
    forms = [(tensor.dtype, tensor.shape) for tensor in tensors]
    if forms != [(np.dtype(np.int64), (len(names), len(data.classes), 4))]:
        return {}

    (counts,) = tensors
    is_possible = np.all((counts >= 0) & (counts < MAX_EXAMPLES))
    totals = [list(scores.by_client[name]) for name in names]
    if not is_possible or counts.sum(axis=1).tolist() != totals:
        return {}
    return dict(zip(names, counts, strict=True))
