"""A part of the action mask that keeps a busy pipeline flowing, if every decision begins on the device, as under a privacy limit.

A late partition point may rescue one request.  But meanwhile no other request can leave the device, so the link and the server run idle.
So under heavy load a decision may not occupy the device for longer than the equally good one with the highest throughput does.

Source: the heavy-load mode in Hu et al., "Dynamic adaptive DNN surgery for inference acceleration on the edge", INFOCOM 2019.
The constants were set by hand, on the row `private` of benchmarks.busy_site.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from drlctl.envs.cost.latency import Inputs
from drlctl.envs.cost.model import CostModel
from drlctl.envs.observation_batch import FloatArray
from drlctl.runtime.messages import TIERS

EQUALLY_GOOD = 0.02
"""Decisions are equally good if their costs without latency and misses differ by less than this share of a miss."""
HEAVY_LOAD = 0.5
"""The load is heavy for a decision that would take more than this share of the device's time."""
MAX_OTHERS_LOAD = 0.1
"""The mask applies only while other users take less than this share of the edge."""
TIE_BREAK = 1e-3
"""Weight of the device's time, so that the earlier of two cuts with the same bottleneck wins."""


class Occupancy:
    """The times for which the D decisions of a cost model occupy machines and links.  All arrays are [D, N]."""

    def __init__(self, cost_model: CostModel) -> None:
        self._loads_s = {tier: cost_model.mean(f"{tier}_s")[:, None] * cost_model.cores(tier).load_factor for tier in TIERS}

    def find_bottleneck_s(self, state: Inputs, link_s: FloatArray) -> FloatArray:
        """The time on the slowest resource.  `link_s`: that on the slower link."""
        for tier, load_s in self._loads_s.items():
            link_s = np.maximum(link_s, load_s * state[f"{tier}_time"])
        return link_s

    def find_blocking(self, state: Inputs, link_s: FloatArray, other_cost: FloatArray) -> npt.NDArray[np.bool_]:
        """Whether a decision would block the pipeline.  `other_cost` is in misses, and NaN for a decision that is no alternative."""
        device_s = self._loads_s["device"] * state["device_time"]
        bottleneck_s = self.find_bottleneck_s(state, link_s + np.sign(link_s) * state.uplink_overdue_s) + TIE_BREAK * device_s
        is_as_good = other_cost[:, None] <= other_cost + EQUALLY_GOOD  # [D, D, N]
        fastest = np.where(is_as_good, bottleneck_s[:, None], np.inf).argmin(axis=0)
        is_long = device_s > np.maximum(np.take_along_axis(device_s, fastest, axis=0), HEAVY_LOAD * state.mean_gap_s)
        # The throughput of a server is unknown if it has other work.
        is_own = (state.mean_neighbours_load < MAX_OTHERS_LOAD) & ((state["edge_num_own"] > 0) | (state["edge_left"] == 0))
        blocks: npt.NDArray[np.bool_] = is_long & is_own & ~np.isnan(other_cost)
        return blocks
