"""The loading time of each candidate's variant, a feature for nodes that load models on demand.

Each node reports the variants that it has in memory (`NodeView.loaded`).  For other variants this feature has the time to load them,
which the predicted latency does not include.  Observations without such reports, as from the compiled simulator, count as if all
variants were loaded.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from drlctl.envs.features.field import BOUND, Field
from drlctl.envs.observation_batch import Loaded
from drlctl.runtime.messages import TIERS

if TYPE_CHECKING:
    from drlctl.envs.cost.model import CostModel

LOADING_FIELDS = (Field("cold", "loading, on the tiers that compute, of a variant that is not in memory there", "T", 0, BOUND),)

_MAX_CACHED = 4096
"""Largest number of combinations of loaded variants whose features are cached.  Beyond it, the cache is emptied."""


class LoadingEncoder:
    """Computes the feature for one cost model's decisions."""

    def __init__(self, cost_model: CostModel) -> None:
        self._load = np.array(cost_model.load_s) / cost_model.deadline_s
        self._names = np.array([f"{decision.model}/{decision.variant}" for decision in cost_model.decisions])
        self._cached: dict[Loaded, npt.NDArray[np.float32]] = {}

    def encode(self, loaded: Sequence[Loaded] | None, num: int) -> npt.NDArray[np.float32]:
        """float32 [N, K, 1] for N observations; 0 without reports."""
        if loaded is None:
            return np.zeros((num, len(self._names), 1), np.float32)
        return np.stack([self._loading_time(one) for one in loaded])[:, :, None]

    def _loading_time(self, loaded: Loaded) -> npt.NDArray[np.float32]:
        cached = self._cached.get(loaded)
        if cached is None:
            if len(self._cached) >= _MAX_CACHED:
                self._cached.clear()
            absent: npt.NDArray[Any] = np.stack([~np.isin(self._names, loaded[tier]) for tier in range(len(TIERS))], axis=1)
            cached = self._cached[loaded] = np.minimum((self._load * absent).sum(axis=1), BOUND).astype(np.float32)
        return cached
