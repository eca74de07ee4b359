"""Checkpoints of a training, which name their features so that later versions can resume them.

A checkpoint is an agent in stable-baselines3's format. Features that it does not know get the
weight 0, so the agent decides as before, and may learn to use them.
"""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any

import msgspec
import torch
from stable_baselines3.common.base_class import BaseAlgorithm
from stable_baselines3.common.save_util import load_from_zip_file, save_to_zip_file
from torch import Tensor

from drlctl.agents.learned.network import NO_LOG_PRICE
from drlctl.envs.features.names import NUMBERED, Columns, FeatureNames
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.storage.newer_data import describe_newer_file

_FEATURES_KEY = "feature_names"


def save_agent(agent: BaseAlgorithm, features: FeatureNames, path: Path) -> None:
    """Save the agent and its optimiser, with the features of its environment."""
    vars(agent)[_FEATURES_KEY] = msgspec.to_builtins(features)
    agent.save(path)


def load_agent[Agent: BaseAlgorithm](
    agent: Agent, features: FeatureNames, path: Path, *, decides_tau: bool
) -> Agent:
    """A saved agent, with the code of `agent`, and its environment that has these features.

    Raises InvalidInput if the file is damaged, or has features of a newer version.
    """
    code = {  # a pickle names code by its module, which another version of drlctl may not have
        "policy_class": agent.policy_class,
        "policy_kwargs": agent.policy_kwargs,
        "observation_space": agent.observation_space,
        "action_space": agent.action_space,
        "learning_rate": agent.learning_rate,
        "lr_schedule": agent.lr_schedule,
    }
    try:
        saved: Any = load_from_zip_file(path, device="cpu", custom_objects=code)
        data, parameters, variables = saved
        trained = _read_features(data, parameters["policy"])
        if missing := trained.list_missing(features):
            raise InvalidInput(describe_newer_file(path, f"it has the feature {missing[0]}"))

        columns = trained.locate(features, of_taus=decides_tau)
        _widen_parameters(parameters, agent, columns)
        widened = io.BytesIO()
        save_to_zip_file(widened, data, parameters, variables)
        return type(agent).load(widened, env=agent.get_env(), device="cpu", custom_objects=code)
    except InvalidInput:
        raise
    except Exception as exc:  # unpickling can raise anything
        raise InvalidInput(
            f"cannot resume from {path}: {exc}; train again without --resume"
        ) from exc


def _read_features(data: dict[str, Any], weights: dict[str, Tensor]) -> FeatureNames:
    """The features of a checkpoint. One of 0.4.0 or earlier tells them only by their number."""
    if _FEATURES_KEY in data:
        return msgspec.convert(data[_FEATURES_KEY], FeatureNames)

    means = next(tensor for name, tensor in weights.items() if name.endswith("of_state.mean"))
    by_size = {len(names.state): names for names in NUMBERED.values()}
    if len(means) not in by_size:
        raise ValueError(f"no release of drlctl had its {len(means)} features of the state")
    return by_size[len(means)]


def _widen_parameters(parameters: dict[str, Any], agent: BaseAlgorithm, columns: Columns) -> None:
    """Give the saved weights and the optimiser's moments the shapes that they have in `agent`."""
    present = agent.policy.state_dict()
    axes = _list_feature_axes(columns)

    def widen(name: str, tensor: Tensor, *, is_moment: bool = False) -> Tensor:
        for suffix, (axis, indices, neutral) in axes.items():
            if name.endswith(suffix):
                filled = torch.full_like(present[name], 0.0 if is_moment else neutral)
                return filled.index_copy(axis, torch.tensor(indices), tensor)
        return tensor

    weights = parameters["policy"]
    weights.update({name: widen(name, tensor) for name, tensor in weights.items()})

    names = {parameter: name for name, parameter in agent.policy.named_parameters()}
    optimised = agent.policy.optimizer.param_groups[0]["params"]
    for index, moments in parameters["policy.optimizer"]["state"].items():
        for kind in ("exp_avg", "exp_avg_sq"):
            moments[kind] = widen(names[optimised[index]], moments[kind], is_moment=True)


def _list_feature_axes(columns: Columns) -> dict[str, tuple[int, list[int], float]]:
    """End of a tensor's name -> its axis of features, the known ones, and the value of others."""
    state, candidates, state_size, candidate_size = columns
    # The value network gets the state, the cheapest candidate, and the candidates' mean.
    of_best = [state_size + column for column in candidates]
    of_mean = [candidate_size + column for column in of_best]
    return {
        "of_state.mean": (0, state, 0.0),
        "of_state.gain": (0, state, 1.0),
        "of_candidate.mean": (0, candidates, 0.0),
        "of_candidate.gain": (0, candidates, 1.0),
        "scorer.from_state.weight": (1, state, 0.0),
        "scorer.from_candidate.weight": (1, candidates, 0.0),
        "scorer.output.weight": (0, candidates, 0.0),
        "scorer.output.bias": (0, candidates, NO_LOG_PRICE),
        "value.layers.0.weight": (1, state + of_best + of_mean, 0.0),
    }
