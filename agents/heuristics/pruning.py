"""Rules of thumb with which heuristics discard allowed decisions. They are not part of the action mask.

A *detour* computes or encodes on the device, although sending the plain input is faster and costs no more in other respects.
A *blocking* decision occupies a busy device on which every request must begin, so that the link and the server run idle.
A *hopeless* decision is far more likely to miss its deadline than the cheapest one.

All arrays are [D, N], for D decisions and N requests.

Source of the rule against blocking: the heavy-load mode in Hu et al., "Dynamic adaptive DNN surgery for inference acceleration on the
edge", INFOCOM 2019. The constants were set by hand, on 32 simulated scenarios and the row `private` of benchmarks.busy_site.
"""

from __future__ import annotations

from functools import lru_cache

import numpy as np
from msgspec.structs import replace

from drlctl.envs.cost.predictor import BoolArray, Predictor, Timeline
from drlctl.envs.cost.throughput import Occupancy
from drlctl.envs.observation_batch import FloatArray, RawState
from drlctl.runtime.messages import Decision
from drlctl.runtime.protocol.admission import USABLE_SLACK

ROUNDING = 1e-5
"""Relative error of a cost in float32."""
LINK_WEIGHT = 2.0
"""Extra weight of sending time when a decision is compared with plain offloading, because other requests wait for the link."""
HOPELESS = 0.5
"""A decision is hopeless if its probability of a miss is this much higher than that of the cheapest one."""
EQUALLY_GOOD = 0.02
"""Decisions are equally good if their costs without latency and misses differ by less than this share of a miss."""
HEAVY_LOAD = 0.5
"""The load is heavy for a decision that would take more than this share of the device's time."""
MAX_OTHERS_LOAD = 0.1
"""A decision can block only while other users take less than this share of the edge."""
TIE_BREAK = 1e-3
"""Weight of the device's time, so that the earlier of two cuts with the same bottleneck wins."""


class Pruning:
    """The rules of thumb for a predictor's decisions."""

    def __init__(self, predictor: Predictor) -> None:
        self._predictor = predictor
        self._model = model = predictor.cost_model
        self._occupancy = Occupancy(model)
        self._plain = np.array(_list_plain(model.decisions, model.exit_ends))
        self._encoded = np.flatnonzero([each.cuts[0] == 0 and each.codec != "identity" for each in model.decisions])

        objective = model.objective
        self._miss_prices = (objective.miss + objective.error * (1 - model.mean("expected_error")))[:, None]
        """[D, 1] what a miss adds to the cost: its own weight, and that of the right answer which is lost."""

    def find_sensible(self, raw: RawState, timeline: Timeline) -> BoolArray:
        """The allowed decisions that no rule discards. At least one of them remains."""
        allowed = self._predictor.find_allowed(raw, timeline).T
        link_s = np.maximum(timeline.uplink_s, timeline.wan_s)
        per_miss = self._miss_prices + timeline.goal_prices[0]
        other_cost = timeline.cost - self._model.objective.latency_per_s * timeline.charged - per_miss * timeline.miss

        has_alternative = allowed.take(self._plain, axis=0)
        sensible = allowed & ~(self._find_detours(timeline, link_s, other_cost) & has_alternative)
        if self._model.always_starts_on_device and raw.contention is None:
            can_be_on_time = timeline.latency_s - timeline.wait_s <= USABLE_SLACK * (raw.deadline_s + raw.waited_s)
            in_misses = np.where(sensible & can_be_on_time, other_cost / self._predictor.price_of_miss, np.nan)
            sensible &= ~self._find_blocking(timeline, link_s, in_misses)
        sensible = self._predictor.drop_overloading(sensible, timeline)

        cheapest = np.where(sensible, timeline.cost, np.inf).argmin(axis=0)
        sensible &= timeline.miss <= timeline.miss[cheapest, np.arange(len(cheapest))] + HOPELESS
        return sensible

    def _find_detours(self, timeline: Timeline, link_s: FloatArray, other_cost: FloatArray) -> BoolArray:
        """Encoding the input is also a detour if it costs more and the link is not the bottleneck."""
        time_s = timeline.latency_s - timeline.wait_s + LINK_WEIGHT * (timeline.uplink_s + timeline.wan_s)
        is_slower = time_s > time_s.take(self._plain, axis=0)
        is_detour: BoolArray = is_slower & (other_cost + ROUNDING * timeline.cost >= other_cost.take(self._plain, axis=0))

        if self._encoded.size:
            plain = self._plain[self._encoded]
            link_keeps_up = link_s < self._occupancy.find_bottleneck_s(timeline.inputs, link_s)
            is_detour[self._encoded] |= link_keeps_up[plain] & (timeline.cost[self._encoded] > timeline.cost[plain])
        return is_detour

    def _find_blocking(self, timeline: Timeline, link_s: FloatArray, other_cost: FloatArray) -> BoolArray:
        """Under heavy load, a decision may not occupy the device for longer than the equally good one with the highest throughput.

        `other_cost` is in misses, and NaN for a decision that is no alternative.
        """
        state = timeline.inputs
        device_s = self._occupancy.find_load_s("device", state)
        bottleneck_s = self._occupancy.find_bottleneck_s(state, link_s + np.sign(link_s) * state.uplink_overdue_s) + TIE_BREAK * device_s
        is_as_good = other_cost[:, None] <= other_cost + EQUALLY_GOOD  # [D, D, N]
        fastest = np.where(is_as_good, bottleneck_s[:, None], np.inf).argmin(axis=0)
        is_long = device_s > np.maximum(np.take_along_axis(device_s, fastest, axis=0), HEAVY_LOAD * state.mean_gap_s)

        # The throughput of a server is unknown if it has other work.
        is_own = (state.mean_neighbours_load < MAX_OTHERS_LOAD) & ((state["edge_num_own"] > 0) | (state["edge_left"] == 0))
        blocks: BoolArray = is_long & is_own & ~np.isnan(other_cost)
        return blocks


@lru_cache(maxsize=32)
def _list_plain(decisions: tuple[Decision, ...], exit_ends: tuple[int, ...]) -> tuple[int, ...]:
    """[D] index of the decision that sends the plain input to the same last server.  If there is none, the decision's own index."""
    indices = {decision: index for index, decision in enumerate(decisions)}
    found = []
    for decision in decisions:
        p, q = decision.cuts
        end = exit_ends[decision.exit]
        plain = replace(decision, cuts=(0, end if q == end else 0), codec="identity")
        works_before_sending = p < end and (p > 0 or decision.codec != "identity")
        found.append(indices[plain if works_before_sending and plain in indices else decision])
    return tuple(found)
