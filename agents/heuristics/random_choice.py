"""Random: a uniformly random allowed candidate."""

from __future__ import annotations

import numpy as np

from drlctl.agents.heuristics.base import Heuristic
from drlctl.envs.cost.action_mask import ActionMask
from drlctl.envs.cost.model import CostModel
from drlctl.envs.observation_batch import FloatArray, RawState


class RandomChoice(Heuristic):
    """Draws values with its own generator, seeded by `reset`."""

    def __init__(self, action_set: CostModel) -> None:
        super().__init__("random", action_set)
        self._rng = np.random.default_rng(0)
        self._action_mask = ActionMask(self.predictor)

    def reset(self, seed: int) -> None:
        """Seed the generator."""
        self._rng = np.random.default_rng(seed & 0xFFFFFFFF)

    def values(self, raw: RawState) -> FloatArray:
        """[D, N] random numbers."""
        return self._rng.random((len(raw), len(self.decisions))).T

    def _mask_values(self, raw: RawState) -> FloatArray:
        """The agent's action mask, without the further pruning of heuristics."""
        timeline = self.predictor.run(raw)
        _, mask = self._action_mask.compute(raw, timeline)
        return np.where(mask, self.values(raw), np.inf)
