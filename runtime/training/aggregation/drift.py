"""Client drift: the part of the clients' updates that cancels out in their mean.

    drift = 1 - |sum_i p_i u_i|^2 / sum_i p_i |u_i|^2

It is 0 for equal updates, and near 1 if they cancel out. p_i are the clients' shares of the
examples.
Source: Karimireddy et al., "SCAFFOLD", ICML 2020, section 3; the normalisation is our own.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from drlctl.runtime.training.aggregation.update import Update, compute_shares


def measure_drift(updates: Sequence[Update]) -> float | None:
    """Client drift in 0..1.

    None for fewer than two updates, if all are zero, or if a value is not finite.
    """
    if len(updates) < 2:
        return None
    shares = compute_shares(updates)
    mean = np.zeros(updates[0].delta.size)
    for share, update in zip(shares.tolist(), updates, strict=True):
        mean += share * update.delta
    whole = float(shares @ [_square(update.delta) for update in updates])
    if not 0.0 < whole < math.inf:
        return None
    return min(1.0, max(0.0, 1.0 - _square(mean) / whole))


def _square(vector: np.ndarray) -> float:
    wide = vector.astype(np.float64)
    return float(wide @ wide)
