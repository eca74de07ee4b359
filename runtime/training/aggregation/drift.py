"""Client drift: the part of the clients' updates that cancels out in their mean.

    drift = 1 - |sum_i p_i u_i|^2 / sum_i p_i |u_i|^2

It is 0 for equal updates, and near 1 if they cancel out. p_i are the clients' shares of the
examples.
Source: Karimireddy et al., "SCAFFOLD", ICML 2020, section 3; the normalisation is our own.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from drlctl.runtime.training.aggregation.blocks import iterate_blocks
from drlctl.runtime.training.aggregation.update import Update, compute_shares


def measure_drift(updates: Sequence[Update]) -> float | None:
    """Client drift in 0..1.

    None for fewer than two updates, or if all are zero. Raises InvalidTensor like the rules.
    """
    if len(updates) < 2:
        return None
    shares = compute_shares(updates)
    whole = kept = 0.0
    for _, block in iterate_blocks(updates):
        mean = shares @ block
        kept += float(mean @ mean)
        whole += float(shares @ np.vecdot(block, block))
    if not whole:
        return None
    return min(1.0, max(0.0, 1.0 - kept / whole))
