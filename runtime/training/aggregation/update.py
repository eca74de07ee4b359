"""A client's update of the global weights, and validation of vectors received from other nodes."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Literal

import msgspec
import numpy as np

from drlctl.runtime.errors import MalformedMessage
from drlctl.runtime.messages import UpdateHeader
from drlctl.runtime.transport.codecs.payload import Payload, unpack

Vector = np.ndarray
"""Float32 [P]: the state of a network (layout: runtime/training/common/flat.py)."""

FLOAT32 = np.dtype(np.float32)

MAX_MEASURED = 1e15
"""A petabyte, or thirty million years. Larger than any measurement of a round; sums of a thousand still fit into 64-bit integers."""
MAX_LOSS = float(np.finfo(np.float32).max)

Defect = Literal["wrong_shape", "wrong_dtype", "not_finite"]
"""Reason why an update's array cannot be aggregated."""


class Update(msgspec.Struct, frozen=True, kw_only=True):
    """One client's contribution to one round: its local weights minus the global ones that it started from.

    The array is not validated here, so that an invalid one can be refused with a reason (`find_defect`).
    """

    header: UpdateHeader
    delta: Vector
    """Float32 [P]. With secure aggregation, masked uint32 [P]."""


def cap_claimed_examples(claims: Mapping[str, int], max_claim: int) -> dict[str, int]:
    """Client -> the number of examples that counts as its weight, because a client may claim any number.

    A claim is capped at `max_claim` times the lower median of the other claims; 0 sets no cap.

    With K clients, the share of one is at most max_claim / (max_claim + K - 1) if the others have equal numbers.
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


def find_defect(delta: np.ndarray, num_parameters: int, dtype: np.dtype[Any] = FLOAT32) -> Defect | None:
    """Reason why the array is not a vector [num_parameters] of finite values with this dtype; None if it is."""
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
    """Whether the metrics have a loss that is a finite float32, and only possible measurements besides."""
    others = (value for name, value in metrics.items() if name != "loss")
    return abs(metrics.get("loss", math.nan)) <= MAX_LOSS and all(map(_is_measured, others))


def read_vectors(payload: Payload) -> list[Vector]:
    """The tensors of a message if all are finite float32 vectors, otherwise an empty list."""
    try:
        tensors = unpack(payload).tensors
    except MalformedMessage:
        return []
    if all(find_defect(tensor, tensor.size) is None for tensor in tensors):
        return tensors
    return []


def read_vector(payload: Payload, num_parameters: int) -> Vector | None:
    """The only tensor of a message if it is a finite float32 [num_parameters], otherwise None."""
    vectors = read_vectors(payload)
    if len(vectors) == 1 and vectors[0].size == num_parameters:
        return vectors[0]
    return None
