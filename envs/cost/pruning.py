"""Rules of thumb with which heuristics discard allowed decisions.

They are those of the action mask (envs/cost/action_mask.py), and two more. A *blocking* decision
occupies a busy device on which every request must begin, so that the link and the server run idle.
A *hopeless* decision is far more likely to miss its deadline than the cheapest one.

All arrays are [D, N], for D decisions and N requests.

Source of the rule against blocking: the heavy-load mode in Hu et al., "Dynamic adaptive DNN surgery
for inference acceleration on the edge", INFOCOM 2019. The constants were set by hand, on 32
simulated scenarios and the row `private` of benchmarks.serving.busy_site.
"""

from __future__ import annotations

import numpy as np

from drlctl.envs.cost.action_mask import ActionMask
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.cost.throughput import Occupancy
from drlctl.envs.cost.timeline import BoolArray, Timeline
from drlctl.envs.observation_batch import FloatArray, RawState
from drlctl.runtime.core.admission import USABLE_SLACK

HOPELESS = 0.5
"""A decision is hopeless if its probability of a miss exceeds the cheapest one's by this much."""
EQUALLY_GOOD = 0.02
"""The difference in cost, as a share of a miss, below which two decisions are equally good.

The costs of latency and misses do not count.
"""
HEAVY_LOAD = 0.5
"""The load is heavy for a decision that would take more than this share of the device's time."""
MAX_OTHERS_LOAD = 0.1
"""A decision can block only while other users take less than this share of the edge."""
TIE_BREAK = 1e-3
"""Weight of the device's time. For the same bottleneck, the earlier partition point wins."""


class Pruning:
    """The rules of thumb for a predictor's decisions."""

    def __init__(self, predictor: Predictor) -> None:
        self._predictor = predictor
        self._model = model = predictor.cost_model
        self._occupancy = Occupancy(model)
        self._action_mask = ActionMask(predictor)

    def find_unpruned(self, raw: RawState, timeline: Timeline) -> BoolArray:
        """The allowed decisions that no rule discards. At least one of them remains."""
        allowed = self._predictor.find_allowed(raw, timeline).T
        other_cost = self._action_mask.compute_other_cost(timeline)
        is_detour = self._action_mask.find_detours(allowed, timeline, other_cost)
        return self.prune(raw, timeline, allowed & ~is_detour)

    def prune(self, raw: RawState, timeline: Timeline, kept: BoolArray) -> BoolArray:
        """Discard those of `kept` that block, overload or are hopeless. At least one remains."""
        if self._model.always_starts_on_device and raw.contention is None:
            other_cost = self._action_mask.compute_other_cost(timeline)
            usable_s = USABLE_SLACK * (raw.deadline_s + raw.waited_s)
            can_be_on_time = timeline.latency_s - timeline.wait_s <= usable_s
            in_misses = np.where(
                kept & can_be_on_time, other_cost / self._predictor.price_of_miss, np.nan
            )
            kept = kept & ~self._find_blocking(timeline, in_misses)
        kept = self._predictor.drop_overloading(kept, timeline)

        cheapest = np.where(kept, timeline.cost, np.inf).argmin(axis=0)
        miss_of_cheapest = timeline.miss[cheapest, np.arange(len(cheapest))]
        is_promising: BoolArray = timeline.miss <= miss_of_cheapest + HOPELESS
        return kept & is_promising

    def _find_blocking(self, timeline: Timeline, other_cost: FloatArray) -> BoolArray:
        """Find the decisions that occupy the device for too long.

        Under heavy load, a decision may not occupy it for longer than the equally good decision
        with the highest throughput does.

        Args:
            timeline: The predictions for all decisions.
            other_cost: The cost without latency and misses, in units of a miss. It is NaN for a
                decision that is no alternative.
        """
        state = timeline.inputs
        link_s = np.maximum(timeline.uplink_s, timeline.wan_s)
        delayed_link_s = link_s + np.sign(link_s) * state.uplink_overdue_s
        device_s = self._occupancy.find_load_s("device", state)
        bottleneck_s = self._occupancy.find_bottleneck_s(state, delayed_link_s)
        bottleneck_s = bottleneck_s + TIE_BREAK * device_s

        is_as_good = other_cost[:, None] <= other_cost + EQUALLY_GOOD  # [D, D, N]
        fastest = np.where(is_as_good, bottleneck_s[:, None], np.inf).argmin(axis=0)
        device_s_of_fastest = np.take_along_axis(device_s, fastest, axis=0)
        is_long = device_s > np.maximum(device_s_of_fastest, HEAVY_LOAD * state.mean_gap_s)

        # The throughput of a server is unknown if it has other work.
        has_little_other_load = state.mean_neighbours_load < MAX_OTHERS_LOAD
        is_ours_or_idle = (state["edge_num_own"] > 0) | (state["edge_left"] == 0)
        knows_throughput = has_little_other_load & is_ours_or_idle
        blocks: BoolArray = is_long & knows_throughput & ~np.isnan(other_cost)
        return blocks
