"""Gradient coding, which gets the exact sum over all data from any n - s of n clients.

Client i holds the parts i, i + 1, ..., i + s (modulo n) and sends one combination of their updates.
Source: Tandon et al., "Gradient Coding", ICML 2017, algorithm 2 (cyclic repetition). Its random
matrix H needs rows that sum to zero and s independent columns in every choice of s. Here it is not
random: Chebyshev polynomials at their extrema have both properties, and enlarge the rounding errors
of float32 least: 3 times with s = 1.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.training.aggregation.blocks import sum_scaled
from drlctl.runtime.training.aggregation.update import Update


def make_encoding(num_clients: int, tolerated: int) -> np.ndarray:
    """The factor of each part in each client's combination, float64 [n, n].

    Each row has s + 1 values other than zero, where 1 <= s < n.
    """
    index = np.arange(num_clients)
    ends = np.where((index == 0) | (index == num_clients - 1), 0.5, 1.0)
    # The paper's H, [s, n]. Each row of `factors` is chosen so that H times the row is zero.
    checks = (
        np.cos(np.outer(np.arange(tolerated), np.pi * index / (num_clients - 1)))
        * ends
        * (-1.0) ** index
    )
    factors = np.zeros((num_clients, num_clients))
    for row in range(num_clients):
        others = (row + 1 + np.arange(tolerated)) % num_clients
        factors[row, row] = 1.0
        factors[row, others] = -np.linalg.solve(checks[:, others], checks[:, row])
    return np.asarray(factors / np.abs(factors).max(axis=1, keepdims=True))


def decode(updates: Sequence[Update], places: Sequence[int], factors: np.ndarray) -> Update:
    """The sum over all parts, from the combinations of the clients at these places.

    Raises InvalidInput for too few of them.
    """
    replies = factors[list(places)]
    weights = np.linalg.lstsq(replies.T, np.ones(len(factors)), rcond=None)[0]
    if not np.allclose(weights @ replies, 1.0, atol=1e-6):
        raise InvalidInput(
            f"the replies of clients {sorted(places)} of {len(factors)} do not give the sum: the"
            " code needs more of them"
        )
    return replace(updates[0], delta=sum_scaled(updates, weights))
