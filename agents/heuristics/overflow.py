"""Offload unless the server is full, like a load balancer whose last resort is the device."""

from __future__ import annotations

import numpy as np

from drlctl.agents.heuristics.base import Cuts, Heuristic
from drlctl.envs.cost.model import CostModel
from drlctl.envs.observation_batch import FloatArray, RawState
from drlctl.runtime.core.admission import USABLE_SLACK


class OffloadUnlessFull(Heuristic):
    """Takes the cheapest offload that is predicted to be on time, or else the cheapest candidate.

    An offload must leave the same reserve before the deadline as admission control does.
    """

    def __init__(self, action_set: CostModel) -> None:
        super().__init__("offload-unless-full", action_set)
        self._offloads = Cuts(action_set).leaves_device

    def values(self, raw: RawState) -> FloatArray:
        """[D, N] predicted costs, plus the highest one for all but those offloads."""
        timeline = self.predictor.run(raw)
        has_room = self._offloads & (timeline.latency_s <= USABLE_SLACK * raw.deadline_s)
        return timeline.cost + np.where(has_room, 0.0, timeline.cost.max(axis=0))
