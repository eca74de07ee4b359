"""Teachers: queue prices with random constants, of which some suit a given scenario.

They are of the family in which `queue-price-tuned` searches (agents/heuristics/queue_price.py), but
keep to the action mask, as the network must. Each changes only a few constants of the untuned
heuristic, because only a few matter in any one scenario. In shapes, C is the number of teachers.
"""

from __future__ import annotations

from typing import NamedTuple

import msgspec
import numpy as np

from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.envs.cost.action_mask import ActionMask
from drlctl.envs.cost.model import CostModel
from drlctl.envs.observation_batch import RawState
from drlctl.envs.scenario import USUAL_QUEUE_FACTORS, FleetFactors


class LogUniform(NamedTuple):
    """A log-uniform distribution, from which only a share of the teachers draws a constant."""

    share: float
    low: float
    high: float

    def draw(self, shape: tuple[int, int], usual: float, rng: np.random.Generator) -> np.ndarray:
        """Draw that share of the values, and set the others to `usual`."""
        values = np.exp(rng.uniform(np.log(self.low), np.log(self.high), shape))
        return np.where(rng.random(shape) < self.share, values, usual)


# The ranges enclose the constants that tuning has found in a hundred scenarios.
OF_EACH_QUEUE, OF_ALL_QUEUES = LogUniform(0.4, 0.03, 30), LogUniform(0.3, 0.01, 5)
"""Multipliers of the queue factors."""
OF_FLEET = LogUniform(0.4, 0.1, 10)
"""A multiplier of each fleet factor."""
DEVICE_PRICE, SHARED_PRICE = LogUniform(0.3, 0.002, 10), LogUniform(0.2, 0.002, 3)
"""The load factors for a second of the device, and for one of the uplink or the edge."""
PRICE_IN_FLIGHT = LogUniform(0.15, 0.001, 0.7)
"""The load factors by which those grow with each request in flight."""
OF_MISS = LogUniform(0.4, 0.1, 4)
"""A multiplier of the price of a predicted miss."""
PRUNING_SHARE = 0.4


class Teachers(NamedTuple):
    """The constants of C teachers, in the last axis."""

    factors: np.ndarray
    """[8, C] the queue factors and the fleet factors."""
    load_factors: np.ndarray
    """[7, C]"""
    prunes: np.ndarray
    """bool [C]: whether each follows the rules of thumb (envs/cost/pruning.py)."""

    def take(self, indices: np.ndarray) -> Teachers:
        """The teachers with these indices, which may repeat."""
        return Teachers(*(each[..., indices] for each in self))


def draw_teachers(num: int, rng: np.random.Generator) -> Teachers:
    """The untuned heuristic, and then random teachers."""
    of_queues = OF_EACH_QUEUE.draw((3, num), 1, rng) * OF_ALL_QUEUES.draw((1, num), 1, rng)
    multipliers = np.vstack([of_queues, OF_FLEET.draw((5, num), 1, rng)])
    prices = np.vstack([
        DEVICE_PRICE.draw((1, num), 0, rng),
        SHARED_PRICE.draw((2, num), 0, rng),
        PRICE_IN_FLIGHT.draw((3, num), 0, rng),
    ])  # fmt: skip
    of_miss = OF_MISS.draw((1, num), 1, rng)
    prunes = rng.random(num) < PRUNING_SHARE
    multipliers[:, 0], prices[:, 0], of_miss[:, 0], prunes[0] = 1, 0, 1, True

    usual = np.array([*USUAL_QUEUE_FACTORS, *msgspec.structs.astuple(FleetFactors())])
    factors = usual[:, None] * multipliers
    load_factors = np.vstack([prices, 2 * of_miss - 1])
    return Teachers(factors.astype(np.float32), load_factors.astype(np.float32), prunes)


class TeacherPolicy:
    """Lets teachers choose among the decisions of a cost model."""

    def __init__(self, cost_model: CostModel) -> None:
        self._heuristic = QueuePrice(cost_model, dtype=np.float32)
        self._action_mask = ActionMask(self._heuristic.predictor)

    def choose(self, teachers: Teachers, raw: RawState) -> np.ndarray:
        """The actions [C] if each teacher decides one of C observations."""
        heuristic = self._heuristic
        timeline = heuristic.predictor.run(raw)
        _, mask = self._action_mask.compute(raw, timeline)
        kept = np.where(teachers.prunes, heuristic.pruning.prune(raw, timeline, mask), mask)

        cost = heuristic.predictor.compute_queue_cost(timeline, teachers.factors)
        cost += heuristic.price_load(raw, timeline, teachers.load_factors)
        actions: np.ndarray = np.where(kept, cost, np.inf).argmin(axis=0)
        return actions
