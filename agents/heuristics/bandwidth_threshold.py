"""Bandwidth threshold: the edge if the uplink is faster than a threshold, otherwise the device.

On each of the two, it takes the best decision. The threshold is the rate from which the edge costs
less on an idle system. It is computed from the profile.
"""

from __future__ import annotations

import numpy as np

from drlctl.agents.heuristics.base import Heuristic
from drlctl.agents.heuristics.selection import select
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.observation_batch import FloatArray, RawState

RATES_BYTES_PER_S = np.geomspace(1e3, 1e9, 601)
"""The possible thresholds."""


class BandwidthThreshold(Heuristic):
    """Chooses between one decision on the device and one on the edge, by the uplink's rate."""

    def __init__(self, action_set: CostModel) -> None:
        device_only = select(
            action_set, lambda d, end: d.cuts[0] == end, "bandwidth-threshold (the device alone)"
        )
        edge_only = select(
            action_set, lambda d, end: d.cuts == (0, end), "bandwidth-threshold (the edge alone)"
        )
        device = action_set.restrict(device_only)
        edge = action_set.restrict(edge_only)

        idle = make_idle_states(action_set, RATES_BYTES_PER_S)
        device_costs = Predictor(device).predict(idle).cost  # [rates, decisions]
        edge_costs = Predictor(edge).predict(idle).cost
        edge_wins_at = np.flatnonzero(edge_costs.min(axis=1) < device_costs.min(axis=1))
        if len(edge_wins_at):
            rate_index = int(edge_wins_at[0])
            self.threshold_bytes_per_s = float(RATES_BYTES_PER_S[rate_index])
        else:
            rate_index = -1
            self.threshold_bytes_per_s = np.inf

        chosen = (
            device.decisions[int(device_costs[rate_index].argmin())],
            edge.decisions[int(edge_costs[rate_index].argmin())],
        )
        super().__init__("bandwidth-threshold", action_set.restrict(chosen))

    def values(self, raw: RawState) -> FloatArray:
        """[2, N] 0 for the decision that the uplink's rate selects, 1 for the other one."""
        fast = raw.uplink_rate_bytes_per_s >= self.threshold_bytes_per_s
        return np.stack([fast, ~fast]).astype(np.float64)


def make_idle_states(cost_model: CostModel, rates_bytes_per_s: FloatArray) -> RawState:
    """Make a state without queues for each uplink rate. Other link figures are the profile's."""
    raw = RawState.empty(len(rates_bytes_per_s))
    raw.uplink_rate_bytes_per_s = rates_bytes_per_s
    raw.wan_rate_bytes_per_s = cost_model.wan.rate_bytes_per_s
    raw.uplink_delay_s = cost_model.uplink.delay_s
    raw.wan_delay_s = cost_model.wan.delay_s
    raw.deadline_s = cost_model.deadline_s
    return raw
