"""The regret of an action set, relative to all valid decisions."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from drlctl.envs.cost.action_set import TINY_COST, sample_costs
from drlctl.envs.cost.model import CostModel


def regret(
    cost_model: CostModel, chosen: Sequence[int], samples: int, seed: int
) -> tuple[float, float]:
    """Mean and largest relative regret of the decisions `chosen` against all decisions, over
    `samples` states drawn from `seed`.

    The relative regret is (best cost of `chosen` - best cost of all) / best cost of all.
    """
    total = 0.0
    worst = 0.0
    members = np.array(chosen)
    for costs in sample_costs(cost_model, samples, seed):
        best = np.maximum(costs.min(axis=0), TINY_COST)
        losses = costs[members].min(axis=0) / best - 1
        total = total + float(losses.sum(dtype=np.float64))
        worst = max(worst, float(losses.max()))
    return total / samples, worst
