"""A saved agent of Stable-Baselines3 as a policy.

The file is pickle, so loading it runs its code.  Only a command line or a device's own list of allowed policies may name it.
The agent's action space records the decisions and the view of observations that it was trained with (envs/offload.py).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
from msgspec.structs import replace
from stable_baselines3.common.save_util import load_from_zip_file

from drlctl.envs.cost.model import CostModel
from drlctl.envs.features.encoder import Encoder
from drlctl.envs.features.view import make_view
from drlctl.envs.observation_batch import RawState
from drlctl.runtime.errors import InvalidDecision, InvalidInput
from drlctl.runtime.messages import Decision, Observation


def load_agent(path: str) -> Callable[[CostModel, CostModel], AgentPolicy]:
    """A factory of policies with the network in an agent's file, of any algorithm.  Raises InvalidInput."""
    try:
        saved: Any = load_from_zip_file(path, device="cpu")
        data, parameters, _ = saved
        # The third argument is the schedule of the learning rate, which does not matter for deciding.
        network = data["policy_class"](data["observation_space"], data["action_space"], lambda _: 0.0, **data["policy_kwargs"])
        network.load_state_dict(parameters["policy"])
        network.predict(network.observation_space.sample())  # the first call is slow
    except Exception as exc:
        raise InvalidInput(f"cannot load {path} as an agent of Stable-Baselines3: {type(exc).__name__}: {exc}") from exc
    if not hasattr(network.action_space, "meaning"):
        raise InvalidInput(
            f"{path} does not tell the decisions of its actions: train it in an environment of this drlctl, or wrap it in a class as"
            " examples/own_agent.py does"
        )
    return partial(AgentPolicy, network)


class AgentPolicy:
    """Encodes an observation as the environment did, and takes the network's best action."""

    def __init__(self, network: Any, decisions: CostModel, _catalogue: CostModel) -> None:
        """Raises InvalidDecision if the agent has an action that is not among the allowed `decisions`."""
        trained, self._job, view = network.action_space.meaning
        if forbidden := [decision for decision in trained if decision not in decisions]:
            raise InvalidDecision(
                f"the agent has actions that are not allowed here, such as {forbidden[0].label()} of {forbidden[0].model!r}; train it with"
                " this model, these techniques and these allowed losses"
            )
        self._candidates = replace(decisions.restrict(trained), job=self._job)
        self._encoder = Encoder(self._candidates)
        self._view = make_view(self._candidates, view)
        self._network = network
        self._memory = None
        """The state of a recurrent network."""

    def reset(self, seed: int) -> None:
        """Start an episode."""
        self._memory = None

    def decide(self, observation: Observation) -> Decision:
        """The decision of the agent's action, with its tau if it has one and that is due."""
        raw = RawState.from_observation(observation)
        features = self._encoder.encode(raw)
        seen = self._view(raw, features)
        if isinstance(seen, dict):
            seen = {name: seen[name] for name in self._network.observation_space}
        decides_tau = bool(self._network.action_space.shape)  # an action is then a pair: decision, index of tau
        options = {}
        if "action_masks" in self._network.predict.__code__.co_varnames:  # as in MaskablePPO of sb3-contrib
            masks: Any = [features.mask, features.tau_mask] if decides_tau else [features.mask]
            options["action_masks"] = np.hstack(masks)
        actions, self._memory = self._network.predict(seen, self._memory, deterministic=True, **options)
        decision = self._candidates.decisions[int(actions.flat[0])]
        if decides_tau and observation.job is not None and observation.job.tau_due:
            return replace(decision, tau=self._job.taus[actions.flat[1]])
        return decision
