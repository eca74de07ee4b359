"""Client sampling: draw the clients that take part in a round."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from drlctl.runtime.errors import InvalidInput


def count_drawn(fraction: float, num_clients: int) -> int:
    """Number of clients in a round: `fraction` of `num_clients`, rounded, at least one."""
    return max(1, round(fraction * num_clients))


def sample_uniformly(
    clients: Sequence[str], num_sampled: int, rng: np.random.Generator
) -> tuple[str, ...]:
    """`num_sampled` distinct clients, uniformly at random, sorted by name.

    Source: McMahan et al., AISTATS 2017, Algorithm 1 (S_t).
    """
    if not 1 <= num_sampled <= len(clients):
        raise InvalidInput(
            f"num_sampled must be in 1..{len(clients)} (the number of clients), got {num_sampled}"
        )
    names = sorted(clients)
    return tuple(
        names[index] for index in sorted(rng.choice(len(names), num_sampled, replace=False))
    )
