"""Wrappers whose action is only the index of a training job's tau.

Every request gets the environment's only decision.
"""

from __future__ import annotations

from typing import Any, cast

import gymnasium
import numpy as np
from gymnasium import spaces
from gymnasium.vector import VectorActionWrapper, VectorEnv
from gymnasium.vector.utils import batch_space

from drlctl.envs.action_space import check_action
from drlctl.envs.vector_env import OffloadVectorEnv


class OnlyTau(gymnasium.ActionWrapper[Any, Any, Any], gymnasium.utils.RecordConstructorArgs):
    """Wraps a single environment."""

    def __init__(self, env: gymnasium.Env[Any, Any]) -> None:
        gymnasium.utils.RecordConstructorArgs.__init__(self)
        super().__init__(env)
        self.action_space = _make_tau_space(env.action_space)

    def action(self, action: Any) -> Any:
        """The pair for the wrapped environment.

        Raises InvalidDecision for an action outside the space.
        """
        return np.array([0, check_action(self.action_space, action)])

    def action_masks(self) -> Any:
        """The mask of valid taus, bool [T]."""
        return self.env.get_wrapper_attr("action_masks")()[1:]


class OnlyTauVector(VectorActionWrapper):
    """Wraps a vector environment."""

    def __init__(self, env: VectorEnv[Any, Any, Any]) -> None:
        super().__init__(env)
        self.single_action_space = _make_tau_space(env.single_action_space)
        self.action_space = batch_space(self.single_action_space, self.num_envs)

    def actions(self, actions: Any) -> Any:
        """The pairs [N, 2] for the wrapped environment.

        Raises InvalidDecision for actions outside the space.
        """
        taus = check_action(self.action_space, actions)
        return np.stack([np.zeros_like(taus), taus], axis=1)

    def action_masks(self) -> Any:
        """The masks of valid taus, bool [N, T]."""
        return cast(OffloadVectorEnv, self.unwrapped).action_masks()[:, 1:]


def _make_tau_space(pairs: spaces.Space[Any]) -> spaces.Discrete[np.int64]:
    assert isinstance(pairs, spaces.MultiDiscrete), (
        "without a training job there is no tau to decide"
    )
    return spaces.Discrete(int(pairs.nvec[1]))
