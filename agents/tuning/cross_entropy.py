"""The cross-entropy method, which searches for the positive factors that cost least.

Each round draws sets of factors from a log-normal distribution, and simulates all of them on the
same episodes. It then fits the distribution to the best quarter.

Source: Rubinstein, "The cross-entropy method for combinatorial and continuous optimization", 1999.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import msgspec
import numpy as np

from drlctl.envs.observation_batch import FloatArray

FIRST_SEED = 800_000
"""Seed of the first episode. Evaluations use others."""

Simulation = Callable[[FloatArray, range], FloatArray]
"""C sets of factors [C, F] and the seeds of episodes -> the mean cost of each set [C]."""


class Effort(msgspec.Struct, frozen=True):
    """The size of a search."""

    num_rounds: int
    num_factors: int
    """Number of sets of factors in each round."""
    num_episodes: int
    """Number of episodes for each set."""
    num_final: int = 0
    """Number of episodes of the caller's comparison at the end, and of each step after it."""
    max_steps: int = 0
    """Most steps of the caller's local search after that comparison."""


def search_factors(
    simulate: Simulation,
    start: Sequence[float],
    first_spread: float | Sequence[float],
    effort: Effort,
) -> tuple[FloatArray, range]:
    """Search for the factors with the least simulated cost.

    Args:
        simulate: Gives the mean cost of each set of factors.
        start: [F] the centre of the first round.
        first_spread: The standard deviation of the first round's logarithms.
        effort: The size of the search.

    Returns:
        The factors [F] that the search ends with, and unused seeds for the comparison at the end.
    """
    rng = np.random.default_rng(0)
    seed = FIRST_SEED
    centre = np.log(start)
    spread = np.full(len(start), first_spread)

    for _ in range(effort.num_rounds):
        log_factors = centre + spread * rng.standard_normal((effort.num_factors, len(start)))
        costs = simulate(np.exp(log_factors), range(seed, seed + effort.num_episodes))
        best = log_factors[costs.argsort()[: effort.num_factors // 4]]
        centre = best.mean(axis=0)
        spread = best.std(axis=0)
        seed += effort.num_episodes
    return np.exp(centre), range(seed, seed + effort.num_final)
