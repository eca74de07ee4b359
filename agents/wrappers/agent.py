"""A saved agent of Stable-Baselines3 as a policy.

The file is pickle, so loading it runs its code. Only a command line or a device's own list of
allowed policies may name it. It has no wrappers, but their names (envs/wrapper_record.py). A file
of version 0.4.0 has only their traces: its observation space, and its last observations.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import msgspec
import numpy as np
from gymnasium import spaces
from stable_baselines3.common.save_util import load_from_zip_file

from drlctl.agents.policy import Asker
from drlctl.agents.wrappers.function import FunctionPolicy
from drlctl.agents.wrappers.replay import stack_rows, take_row
from drlctl.envs.cost.model import CostModel
from drlctl.envs.features.encoder import Features, list_feature_names
from drlctl.envs.features.names import NUMBERED, FeatureNames
from drlctl.envs.features.view import make_view
from drlctl.envs.wrapper_record import WrapperRecord
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.storage.newer_data import describe_newer_file

NOT_HYPERPARAMETERS = frozenset({
    "action_space", "ep_info_buffer", "ep_success_buffer", "exploration_rate", "num_timesteps",
    "observation_space", "seed", "start_time", "tensorboard_log", "verbose",
})  # fmt: skip
"""The public entries of an agent's file in which the training seeds of one policy may differ."""
REPRODUCED = frozenset({"FilterObservation", "FlattenObservation"})
USE_A_FUNCTION = (
    "its file has no wrappers, so give `drlctl.as_policy` a function and the wrapped environment"
    " (examples/own_agent.py)"
)


def load_agent(path: str) -> Callable[[CostModel, CostModel], AgentPolicy]:
    """A factory of policies with the network in an agent's file, of any algorithm.

    Raises InvalidInput.
    """
    try:
        saved: Any = load_from_zip_file(path, device="cpu")
        data, parameters, _ = saved
        # The third argument is the schedule of the learning rate, which does not matter for
        # deciding.
        network = data["policy_class"](
            data["observation_space"], data["action_space"], lambda _: 0.0, **data["policy_kwargs"]
        )
        network.load_state_dict(parameters["policy"])
        network.predict(network.observation_space.sample())  # the first call is slow
    except Exception as exc:
        raise InvalidInput(
            f"cannot load {path} as an agent of Stable-Baselines3: {type(exc).__name__}: {exc}"
        ) from exc

    if not hasattr(network.action_space, "meaning"):
        raise InvalidInput(
            f"{path} does not tell the decisions of its actions: train it in an environment of this"
            " drlctl whose actions decide requests, or call it in a function as"
            " examples/own_agent.py does"
        )
    return partial(AgentPolicy, network, data, _read_features(network.action_space, path))


def _read_features(action_space: Any, path: str) -> FeatureNames:
    """The features of the environment in which an agent was trained. Raises InvalidInput."""
    if hasattr(action_space, "feature_names"):
        return msgspec.convert(action_space.feature_names, FeatureNames)

    _, job, _ = action_space.meaning
    schema = getattr(action_space, "feature_schema", "") + ("" if job is None else "+job")
    if schema not in NUMBERED:
        raise InvalidInput(
            f"{path} was trained on the features of a drlctl before 0.4.0; train it again"
        )
    return NUMBERED[schema]


class AgentPolicy(FunctionPolicy):
    """Takes the network's best action.

    Of the wrappers, it reproduces those in REPRODUCED.
    """

    def __init__(
        self,
        network: Any,
        data: Mapping[str, Any],
        features: FeatureNames,
        decisions: CostModel,
        _action_set: CostModel,
    ) -> None:
        """Make a policy from the agent's network, the entries `data` of its file, and its features.

        Raises InvalidDecision if the agent has an action that is not allowed, and InvalidInput if
        it was trained on other observations.
        """
        super().__init__(
            network.predict, network.action_space.meaning, (), decisions, takes_batches=True
        )
        if missing := features.list_missing(list_feature_names(self._candidates)):
            raise InvalidInput(describe_newer_file("the agent", f"it has the feature {missing[0]}"))

        _, _, choice = network.action_space.meaning
        self._view = view = make_view(self._candidates, choice, features)
        self._network = network
        self._states: dict[Asker, Any] = {}
        """The hidden state and the cell state of a recurrent network, [2, layers, size]."""
        self.training_settings = {
            **self.training_settings,
            **_list_hyperparameters(data),
            "observations": network.observation_space,
        }

        record = getattr(network.action_space, "wrappers", WrapperRecord())
        if missing := sorted(record.names - REPRODUCED):
            raise InvalidInput(
                f"the agent was trained behind {', '.join(missing)}, which may change observations"
                f" or actions; {USE_A_FUNCTION}"
            )

        trained = network.observation_space
        self._is_flattened = trained != view.space
        if not _is_part_or_flat(trained, self._view.space):
            raise InvalidInput(
                f"the agent was trained on observations in {_abbreviate(trained)}, but its view"
                f" gives {_abbreviate(self._view.space)}; {USE_A_FUNCTION}"
            )
        if _seems_normalised(data, getattr(view, "exact_space", trained)):
            raise InvalidInput(
                "the agent was trained behind VecNormalize or another wrapper that changes"
                f" observations; {USE_A_FUNCTION}"
            )

    def start_episodes(self, seeds: Sequence[int], num_devices: int) -> None:
        """Forget the states of a recurrent network."""
        self._states.clear()

    def _act_on_batch(self, seen: Any, features: Features, askers: Sequence[Asker]) -> Any:
        if isinstance(self._network.observation_space, spaces.Dict):
            seen = {name: seen[name] for name in self._network.observation_space}
        elif self._is_flattened:
            rows = (take_row(seen, row) for row in range(len(askers)))
            seen = stack_rows([spaces.flatten(self._view.space, row) for row in rows])

        options = {}
        # MaskablePPO of sb3-contrib takes the action masks.
        if "action_masks" in self._network.predict.__code__.co_varnames:
            masks: list[Any] = [features.mask]
            if features.tau_mask is not None:
                masks.append(features.tau_mask)
            options["action_masks"] = np.hstack(masks)

        actions, states = self._network.predict(
            seen, self._gather_states(askers), deterministic=True, **options
        )
        if states is not None:
            self._states.update(zip(askers, np.moveaxis(np.array(states), 2, 0), strict=True))
        return actions

    def _gather_states(self, askers: Sequence[Asker]) -> tuple[Any, ...] | None:
        """The states of a recurrent network as `predict` takes them; None if there are none yet."""
        if not self._states:
            return None
        initial = np.zeros_like(next(iter(self._states.values())))
        return tuple(np.stack([self._states.get(asker, initial) for asker in askers], axis=2))


def _is_part_or_flat(trained: spaces.Space[Any], whole: spaces.Space[Any]) -> bool:
    """Whether `trained` is the space `whole`, some of its keys, or its flattened form."""
    if isinstance(trained, spaces.Dict) and isinstance(whole, spaces.Dict):
        return all(whole.spaces.get(name) == part for name, part in trained.items())
    return trained in (whole, spaces.flatten_space(whole))


def _seems_normalised(data: Mapping[str, Any], space: spaces.Space[Any]) -> bool:
    """Whether a wrapper that keeps the observation space may have changed the observations.

    It judges by the last observations of the training, which are in the agent's file.
    """
    last = data.get("_last_obs")
    if last is None:  # the agent is untrained
        return False

    # On-policy algorithms keep original observations only behind VecNormalize. It may scale just
    # the rewards, which the bounds of the default features can tell, but not those of every view.
    is_on_policy = "gae_lambda" in data
    is_behind_vec_normalize = is_on_policy and data["_last_original_obs"] is not None
    if is_behind_vec_normalize and not isinstance(space, spaces.Dict):
        return True

    bounds: Any = spaces.flatten_space(space)
    rows = np.array(
        [spaces.flatten(space, take_row(last, index)) for index in range(data["n_envs"])]
    )
    return bool(((rows < bounds.low) | (rows > bounds.high)).any())


def _list_hyperparameters(data: Mapping[str, Any]) -> dict[str, str]:
    """Name -> value as text, without memory addresses."""
    names = [name for name in data if not name.startswith("_") and name not in NOT_HYPERPARAMETERS]
    return {
        name: re.sub(r" at 0x\w+", "", repr(data[name])) for name in (*names, "_total_timesteps")
    }


def _abbreviate(space: spaces.Space[Any]) -> str:
    if isinstance(space, spaces.Dict):
        return f"Dict({', '.join(f'{name}: {part.shape}' for name, part in space.items())})"
    return f"{type(space).__name__}{space.shape}"
