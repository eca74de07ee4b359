"""The time for which a decision occupies each machine, and its bottleneck."""

from __future__ import annotations

import numpy as np

from drlctl.envs.cost.latency import Inputs
from drlctl.envs.cost.model import CostModel
from drlctl.envs.observation_batch import FloatArray
from drlctl.runtime.messages import TIERS, Tier


class Occupancy:
    """The times for which the D decisions of a cost model occupy machines and links.

    All arrays are [D, N].
    """

    def __init__(self, cost_model: CostModel) -> None:
        self._loads_s = {
            tier: cost_model.mean(f"{tier}_s")[:, None] * cost_model.cores(tier).load_factor
            for tier in TIERS
        }

    def find_load_s(self, tier: Tier, state: Inputs) -> FloatArray:
        """Return the time by which each decision lengthens a tier's backlog."""
        return self._loads_s[tier] * state[f"{tier}_time"]

    def find_bottleneck_s(self, state: Inputs, link_s: FloatArray) -> FloatArray:
        """Return the time on the slowest resource, given the time on the slower link."""
        bottleneck_s = link_s
        for tier in TIERS:
            bottleneck_s = np.maximum(bottleneck_s, self.find_load_s(tier, state))
        return bottleneck_s
