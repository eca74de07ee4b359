"""The Gymnasium environment for offloading decisions, on live nodes or in a simulator."""

from __future__ import annotations

from typing import Any

import gymnasium
import numpy as np
import numpy.typing as npt
from gymnasium import spaces
from msgspec.structs import replace

from drlctl.envs.action_space import check_action, make_action_space
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.owner_rules import OwnerRules
from drlctl.envs.device_histories import DeviceHistories, guard_first_device
from drlctl.envs.features.encoder import Encoder, Features
from drlctl.envs.features.view import ViewChoice, make_view
from drlctl.envs.fixed_settings import (
    SetOnce,
    refuse_attribute,
    refuse_options,
    refuse_settings_of_wrappers,
)
from drlctl.envs.objective import Objective, OwnPrice
from drlctl.envs.observation_batch import RawState
from drlctl.envs.render import RENDER_MODES, Renderer
from drlctl.envs.rewards import Rewards
from drlctl.envs.scenario import Scenario
from drlctl.envs.system import System, SystemStep
from drlctl.runtime.errors import PeerError, SystemFailure
from drlctl.runtime.messages import Decision, Observation, Outcome

FeatureDict = dict[str, npt.NDArray[Any]]

Action = np.int64 | npt.NDArray[np.int64]
"""The index of a decision.

If a training job runs beside the requests, it is int64 [2], and also has the index of a tau.
"""


class OffloadEnv(gymnasium.Env[FeatureDict, Action]):
    """Offloading of inference requests from a device to an edge server and a cloud server.

    docs/train/mdp.md defines its observations, actions, rewards and episodes. Action `k` is
    `env.unwrapped.cost_model.decisions[k]`.

    ## Information

    Infos have only numbers and strings, under string keys.

    - `request_id`: the request that this step has decided; after `reset`, the first one.
    - `device`: the index of the simulated device whose observation is returned; 0 on live nodes.
    - `is_replaced`: whether the action broke a rule of the owner, so that the nearest allowed one
      was carried out.
    - `num_ended`, `num_answered`: the requests that ended in this step, and those of them that were
      on time.
    - `costs`: the sums of their `miss`, `error`, `uplink_bytes` and `energy_joules`, for
      constrained learning.
    - `loss_drop`, `job_reward`: the decrease of the training job's loss in this step, and the part
      of the reward for it.
    - `reward_terms`: the reward by term, among them `shaping` and `slow_agent`.
    - `is_success`: SLO attainment, the share of the episode's finished requests that were on time.
    - `waited_s`: the time for which the live workload waited for this decision. It is 0 if the
      decision came on time, and in the simulator.
    - `error`: the reason for a truncation.

    `env.unwrapped` has the objects of the last step:

    - `decision`: the `Decision` that was carried out.
    - `outcomes`: an `Outcome` for each request that ended.
    - `charges`: what each request was charged, by its id.
    - `observed`: the next request's `Observation`, in physical units; None after the last one.

    ## Several devices

    In the simulator, a step decides the next request of any device (`topology.num_devices`), and
    the requests of all of them count. Request `k` of device `d` has the id
    `d * workload.num_requests + k`. `FrameStackObservation` and `VecFrameStack` keep a stack for
    each device.

    ## Training job

    With `[job]` in the scenario, the second number of an action is an index into
    `cost_model.job.taus`. Observations then also have `taus` with shape `(T, G)` and `tau_mask`
    with shape `(T,)`.
    """

    # Gymnasium declares it as an instance attribute, so it cannot be a ClassVar.
    metadata: dict[str, Any] = {"render_modes": list(RENDER_MODES), "render_fps": 10}  # noqa: RUF012
    cost_model = SetOnce[CostModel]()
    objective = SetOnce[Objective]()

    def __init__(
        self,
        system: System,
        cost_model: CostModel,
        *,
        all_decisions: CostModel | None = None,
        fleet: Scenario | None = None,
        shaping: bool = True,
        expected_error: bool = True,
        own_price: OwnPrice | None = None,
        view: ViewChoice = None,
        render_mode: str | None = None,
    ) -> None:
        """Make an environment on a system. Closing the environment closes the system.

        Args:
            system: The live nodes or the simulator.
            cost_model: The actions, and the objective.
            all_decisions: The cost model of all allowed decisions. It has the expected error of a
                failover whose decision is not an action.
            fleet: The scenario, if the system has the requests of all its devices.
            shaping: Whether a request is charged when it is decided, rather than when it ends.
            expected_error: Whether a wrong prediction counts by its probability, rather than by
                comparison with its label.
            own_price: A custom price that replaces the objective's.
            view: The features that the agent sees, by default all.
            render_mode: `human` shows a window with the nodes, the links and the last decision.
                `rgb_array` lets `render` return that image.

        Raises:
            MissingExtra: Rendering needs matplotlib, which is not installed.
        """
        self.cost_model = cost_model
        self.objective = cost_model.objective
        self._system = system
        self._fleet = fleet
        self.render_mode = render_mode
        self._renderer = Renderer(render_mode) if render_mode is not None else None
        self._rules = OwnerRules(cost_model)
        self._shaping = shaping
        self._rewards = Rewards(
            cost_model, own_price, expected_error=expected_error, all_decisions=all_decisions
        )
        self._encoder = Encoder(cost_model)
        self._view = make_view(cost_model, view)
        self.observation_space = self._view.space
        self.action_space: spaces.Space[Any] = make_action_space(cost_model, view)

        self.observed: Observation | None = None
        self.decision: Decision | None = None
        self.outcomes: tuple[Outcome, ...] = ()
        self.charges: dict[int, float] = {}
        self._features: Features | None = None
        self._early: SystemStep | None = None
        """What happened before the first decision.

        `reset` has no reward, so it counts in the first step.
        """
        self._num_ended = self._num_answered = 0

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[FeatureDict, dict[str, Any]]:
        """Start an episode. Without a `seed`, the environment's random generator draws one.

        Raises SystemFailure if the system does not start, or if the episode ends before any request
        needs a decision. Raises InvalidInput for any `options`, for a setting that was given to a
        wrapper, and for a wrapper that would mix the histories of devices.
        """
        refuse_options(options)
        refuse_settings_of_wrappers()
        super().reset(seed=seed)
        self.observed = None
        if seed is None:
            seed = int(self.np_random.integers(2**31))

        step = self._system.reset(seed)
        if step.observation is None:
            raise SystemFailure(
                "the episode ended before any request needed a decision, because the device"
                " answered or refused all of them, or because this host was too busy to decide"
                " within topology.decision_budget_s; try again on an idle host"
            )

        self._num_ended = self._num_answered = 0
        self._rewards.prepaid.clear()
        self._early = step
        self.observed = step.observation
        self.decision = None
        self.outcomes = ()
        self.charges = {}

        features = self._encode(step.observation)
        num_devices = self._fleet.topology.num_devices if self._fleet is not None else 1
        self._histories = DeviceHistories(self, num_devices, np.array([self._device]))
        self._show()
        device = guard_first_device(self._device, num_devices)
        return features, {"request_id": step.observation.request_id, "device": device}

    def step(self, action: Action) -> tuple[FeatureDict, float, bool, bool, dict[str, Any]]:
        """Decide the observed request and wait for the next one.

        Raises InvalidDecision for an action outside the space, and SystemFailure if no request
        awaits a decision.
        """
        if self.observed is None or self._features is None:
            raise SystemFailure("no request awaits a decision; call reset first")
        request_id = self.observed.request_id

        # An action that breaks one of the owner's rules is replaced by the nearest allowed one.
        chosen, *tau_row = np.atleast_1d(check_action(self.action_space, action)).tolist()
        allowed = self._rules.enforce(self._raw, np.array([chosen]), self._features.mask).item()
        self.decision = self._make_decision([allowed, *tau_row], self.observed)
        info: dict[str, Any] = {"request_id": request_id, "is_replaced": allowed != chosen}

        # With reward shaping, the request pays its predicted cost in advance.
        prepaid = {}
        if self._shaping:
            prepaid[request_id] = self._rewards.predict_costs(self._raw, np.array([allowed])).item()

        try:
            step = self._system.execute(self.decision)
        except (SystemFailure, PeerError) as exc:
            # Truncate, so that training goes on with the next episode.
            step = SystemStep(observation=None, outcomes=())
            info["error"] = str(exc)

        step = self._add_early_results(step)
        self.observed = step.observation
        self.outcomes = step.outcomes
        self.charges, reward_info = self._rewards.charge(prepaid, step)
        info |= reward_info | self._count(step.outcomes) | {"waited_s": float(step.waited_s)}
        self._show()

        if step.observation is None:
            observation = self._copy_observation()  # the episode is over, so repeat the last one
        else:
            observation = self._encode(step.observation)
            self._histories.switch(np.array([self._device]))
        info["device"] = self._device

        reward = sum(info["reward_terms"].values())
        truncated = "error" in info
        terminated = step.observation is None and not truncated
        return observation, reward, terminated, truncated, info

    def _add_early_results(self, step: SystemStep) -> SystemStep:
        """Add what happened before the episode's first decision to its first step."""
        early = self._early
        if early is None:
            return step

        self._early = None
        return replace(
            step,
            outcomes=early.outcomes + step.outcomes,
            num_late=early.num_late + step.num_late,
            loss_drop=early.loss_drop + step.loss_drop,
        )

    def _count(self, outcomes: tuple[Outcome, ...]) -> dict[str, Any]:
        """Add a step's outcomes to the episode's, and return the counts for its info."""
        num_answered = sum(outcome.status == "ok" for outcome in outcomes)
        self._num_ended += len(outcomes)
        self._num_answered += num_answered
        attainment = self._num_answered / self._num_ended if self._num_ended else 1.0
        return {"num_ended": len(outcomes), "num_answered": num_answered, "is_success": attainment}

    def action_masks(self) -> npt.NDArray[np.bool_]:
        """Return the action mask as sb3-contrib's MaskablePPO expects it.

        It is bool [K], or [K + T] with a training job.
        """
        if self._features is None:
            raise SystemFailure("there is no observation yet; call reset first")
        mask: npt.NDArray[np.bool_] = self._features.mask[0]
        if self._features.tau_mask is None:
            return mask
        return np.concatenate((mask, self._features.tau_mask[0]))

    def set_wrapper_attr(self, name: str, value: Any, *, force: bool = True) -> bool:
        """Raise InvalidInput. `set_attr` gets here with the names that no wrapper has."""
        refuse_attribute(name)

    def render(self) -> Any:
        """With `rgb_array`, return the image [height, width, 3].

        With `human`, return None; the window updates at every step.
        """
        if self._renderer is None or self._features is None:
            return None
        end = self.cost_model.exit_ends[self.decision.exit] if self.decision is not None else 0
        return self._renderer.draw(self.observed, self.decision, end, self.outcomes)

    def _show(self) -> None:
        if self.render_mode == "human":
            self.render()

    def close(self) -> None:
        """Close the system. Further calls do nothing."""
        self._system.close()
        if self._renderer is not None:
            self._renderer.close()

    def _encode(self, observation: Observation) -> FeatureDict:
        """Compute and keep the next request's features, and return the agent's view of them."""
        self._device = 0
        if self._fleet is not None:
            self._device = observation.request_id // self._fleet.workload.num_requests

        raw = self._raw = RawState.from_observation(observation)
        self._features = self._encoder.encode(raw)
        self._seen = self._view(raw, self._features)
        return self._copy_observation()

    def _copy_observation(self) -> FeatureDict:
        """Return the agent's view of the last features, as a copy because callers store it."""
        if not isinstance(self._seen, dict):
            one: Any = self._seen[0].copy()  # the user's view makes an array
            return one
        return {name: array[0].copy() for name, array in self._seen.items()}

    def _make_decision(self, indices: list[int], observation: Observation) -> Decision:
        """Look up an action's decision, and add the chosen tau if one is due."""
        job = self.cost_model.job
        decision = self.cost_model.decisions[indices[0]]
        if job is None or observation.job is None or not observation.job.tau_due:
            return decision
        return replace(decision, tau=job.taus[indices[1]])
