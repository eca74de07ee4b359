"""The two rules of thumb in the action mask, which go beyond the owner's rules.
docs/evaluate/results.md has their effect.

A *detour* computes or encodes on the device, although sending the plain input is faster and costs
no more in other respects. The mask removes detours. Without that rule, the pretrained policy takes
too many on a weak device. With graceful degradation, the mask also removes decisions that overload
the site (degradation.py).

All arrays are [D, N], for D decisions and N requests. The constants were set by hand, on 32
simulated scenarios.
"""

from __future__ import annotations

from functools import lru_cache

import numpy as np
from msgspec.structs import replace

from drlctl.envs.cost.predictor import BoolArray, Predictor, Timeline
from drlctl.envs.cost.throughput import Occupancy
from drlctl.envs.observation_batch import FloatArray
from drlctl.runtime.messages import Decision

ROUNDING = 1e-5
"""Relative error of a cost in float32."""
LINK_WEIGHT = 2.0
"""Extra weight of sending time when a decision is compared with plain offloading, because other
requests wait for the link.
"""


class Advice:
    """The rules of thumb for a predictor's decisions."""

    def __init__(self, predictor: Predictor) -> None:
        self._predictor = predictor
        model = predictor.cost_model
        self._occupancy = Occupancy(model)
        self._plain = np.array(_list_plain(model.decisions, model.exit_ends))
        self._encoded = np.flatnonzero(
            [each.cuts[0] == 0 and each.codec != "identity" for each in model.decisions]
        )

        objective = model.objective
        self._miss_prices = (objective.miss + objective.error * (1 - model.mean("expected_error")))[
            :, None
        ]
        """[D, 1] what a miss adds to the cost: its own weight, and that of the correct prediction
        which is lost.
        """

    def narrow(self, allowed: BoolArray, timeline: Timeline) -> BoolArray:
        """The action mask. At least one of the allowed decisions remains."""
        is_detour = self.find_detours(allowed, timeline, self.compute_other_cost(timeline))
        return self._predictor.drop_overloading(allowed & ~is_detour, timeline)

    def compute_other_cost(self, timeline: Timeline) -> FloatArray:
        """The cost without latency and misses."""
        per_miss = self._miss_prices + timeline.goal_prices[0]
        return (
            timeline.cost
            - self._predictor.cost_model.objective.latency_per_s * timeline.charged
            - per_miss * timeline.miss
        )

    def find_detours(
        self, allowed: BoolArray, timeline: Timeline, other_cost: FloatArray
    ) -> BoolArray:
        """The detours whose plain alternative is allowed.

        Encoding is also one if it costs more and the link is not the bottleneck.
        """
        time_s = (
            timeline.latency_s
            - timeline.wait_s
            + LINK_WEIGHT * (timeline.uplink_s + timeline.wan_s)
        )
        is_slower = time_s > time_s.take(self._plain, axis=0)
        is_detour: BoolArray = is_slower & (
            other_cost + ROUNDING * timeline.cost >= other_cost.take(self._plain, axis=0)
        )

        if self._encoded.size:
            plain = self._plain[self._encoded]
            link_s = np.maximum(timeline.uplink_s, timeline.wan_s)
            link_keeps_up = link_s < self._occupancy.find_bottleneck_s(timeline.inputs, link_s)
            is_detour[self._encoded] |= link_keeps_up[plain] & (
                timeline.cost[self._encoded] > timeline.cost[plain]
            )
        return is_detour & allowed.take(self._plain, axis=0)


@lru_cache(maxsize=32)
def _list_plain(decisions: tuple[Decision, ...], exit_ends: tuple[int, ...]) -> tuple[int, ...]:
    """[D] index of the decision that sends the plain input to the same last server.

    If there is none, the decision's own index.
    """
    indices = {decision: index for index, decision in enumerate(decisions)}
    found = []
    for decision in decisions:
        p, q = decision.cuts
        end = exit_ends[decision.exit]
        plain = replace(decision, cuts=(0, end if q == end else 0), codec="identity")
        works_before_sending = p < end and (p > 0 or decision.codec != "identity")
        found.append(indices[plain if works_before_sending and plain in indices else decision])
    return tuple(found)
