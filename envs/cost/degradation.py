"""The contract of graceful degradation, as part of the action mask: a degraded decision is allowed
only if nothing better suffices.

A decision suffices if it is very likely on time, is cheap at the present prices of the budgets, and
leaves time for the next requests. About `arrival rate * wait` requests arrive while this one waits
(Little's law). Each of them would occupy the decision's bottleneck as long as it does. So under
lasting overload the wait settles where the best variant that keeps up is just sufficient.

All decisions that are at least as accurate as the best sufficient one stay allowed, and the policy
chooses among them. A server that sheds requests reports pressure, which calls for more reserve on
all its devices. `drop_overloading` then removes those that would let the queue grow until requests
are shed. That is advice, and no rule of the owner. It was developed on busy_site's row `3x`. The
other constants are not tuned. `python -m benchmarks.serving.busy_site.simulated --degrade` shows
their effect.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from drlctl.envs.cost.latency import Inputs
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.throughput import Occupancy
from drlctl.envs.observation_batch import FloatArray
from drlctl.runtime.core.latency import SAFETY_SHARE
from drlctl.runtime.messages.common import LossLevel

MAX_RISK = 0.05
"""Limit of a sufficient decision's probability of a miss, plus the budgets' price of it in misses.
"""
FOLLOWING_SHARE = 0.5
"""The share of the next requests for which time is reserved.

They have later deadlines, and may use other machines.
"""
PRESSURE_FACTOR = 3.0
"""The further reserve at full pressure, as a multiple of the latency. Quick requests stay exact."""


class DegradationMask:
    """The mask for the D decisions of a cost model with loss levels."""

    def __init__(self, cost_model: CostModel) -> None:
        is_degraded = np.array(cost_model.loss_levels) == LossLevel.DEGRADED
        self._errors = np.where(is_degraded, cost_model.mean("expected_error"), -1.0)[:, None]
        """[D, 1] the expected error of each degraded decision, and -1 for the others."""
        self._occupancy = Occupancy(cost_model)

    def apply(
        self,
        allowed: npt.NDArray[np.bool_],
        state: Inputs,
        risk: FloatArray,
        latency_s: FloatArray,
        wait_s: FloatArray,
        link_s: FloatArray,
    ) -> npt.NDArray[np.bool_]:
        """`allowed` without the needlessly degraded decisions.

        All arrays are [D, N]. `link_s`: the time on the slower link.
        """
        reserve_s = self._reserve_s(state, latency_s, wait_s, link_s) + SAFETY_SHARE * (
            state["waited_s"] + state.deadline_s
        )
        suffices = allowed & (risk <= MAX_RISK) & (latency_s + reserve_s <= state.deadline_s)
        needed: npt.NDArray[np.bool_] = self._errors <= np.where(
            suffices, self._errors, np.inf
        ).min(axis=0)
        return allowed & needed

    def drop_overloading(
        self,
        allowed: npt.NDArray[np.bool_],
        state: Inputs,
        latency_s: FloatArray,
        wait_s: FloatArray,
        link_s: FloatArray,
    ) -> npt.NDArray[np.bool_]:
        """`allowed` without the decisions that leave the next requests too little time, if a less
        accurate one leaves more.
        """
        is_on_time = allowed & (latency_s <= state.deadline_s)
        needed_s = np.where(
            is_on_time, latency_s + self._reserve_s(state, latency_s, wait_s, link_s), np.inf
        )
        keeps_up: npt.NDArray[np.bool_] = is_on_time & (
            needed_s <= np.maximum(state.deadline_s, needed_s.min(axis=0))
        )
        has_no_alternative: npt.NDArray[np.bool_] = self._errors >= np.where(
            keeps_up, self._errors, -1.0
        ).max(axis=0)
        return keeps_up | (allowed & has_no_alternative)

    def _reserve_s(
        self, state: Inputs, latency_s: FloatArray, wait_s: FloatArray, link_s: FloatArray
    ) -> FloatArray:
        """The time for the requests that arrive while this one waits."""
        num_following = state["arrival_rate_per_s"] * (state["waited_s"] + wait_s)
        following_s = (
            FOLLOWING_SHARE * num_following * self._occupancy.find_bottleneck_s(state, link_s)
        )
        if state.pressure is None:
            return following_s
        return following_s + PRESSURE_FACTOR * state.pressure * latency_s
