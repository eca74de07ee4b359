"""A client's update of the global weights, and validation of vectors received from other nodes."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, Literal

import msgspec
import numpy as np

from drlctl.runtime.messages import UpdateHeader
from drlctl.runtime.transport.codecs.payload import Payload, try_unpack

Vector = np.ndarray
"""Float32 [P]: the state of a network (layout: runtime/training/common/flat.py)."""

FLOAT32 = np.dtype(np.float32)

MAX_MEASURED = 1e15
"""A petabyte, or thirty million years.

Larger than any measurement of a round; sums of a thousand still fit into 64-bit integers.
"""
MAX_LOSS = float(np.finfo(np.float32).max)

Defect = Literal["wrong_shape", "wrong_dtype", "not_finite"]
"""Reason why an update's array cannot be aggregated."""


class Update(msgspec.Struct, frozen=True, kw_only=True):
    """One client's contribution to one round.

    It is the client's local weights minus the global ones that it started from.

    The array is not validated here, so that an invalid one can be refused with a reason
    (`find_defect`).
    """

    header: UpdateHeader
    delta: Vector
    """Float32 [P]. With secure aggregation, masked uint32 [P]."""
    estimate: tuple[float, float, Vector] | None = None
    """For adaptive tau, the client's rho and beta, and a sketch of its gradient.

    The gradient is taken at the global weights.
    """


def compute_shares(updates: Sequence[Update]) -> np.ndarray:
    """Each update's share of the examples, float64 [K]."""
    counts = np.array([update.header.num_examples for update in updates], np.float64)
    return counts / counts.sum()


def cap_claimed_examples(claims: Mapping[str, int], max_claim: int) -> dict[str, int]:
    """The number of examples that counts as each client's weight.

    A client may claim any number, so a claim is capped at `max_claim` times the lower median of the
    other claims. 0 sets no cap.

    With K clients, the share of one is at most max_claim / (max_claim + K - 1) if the others have
    equal numbers.
    """
    if len(claims) < 2 or not max_claim:
        return dict(claims)
    in_order = sorted(claims.values())
    credible = {}
    for name, claim in claims.items():
        others = in_order.copy()
        others.remove(claim)
        credible[name] = min(claim, max_claim * others[(len(others) - 1) // 2])
    return credible


def find_defect(
    delta: np.ndarray, num_parameters: int, dtype: np.dtype[Any] = FLOAT32
) -> Defect | None:
    """Reason why the array is not a vector [num_parameters] of finite values with this dtype.

    The result is None if it is.
    """
    if delta.shape != (num_parameters,):
        return "wrong_shape"
    if delta.dtype != dtype:
        return "wrong_dtype"
    if np.isfinite(delta).all():
        return None
    return "not_finite"


def _is_measured(value: float) -> bool:
    """Whether the value is a possible duration, energy or number of bytes."""
    return 0.0 <= value <= MAX_MEASURED


def has_sound_metrics(metrics: Mapping[str, float]) -> bool:
    """Whether the loss is a finite float32, and all other metrics are possible measurements."""
    others = (value for name, value in metrics.items() if name != "loss")
    return abs(metrics.get("loss", math.nan)) <= MAX_LOSS and all(map(_is_measured, others))


def read_vectors(payload: Payload) -> list[Vector]:
    """The tensors of a message if all are finite float32 vectors, otherwise an empty list."""
    tensors = try_unpack(payload)
    if all(find_defect(tensor, tensor.size) is None for tensor in tensors):
        return tensors
    return []


def read_vector(payload: Payload, num_parameters: int) -> Vector | None:
    """The only tensor of a message if it is a finite float32 [num_parameters], otherwise None."""
    vectors = read_vectors(payload)
    if len(vectors) == 1 and vectors[0].size == num_parameters:
        return vectors[0]
    return None


def pool_metrics(headers: Sequence[UpdateHeader], *, has_traffic: bool) -> dict[str, float]:
    """Pool the metrics of clients that worked in parallel.

    The result has the mean loss, the longest times, and the total costs. `has_traffic` says whether
    the clients report bytes that the server cannot count itself.
    """
    losses = [header.metrics["loss"] for header in headers]
    pooled = {
        "loss": float(
            np.average(losses, weights=[float(header.num_examples) for header in headers])
        )
    }
    for name in ("compute_s", "transfer_s", "serving_s"):
        pooled[name] = max(header.metrics.get(name, 0.0) for header in headers)

    costs = ["joules"]
    if has_traffic:
        costs += ["raw_bytes", "uplink_up_bytes", "uplink_down_bytes"]
    for name in costs:
        pooled[name] = sum(header.metrics.get(name, 0.0) for header in headers)
    return pooled


def chain_metrics(steps: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Combine the pooled metrics of consecutive steps.

    The result has the last loss, the worst serving latency, and the sums of the others.
    """
    # The sums are capped, so that the upstream node accepts them.
    sums = {name: min(sum(step[name] for step in steps), MAX_MEASURED) for name in steps[0]}
    return sums | {"loss": steps[-1]["loss"], "serving_s": max(step["serving_s"] for step in steps)}
