"""Greedy: the candidate with the least predicted cost for this request.

The prediction includes queues, but not the effect on later requests, which `queue_price.py` adds.
"""

from __future__ import annotations

from drlctl.agents.heuristics.base import Heuristic
from drlctl.envs.cost.model import CostModel
from drlctl.envs.observation_batch import FloatArray, RawState


class Greedy(Heuristic):
    """Minimises the expected cost of the current request."""

    def __init__(self, action_set: CostModel, name: str = "greedy") -> None:
        super().__init__(name, action_set)

    def values(self, raw: RawState) -> FloatArray:
        """[D, N] predicted costs."""
        return self.predictor.run(raw).cost
