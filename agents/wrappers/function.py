"""A function from observation to action as a policy.

An action space of drlctl records the decisions of its actions and the view of observations, as its
`meaning` (envs/offload.py).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from typing import Any

from msgspec.structs import replace

from drlctl.agents.wrappers.replay import Transform, copy_wrappers, take_row
from drlctl.envs.cost.action_set import build_action_set
from drlctl.envs.cost.model import CostModel
from drlctl.envs.features.encoder import Encoder, Features
from drlctl.envs.features.view import make_view
from drlctl.envs.observation_batch import RawState
from drlctl.envs.offload import check_action, make_action_space
from drlctl.runtime.errors import InvalidDecision, InvalidInput
from drlctl.runtime.messages import Decision, Observation


class FunctionPolicy:
    """Encodes an observation as an environment does, and takes the function's action."""

    def __init__(
        self,
        act: Callable[[Any], Any],
        meaning: Any,
        transforms: Sequence[Transform],
        decisions: CostModel,
    ) -> None:
        """Make the policy.

        Args:
            act: Maps an observation to an action.
            meaning: The `meaning` of the action space of the training: the decisions of its
                actions, its training job and its view.
            transforms: Copies of the observation wrappers, the innermost first.
            decisions: The decisions that are allowed here.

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

        self._candidates = replace(decisions.restrict(trained), job=self._job)
        self._encoder = Encoder(self._candidates)
        self._view = make_view(self._candidates, view)
        self._action_space = make_action_space(self._candidates, view)
        self._act = act
        self._transforms = deepcopy(list(transforms))
        self._is_first = True
        self.training_settings: Mapping[str, object] = {
            "actions": trained,
            "view": getattr(view, "__name__", view),
            "wrappers": [type(transform) for transform in transforms],
        }
        """What all training seeds of one policy have in common."""

    def reset(self, seed: int) -> None:
        """Start an episode, also for a function that has the method `reset(seed)`."""
        self._is_first = True
        if hasattr(self._act, "reset"):
            self._act.reset(seed)

    def decide(self, observation: Observation) -> Decision:
        """The decision of the action, with its tau if it has one and that is due.

        Raises InvalidDecision for an invalid action.
        """
        raw = RawState.from_observation(observation)
        features = self._encoder.encode(raw)
        seen = take_row(self._view(raw, features), 0)
        for transform in self._transforms:
            seen = transform(seen, is_first=self._is_first)
        self._is_first = False

        action = check_action(self._action_space, self._choose(seen, features))
        index, *tau_row = action.ravel().tolist()
        decision: Decision = self._candidates.decisions[index]
        if tau_row and observation.job is not None and observation.job.tau_due:
            return replace(decision, tau=self._job.taus[tau_row[0]])
        return decision

    def _choose(self, seen: Any, features: Features) -> Any:
        return self._act(seen)


def as_policy(
    act: Callable[[Any], Any], env: Any
) -> Callable[[CostModel, CostModel], FunctionPolicy]:
    """Make a custom policy from a function and the environment of its training.

    Args:
        act: Maps one observation of `env`, without a batch axis, to one action. Its method
            `reset(seed)`, if any, begins each episode.
        env: An environment of drlctl, single or vectorised. The policy keeps its actions and its
            `view` in every scenario. It also keeps `VecNormalize`, `VecFrameStack` and the
            observation wrappers of single environments, with their present statistics.

    Returns:
        A factory of the policy, for `evaluate`, `simulate` and `--policy`.

    Raises:
        InvalidInput: `env` has any other wrapper that may change observations or actions, or its
            actions do not decide requests.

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
    return lambda decisions, _action_set: FunctionPolicy(act, space.meaning, transforms, decisions)


def make_default_policy(
    act: Callable[[Any], Any], decisions: CostModel, _action_set: CostModel
) -> FunctionPolicy:
    """A function with the observations and actions of the scenario's default environment.

    `_action_set` may be that of a bundle.
    """
    meaning = (build_action_set(decisions).decisions, decisions.job, None)
    return FunctionPolicy(act, meaning, (), decisions)
