"""The features as drlctl 0.3.0 computed them, for the networks that it has trained.

Its action mask had all the rules of thumb of the heuristics, so its networks have never seen the
other candidates. Its loads counted each machine as one core.
"""

from __future__ import annotations

from collections.abc import Collection

import numpy as np

from drlctl.envs.cost.action_mask import ActionMask
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.cost.pruning import Pruning
from drlctl.envs.cost.timeline import BoolArray, Timeline
from drlctl.envs.features.encoder import Encoder
from drlctl.envs.observation_batch import RawState


class _PrunedMask(ActionMask):
    """Allows only the decisions that heuristics consider."""

    def __init__(self, predictor: Predictor) -> None:
        super().__init__(predictor)
        self._pruning = Pruning(predictor)

    def compute(self, raw: RawState, timeline: Timeline) -> tuple[BoolArray, BoolArray]:
        """The same decisions as allowed ones and as the mask."""
        unpruned = self._pruning.find_unpruned(raw, timeline)
        return unpruned, unpruned


class PrunedEncoder(Encoder):
    """An Encoder for the features of `PRUNED_SCHEMA`."""

    def __init__(self, cost_model: CostModel, needed: Collection[str] | None = None) -> None:
        super().__init__(cost_model, needed)
        self._action_mask = _PrunedMask(self._predictor)
        self._load_factors = np.ones_like(self._load_factors)
