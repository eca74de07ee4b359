"""A function from observation to action as a policy.

An action space of drlctl records the decisions of its actions and the view of observations, as its
`meaning` (envs/action_space.py).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from functools import partial
from typing import Any

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from drlctl.agents.policy import Asker
from drlctl.agents.wrappers.replay import (
    History,
    Transform,
    add_rows,
    copy_wrappers,
    take_row,
)
from drlctl.envs.action_space import check_action, make_action_space
from drlctl.envs.cost.action_set import build_action_set
from drlctl.envs.cost.model import CostModel
from drlctl.envs.features.encoder import Encoder, Features
from drlctl.envs.features.view import make_view
from drlctl.envs.observation_batch import RawState
from drlctl.envs.workload import derive_device_seed
from drlctl.runtime.errors import InvalidDecision, InvalidInput
from drlctl.runtime.messages import Decision, Observation


class FunctionPolicy:
    """Encodes an observation as an environment does, and takes the function's action.

    It is an `Agent`.
    """

    def __init__(
        self,
        act: Callable[[Any], Any],
        meaning: Any,
        transforms: Sequence[Transform],
        decisions: CostModel,
        *,
        takes_batches: bool = False,
    ) -> None:
        """Make the policy.

        Args:
            act: Maps an observation to an action.
            meaning: The `meaning` of the action space of the training: the decisions of its
                actions, its training job and its view.
            transforms: Copies of the observation wrappers, the innermost first.
            decisions: The decisions that are allowed here.
            takes_batches: Whether `act` maps a batch of observations to their actions.

        Raises:
            InvalidDecision: An action is not among `decisions`.
        """
        trained, self._job, view = meaning
        if forbidden := [decision for decision in trained if decision not in decisions]:
            raise InvalidDecision(
                f"the agent has actions that are not allowed here, such as {forbidden[0].label()}"
                f" of {forbidden[0].model!r}; train it with this model, these techniques and these"
                " allowed losses"
            )

        self.decisions: tuple[Decision, ...] = tuple(trained)
        self.decides_tau = self._job is not None
        self.takes_batches = takes_batches
        self._candidates = replace(decisions.restrict(trained), job=self._job)
        self._encoder = Encoder(self._candidates)
        self._view = make_view(self._candidates, view)
        self._action_space = make_action_space(self._candidates, view)
        self._act = act
        self._acts = [act]
        """The function of each device."""
        self._transforms = transforms
        self._histories: defaultdict[Asker, History] = defaultdict(partial(History, transforms))
        self.training_settings: Mapping[str, object] = {
            "actions": trained,
            "view": getattr(view, "__name__", view),
            "wrappers": [type(transform) for transform in transforms],
        }
        """What all training seeds of one policy have in common."""

    def reset(self, seed: int) -> None:
        """Start an episode on one device."""
        self.start_episodes([seed], 1)

    def start_episodes(self, seeds: Sequence[int], num_devices: int) -> None:
        """Forget all histories, and call the function's method `reset(seed)` if it has one."""
        self._histories.clear()
        if self.takes_batches:
            return

        (seed,) = seeds
        self._acts = [self._act]
        if num_devices > 1:
            self._acts = [deepcopy(self._act) for _ in range(num_devices)]
        for device, act in enumerate(self._acts):
            if hasattr(act, "reset"):
                act.reset(derive_device_seed(seed, device))

    def decide(self, observation: Observation) -> Decision:
        """The decision of the action, with its tau if it has one and that is due.

        Raises InvalidDecision for an invalid action.
        """
        indices, taus = self.choose_for(RawState.from_observation(observation), [Asker(0, 0)])
        decision = self.decisions[indices.item()]
        if taus is not None and observation.job is not None and observation.job.tau_due:
            return replace(decision, tau=taus.item())
        return decision

    def choose_for(
        self, raw: RawState, askers: Sequence[Asker]
    ) -> tuple[NDArray[np.int64], NDArray[np.int64] | None]:
        """The indices [N] of the decisions, and the taus [N] if the actions have them.

        Raises InvalidDecision for an invalid action.
        """
        features = self._encoder.encode(raw)
        seen = self._view(raw, features)
        if self.takes_batches:
            actions = self._check_batch(self._act_on_batch(seen, features, askers), len(askers))
        else:
            (asker,) = askers
            action = self._acts[asker.device](self._histories[asker].add(take_row(seen, 0)))
            actions = check_action(self._action_space, action)

        indices, *tau_rows = actions.reshape(len(askers), -1).T
        return indices, np.array(self._job.taus)[tau_rows[0]] if tau_rows else None

    def _act_on_batch(self, seen: Any, features: Features, askers: Sequence[Asker]) -> Any:
        if self._transforms:
            return self._act(add_rows([self._histories[asker] for asker in askers], seen))
        return self._act(seen)

    def _check_batch(self, actions: Any, num: int) -> NDArray[np.int64]:
        """Convert to an array. Raises InvalidDecision unless it has `num` valid actions."""
        batch = np.asarray(actions)
        shape = (num, *(self._action_space.shape or ()))
        if batch.shape != shape:
            raise InvalidDecision(
                f"expected an action for each observation of the batch, in the shape {shape}, got"
                f" {batch.shape}; make the function work along the first axis, or leave out"
                " `batched`"
            )
        for extreme in (batch.min(axis=0), batch.max(axis=0)):
            check_action(self._action_space, extreme)
        return batch


def as_policy(
    act: Callable[[Any], Any], env: Any, *, batched: bool = False
) -> Callable[[CostModel, CostModel], FunctionPolicy]:
    """Make a custom policy from a function and the environment of its training.

    Args:
        act: Maps one observation of `env`, without a batch axis, to one action. If it needs a
            memory, make it a callable object: each device gets a deep copy of it, and its method
            `reset(seed)`, if any, begins each episode.
        env: An environment of drlctl, single or vectorised. The policy keeps its actions and its
            `view` in every scenario. It also keeps `VecNormalize`, `VecFrameStack` and the
            observation wrappers of single environments, with their present statistics. Each
            device has its own frame stack.
        batched: Whether `act` maps a batch of observations, as a vector environment returns them,
            to an action for each. A simulated evaluation then runs all episodes at once, which is
            much faster. The rows may belong to any devices and episodes, so `act` must have no
            memory of its own.

    Returns:
        A factory of the policy, for `evaluate`, `simulate` and `--policy`.

    Raises:
        InvalidInput: `env` has any other wrapper that may change observations or actions, or its
            actions do not decide requests. Or `act` is `batched` and has the method `reset`.

    Example:
        >>> import drlctl
        >>> import gymnasium
        >>> scenario = drlctl.load_scenario("calm", settings=["workload.num_requests=5"])
        >>> env = gymnasium.make("drlctl/OffloadSim-v2", scenario=scenario)
        >>> first_allowed = drlctl.as_policy(lambda observation: observation["mask"].argmax(), env)
        >>> len(drlctl.simulate(scenario, first_allowed))
        5
        >>> env.close()
    """
    if batched and hasattr(act, "reset"):
        raise InvalidInput(
            "a batch mixes devices and episodes, so its function must have no memory, but this one"
            " has `reset`; leave out `batched`, or keep the memory in VecFrameStack"
        )

    inner, transforms = copy_wrappers(env)
    space = (
        inner.single_action_space if hasattr(inner, "single_action_space") else inner.action_space
    )
    if not hasattr(space, "meaning"):
        raise InvalidInput(
            "expected an environment of Gymnasium or Stable-Baselines3 whose actions decide"
            f" requests, got {type(inner).__name__}; score an agent that chooses only tau with"
            " drlctl.score_task"
        )
    return lambda decisions, _action_set: FunctionPolicy(
        act, space.meaning, transforms, decisions, takes_batches=batched
    )


def make_default_policy(
    act: Callable[[Any], Any], decisions: CostModel, _action_set: CostModel
) -> FunctionPolicy:
    """A function with the observations and actions of the scenario's default environment.

    `_action_set` may be that of a bundle.
    """
    meaning = (build_action_set(decisions).decisions, decisions.job, None)
    return FunctionPolicy(act, meaning, (), decisions)
