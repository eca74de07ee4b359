"""The Gymnasium vector environment: N simulated environments in one process."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt
from gymnasium.vector import AutoresetMode, VectorEnv, VectorWrapper
from gymnasium.vector.utils import batch_space

from drlctl.envs.action_space import check_action, make_action_space
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.owner_rules import OwnerRules
from drlctl.envs.device_histories import DeviceHistories
from drlctl.envs.features.encoder import Encoder, Features
from drlctl.envs.features.view import ViewChoice, make_view
from drlctl.envs.fixed_settings import SetOnce, refuse_options
from drlctl.envs.objective import CONSTRAINED, OwnPrice
from drlctl.envs.observation_batch import RawState
from drlctl.envs.offload import FeatureDict
from drlctl.envs.rewards import Prepayments, Rewards
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.choose import choose_simulator
from drlctl.envs.simulation.compiled.quantities import EndedBatch
from drlctl.envs.simulation.compiled.simulator import POOL_SIZE
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import Decision
from drlctl.runtime.profiling.profile import Profile

VectorStep = tuple[
    FeatureDict, npt.NDArray[Any], npt.NDArray[np.bool_], npt.NDArray[np.bool_], dict[str, Any]
]
"""Features, rewards [N], terminated [N], truncated [N], infos."""
if TYPE_CHECKING:
    OffloadWrapper = VectorWrapper[
        FeatureDict, npt.NDArray[np.int64], FeatureDict, npt.NDArray[np.int64], npt.NDArray[Any]
    ]
else:  # Gymnasium 1.2 takes no types here
    OffloadWrapper = VectorWrapper


class OffloadVectorEnv(VectorEnv[FeatureDict, npt.NDArray[np.int64], npt.NDArray[Any]]):
    """N simulated copies of `OffloadEnv` that step together, for fast training.

    Each has the same spaces and the same MDP.

    All episodes end together, after a step for each request. By default the next step ignores its
    actions, and starts new episodes. With `autoreset_mode="SameStep"`, the last step does that, and
    `infos["final_obs"]` has the batch of the last observations.

    Every request takes one step here. That includes those that the device serves or rejects without
    a decision, which `OffloadEnv` leaves out. The action has no effect on them.

    The values of `infos` are arrays `(N,)`:

    - `device`: the index of the device whose observation is returned. Keep any memory of your own
      separately for each device.
    - `is_replaced`: whether the action broke a rule of the owner, so that the nearest allowed one
      was carried out.
    - `num_ended`: the requests that ended in this step.
    - `num_answered`: those of them that were on time.
    - `costs`: a dictionary with the sums of their `miss`, `error`, `uplink_bytes` and
      `energy_joules`.
    - `loss_drop`: the decrease of the training job's loss in this step.
    - `job_reward`: the part of the reward for `loss_drop`.

    `raw` has the observations in physical units, and `ended` the requests that ended in the last
    step, with their cost by term.
    """

    scenario = SetOnce[Scenario]()
    cost_model = SetOnce[CostModel]()
    devices: npt.NDArray[np.int64]
    """[N] the devices of the present observations."""
    raw: RawState
    """The present observations before they were scaled to features."""
    features: Features
    """All features of the present observations."""
    ended: EndedBatch
    """The requests that ended in the last step."""

    def __init__(
        self,
        scenario: Scenario,
        profile: Profile,
        num_envs: int = 64,
        *,
        split: str = "validation",
        decisions: Sequence[Decision] | None = None,
        shaping: bool = True,
        looks_ahead: bool = False,
        expected_error: bool = True,
        pool_size: int = POOL_SIZE,
        own_price: OwnPrice | None = None,
        view: ViewChoice = None,
        varied_share: float = 0.0,
        autoreset_mode: AutoresetMode | str = AutoresetMode.NEXT_STEP,
    ) -> None:
        """Make N environments. `make_sim` describes the options that all environments take.

        `pool_size`, `varied_share` and the errors are those of `VectorSim`.

        With `looks_ahead`, shaping takes the cost of unfinished requests from a copy of the
        simulation, and not from a prediction. The return stays the same, but no other environment
        has these rewards. `drlctl train` uses them.
        """
        self.metadata = {"autoreset_mode": AutoresetMode(autoreset_mode), "render_modes": []}
        if self.metadata["autoreset_mode"] == AutoresetMode.DISABLED:
            raise InvalidInput(
                "autoreset_mode must be NextStep or SameStep, because all episodes start together;"
                " got Disabled"
            )

        self._looks_ahead = shaping and looks_ahead
        self._prepays = shaping and not looks_ahead
        self.sim = choose_simulator(scenario)(
            scenario,
            profile,
            num_envs,
            split=split,
            decisions=decisions,
            expected_error=expected_error,
            pool_size=pool_size,
            own_price=own_price,
            varied_share=varied_share,
        )
        self.scenario = scenario
        self.num_envs = num_envs
        self.cost_model = self.sim.cost_model
        self.encoder = Encoder(self.cost_model)
        self._rules = OwnerRules(self.cost_model)
        self._rewards = Rewards(self.cost_model, own_price, expected_error=expected_error)
        self._view = make_view(self.cost_model, view)

        self.single_observation_space = self._view.space
        self.single_action_space = make_action_space(self.cost_model, view)
        self.observation_space = batch_space(self.single_observation_space, num_envs)
        self.action_space = batch_space(self.single_action_space, num_envs)

        self._observation: FeatureDict = {}
        self._pending_cost: npt.NDArray[Any] | float = 0.0
        """[N] what shaping has charged the unfinished requests so far."""
        self._next_episodes: RawState | None = None
        """After the last step of the episodes: the first observations of the next ones."""

    def reset(
        self,
        *,
        seed: int | Sequence[int | None] | None = None,
        options: dict[str, Any] | None = None,
    ) -> tuple[FeatureDict, dict[str, Any]]:
        """Start N episodes.

        An integer `seed` gives seeds seed, seed + 1, ...; seeds that are None are drawn.

        Later resets without a seed follow from these seeds. Raises InvalidInput unless there is one
        seed, or one for each environment. It also does for any `options`, and for a wrapper that
        would mix the histories of devices.
        """
        refuse_options(options)
        if isinstance(seed, int | np.integer):
            super().reset(seed=int(seed))
            seeds = [int(seed) + index for index in range(self.num_envs)]
        else:
            seeds = self._complete_seeds([None] * self.num_envs if seed is None else seed)
        return self._begin(self.sim.reset(seeds)), self._complete_infos({})

    def _complete_seeds(self, given: Sequence[int | None]) -> list[int]:
        """Draw the seeds that are None. If any is given, reseed the generator from all of them."""
        if len(given) != self.num_envs:
            raise InvalidInput(
                f"expected one seed, or one for each of the {self.num_envs} environments, got"
                f" {len(given)}"
            )

        seeds = [int(self.np_random.integers(2**31)) if one is None else int(one) for one in given]
        if any(one is not None for one in given):
            self.np_random = np.random.default_rng(seeds)
        return seeds

    def step(self, actions: npt.NDArray[np.int64]) -> VectorStep:
        """Decide one request in every environment.

        `actions` is int [N], or [N, 2] with a training job. Raises InvalidDecision for actions
        outside the space.
        """
        actions = check_action(self.action_space, actions)
        nowhere = np.zeros(self.num_envs, np.bool_)
        if self._next_episodes is not None:  # the last step has ended the episodes
            observation = self._begin(self._next_episodes)
            return (
                observation,
                np.zeros(self.num_envs),
                nowhere,
                nowhere.copy(),
                self._complete_infos({}),
            )

        chosen, *tau_rows = np.atleast_2d(actions.T)
        allowed = self._rules.enforce(self.raw, chosen, self.features.mask)
        if self._prepays:
            predicted = self._rewards.predict_costs(self.raw, allowed)
            self._prepayments.add(self.sim.request_ids, predicted)

        step = self.sim.step(allowed, *tau_rows)
        self.ended = step.ended
        infos: dict[str, Any] = {
            "is_replaced": allowed != chosen,
            **self._count(step.ended),
            "loss_drop": step.loss_drop,
            "job_reward": step.job_reward,
        }

        # Reward shaping, as in envs/rewards.py.
        is_over = step.done.any()
        pending_cost = 0.0 if is_over else self._update_pending_cost(step.ended)
        rewards = step.reward + self._pending_cost - pending_cost
        self._pending_cost = pending_cost

        if not is_over:
            self._observation = self._encode(step.raw)
            self._histories.switch(self.devices)
        elif self.metadata["autoreset_mode"] == AutoresetMode.NEXT_STEP:
            self._next_episodes = step.raw
        else:
            infos["final_obs"] = self._observation
            self._begin(step.raw)
        return self._observation, rewards, step.done, nowhere, self._complete_infos(infos)

    def _complete_infos(self, infos: dict[str, Any]) -> dict[str, Any]:
        return _add_masks(infos | {"device": self.devices}, np.ones(self.num_envs, np.bool_))

    def _count(self, ended: EndedBatch) -> dict[str, Any]:
        """Count each environment's ended requests and sum their costs, for the step's infos."""
        num_answered = np.bincount(ended.env, ended.answered, self.num_envs)
        costs = {
            name: np.bincount(ended.env, getattr(ended.quantities, name), self.num_envs)
            for name in CONSTRAINED
        }
        return {
            "num_ended": np.bincount(ended.env, minlength=self.num_envs),
            "num_answered": num_answered.astype(np.int64),
            "costs": _add_masks(costs, np.ones(self.num_envs, np.bool_)),
        }

    def _update_pending_cost(self, ended: EndedBatch) -> npt.NDArray[Any]:
        """Settle the ended requests, and return what the unfinished ones have been charged, [N]."""
        if self._looks_ahead:
            return self.sim.pending_cost
        self._prepayments.refund(ended.env, ended.request)
        return self._prepayments.total

    def _begin(self, raw: RawState) -> FeatureDict:
        """Start new episodes from their first observations, and return the features of those."""
        self._prepayments = Prepayments(self.num_envs, self.scenario.num_requests)
        self._pending_cost = 0.0
        self._next_episodes = None
        self._observation = self._encode(raw)
        self._histories = DeviceHistories(self, self.scenario.topology.num_devices, self.devices)
        return self._observation

    def action_masks(self) -> npt.NDArray[np.bool_]:
        """Return the masks of valid actions: bool [N, K], or [N, K + T] with a training job."""
        mask = self.features.mask
        tau_mask = self.features.tau_mask
        if tau_mask is None:
            return mask
        return np.concatenate((mask, tau_mask), axis=1)

    def _encode(self, raw: RawState) -> FeatureDict:
        self.raw = raw
        self.devices = self.sim.request_ids // self.scenario.workload.num_requests
        self.features = self.encoder.encode(raw)
        return self._view(raw, self.features)  # an array if the user's view makes one


def _add_masks(infos: dict[str, Any], mask: npt.NDArray[np.bool_]) -> dict[str, Any]:
    """Add `_key` beside each key, which tells Gymnasium's wrappers which environments have it."""
    return infos | {f"_{key}": mask for key in infos}
