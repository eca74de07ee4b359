"""Teachers: simple policies, among which a search finds a good one for a single scenario.

Like the network, a teacher prices each feature of a candidate, and takes the cheapest candidate:

    price of a feature = factor * the network's price + constant

So teachers with factors improve on the network nearby, and those with only constants find optima
that are far from it. In shapes, C is the number of teachers and F that of a candidate's features.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from drlctl.agents.learned.network import Float32, ScoringNetwork
from drlctl.envs.features.encoder import CANDIDATE, Features

COST_PRICE = 12.0
"""About the price that a trained network puts on `extra_cost`, and the unit of the constants."""
PRICED_SHARES = 0.05, 0.5
"""The range of the share of the features that get a constant."""
USUAL_CONSTANT, SHARED_SPREAD, OWN_SPREAD = 0.4, 1.5, 1.8
"""The median of a constant, and the standard deviations of the two parts of its logarithm.

All constants of a teacher share the first part. The best ones differ by orders of magnitude between
scenarios.
"""
FACTOR_SPREADS = 0.3, 2.2
"""The range of the standard deviation of the logarithms of a teacher's factors."""
MUTATION_SPREAD, REDRAWN_SHARE = 0.6, 0.12
"""A mutation scales all numbers with this spread, and draws this share of the constants anew."""


class Teachers(NamedTuple):
    """C teachers."""

    factors: np.ndarray
    """[C, F]"""
    constants: np.ndarray
    """[C, F]"""

    def take(self, indices: np.ndarray) -> Teachers:
        """The teachers with these indices, which may repeat."""
        return Teachers(self.factors[indices], self.constants[indices])

    def choose(self, network: ScoringNetwork, seen: Features) -> np.ndarray:
        """The actions [C] if each teacher decides one of C observations."""
        rows = seen.mask.nonzero()[0]
        costs = np.einsum("af,af->a", seen.candidates[seen.mask], self.constants[rows])

        asks_network = self.factors.any(axis=1)
        terms = network.price_features(
            seen.state, seen.candidates, seen.mask & asks_network[:, None]
        )
        is_asked = asks_network[rows]
        costs[is_asked] += np.einsum("af,af->a", terms, self.factors[rows[is_asked]])
        return _find_cheapest(costs, seen.mask)

    def choose_all(self, network: ScoringNetwork, seen: Features) -> np.ndarray:
        """The actions [N, C] if each teacher decides all of N observations."""
        terms = network.price_features(seen.state, seen.candidates, seen.mask)
        costs = terms @ self.factors.T + seen.candidates[seen.mask] @ self.constants.T
        return _find_cheapest(costs, seen.mask)


def _find_cheapest(costs: Float32, mask: np.ndarray) -> np.ndarray:
    """[N, ...] for the costs [A, ...] of the A candidates that `mask` [N, K] allows."""
    table = np.full((*mask.shape, *costs.shape[1:]), np.inf, np.float32)
    table[mask] = costs
    return table.argmin(axis=1)


def draw_teachers(num: int, rng: np.random.Generator) -> Teachers:
    """The network itself, and then three kinds in turn.

    The first has only constants, the second only factors, and the third adds constants to the
    network.
    """
    factors = np.ones((num, len(CANDIDATE)))
    constants = _draw_constants(num, rng)
    only_constants, only_factors = slice(1, None, 3), slice(2, None, 3)

    constants[0] = 0.0
    factors[only_constants] = 0.0
    constants[only_constants, CANDIDATE["extra_cost"]] = COST_PRICE
    varied = rng.lognormal(0, rng.uniform(*FACTOR_SPREADS, (num, 1)), factors.shape)
    factors[only_factors] = varied[only_factors]
    constants[only_factors] = 0.0
    return Teachers(factors, constants)


def add_mutations(parents: Teachers, num_each: int, rng: np.random.Generator) -> Teachers:
    """The parents, and then `num_each` mutations of each."""
    copies = np.repeat(parents, num_each, axis=1)
    factors, constants = copies * rng.lognormal(0, MUTATION_SPREAD, copies.shape)
    is_redrawn = rng.random(constants.shape) < REDRAWN_SHARE
    constants = np.where(is_redrawn, _draw_constants(len(constants), rng), constants)
    return Teachers(
        np.vstack([parents.factors, factors]), np.vstack([parents.constants, constants])
    )


def _draw_constants(num: int, rng: np.random.Generator) -> np.ndarray:
    shape = num, len(CANDIDATE)
    is_priced = rng.random(shape) < rng.uniform(*PRICED_SHARES, (num, 1))
    scales = USUAL_CONSTANT * COST_PRICE * rng.lognormal(0, SHARED_SPREAD, (num, 1))
    constants: np.ndarray = is_priced * scales * rng.lognormal(0, OWN_SPREAD, shape)
    return constants
