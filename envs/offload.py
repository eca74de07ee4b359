"""The Gymnasium environment for offloading decisions, on any `System`: live nodes or a simulator."""

from __future__ import annotations

from functools import partial
from typing import Any

import gymnasium
import msgspec
import numpy as np
import numpy.typing as npt
from gymnasium import spaces

from drlctl.envs.cost.model import CostModel
from drlctl.envs.features.encoder import Encoder, Features
from drlctl.envs.features.view import ViewChoice, make_view
from drlctl.envs.objective import (
    CONSTRAINED,
    TERMS,
    TRAINING_TERM,
    JobProgress,
    Objective,
    OutcomeQuantities,
    OwnPrice,
    price_job,
    price_terms,
)
from drlctl.envs.observation_batch import RawState
from drlctl.envs.render import RENDER_MODES, Renderer
from drlctl.envs.system import System, SystemStep
from drlctl.runtime.errors import PeerError, SystemFailure
from drlctl.runtime.messages import Decision, Observation, Outcome

FeatureDict = dict[str, npt.NDArray[Any]]

Action = np.int64 | npt.NDArray[np.int64]
"""The index of a decision; int64 [2] with the index of a tau if a training job runs beside the requests."""


def make_action_space(cost_model: CostModel, view: ViewChoice) -> spaces.Space[Any]:
    """The action space of one request: its decision, and the job's tau if a training job runs beside the requests.

    Stable-Baselines3 saves the space with an agent.  Its attribute `meaning` lets drlctl load that file (agents/wrappers/agent.py).
    """
    space: spaces.Space[Any] = spaces.Discrete(cost_model.num_decisions)
    if cost_model.job is not None:
        space = spaces.MultiDiscrete([cost_model.num_decisions, len(cost_model.job.taus)])
    vars(space)["meaning"] = (cost_model.decisions, cost_model.job, view)
    return space


class OffloadEnv(gymnasium.Env[FeatureDict, Action]):
    """Offloading of inference requests from a device to an edge server and a cloud server.

    Requests with deadlines arrive at a device.  For each one the agent chooses how to run the deep-learning model: which layers run
    on the device, on the edge and in the cloud, at which exit the request leaves the network, and in which variant and codec.
    The device asks when a machine has a credit, so a request may have waited, and a later one may come first.

    | | |
    |---|---|
    | Action space | `Discrete(K)` |
    | Observation space | `Dict("state": Box(S), "candidates": Box(K, F), "mask": MultiBinary(K))` |
    | import | `gymnasium.make("drlctl/OffloadSim-v0", scenario="congested")`, or `drlctl/OffloadLive-v0` for real nodes |

    ## Action space

    Action `k` chooses `env.unwrapped.cost_model.decisions[k]`, one of at most 64 combinations of cuts, exit, variant and codec.

    ## Observation space

    | Key | Shape | Range | Contents |
    |---|---|---|---|
    | `state` | `(S,)` | -5 to 5 | queues, link rates, delays, and the deadline of the request |
    | `candidates` | `(K, F)` | -5 to 5 | predicted cost, latency, waiting time and error of each decision |
    | `mask` | `(K,)` | 0 or 1 | 0 if the decision is not allowed, is hopeless, or is a detour (see `Predictor.find_sensible`) |

    docs/reference/features.md describes every feature.  `action_masks` returns the mask for MaskablePPO.  An action with mask 0
    is executed like any other.

    ## Rewards

    The reward is minus the price of all requests that ended since the last decision.  The price is a weighted sum of latency, missed
    deadlines, wrong answers, energy and other quantities, with the weights in the scenario's `[objective]`.  Most requests end several
    steps after their decision.  The rewards of an episode sum to minus the price of all its requests.

    ## Starting state

    All queues are empty.  The seed determines arrivals, inputs, link rates and background load.

    ## Episode end

    1. Termination: every request of the episode (`workload.num_requests`) has ended.
    2. Truncation: the system failed, for example because a node stopped.

    ## Information

    | Key | Contents |
    |---|---|
    | `outcomes` | an `Outcome` for each request that ended since the last decision |
    | `reward_terms` | the reward by term |
    | `costs` | the sums of `miss`, `error`, `uplink_bytes` and `energy_joules` of those requests, for constrained learning |
    | `decision`, `request_id` | the decision of this step and its request |
    | `observation` | the next request's observation in physical units, an `Observation`; None after the last one |
    | `is_success` | share of the episode's ended requests that were answered in time |
    | `waited_s` | time for which the live workload waited for this decision; 0 if it came in time, and in the simulator |
    | `error` | the reason of a truncation |

    ## Several devices

    In the simulator, a step decides the next request of any device (`topology.num_devices`), and the requests of all of them count.
    Request `k` of device `d` has the id `d * workload.num_requests + k`.

    ## Training job

    If a training job runs beside the requests (`[job]` in the scenario), the agent also sets its local steps per round (tau).  The action
    space is then `MultiDiscrete([K, T])`, and the second number is an index into `cost_model.job.taus`.  It has an effect only when
    a tau is due.  Observations also have `taus` with shape `(T, G)` and `tau_mask` with shape `(T,)`.  The reward also has a term for
    the decrease of the job's loss.
    """

    metadata: dict[str, Any] = {"render_modes": list(RENDER_MODES), "render_fps": 10}  # noqa: RUF012  # gymnasium's own declaration

    def __init__(
        self,
        system: System,
        cost_model: CostModel,
        objective: Objective | None = None,
        own_price: OwnPrice | None = None,
        view: ViewChoice = None,
        render_mode: str | None = None,
    ) -> None:
        """`objective`: the weights of the reward, by default those of the cost model.  Closing the environment closes the system.

        `own_price`: a price of requests in place of the objective's; `view`: what the agent sees (envs/features/view.py).
        `render_mode`: `human` shows a window with nodes, links and the last decision, `rgb_array` lets `render` return that picture.
        Raises MissingExtra if matplotlib is needed and not installed.
        """
        self.cost_model = cost_model
        self.objective = objective or cost_model.objective
        self._system = system
        self.render_mode = render_mode
        self._renderer = Renderer(render_mode) if render_mode is not None else None
        self._last: tuple[Decision | None, tuple[Outcome, ...]] = (None, ())
        self._price: OwnPrice = own_price or partial(price_terms, self.objective)
        self._terms = dict.fromkeys(() if own_price else TERMS, 0.0)
        self._encoder = Encoder(cost_model)
        self._view = make_view(cost_model, view)
        self.observation_space = self._view.space
        self.action_space: spaces.Space[Any] = make_action_space(cost_model, view)
        self._step: SystemStep | None = None
        self._features: Features | None = None
        self._early: tuple[Outcome, ...] = ()
        """Requests that ended before the first decision.  `reset` has no reward, so they count in the first step."""
        self._num_ended = self._num_answered = 0

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[FeatureDict, dict[str, Any]]:
        """Start an episode.  Without a `seed`, the environment's random generator draws one.

        Raises SystemFailure if the system does not start, or if the episode ends before any request needs a decision.
        """
        super().reset(seed=seed)
        self._step = None
        step = self._system.reset(seed if seed is not None else int(self.np_random.integers(2**31)))
        if step.observation is None:
            raise SystemFailure(
                "the episode ended before any request needed a decision, because the device answered or refused all of them, or because"
                " this host was too busy to decide within topology.decision_budget_s; try again on an idle host"
            )
        self._num_ended = self._num_answered = 0
        self._early = step.outcomes
        self._step = step
        self._last = (None, ())
        self._show()
        return self._encode(step.observation), {"request_id": step.observation.request_id, "observation": step.observation}

    def step(self, action: Action) -> tuple[FeatureDict, float, bool, bool, dict[str, Any]]:
        """Decide the observed request and wait for the next one.  The class describes the returned values."""
        if self._step is None or self._step.observation is None:
            raise SystemFailure("no request awaits a decision; call reset first")
        decision = self._decision(action, self._step.observation)
        info: dict[str, Any] = {"decision": decision, "request_id": self._step.observation.request_id}
        try:
            step = self._system.execute(decision)
        except (SystemFailure, PeerError) as exc:  # truncate, so that training goes on with the next episode
            self._step = None
            info |= {
                "error": str(exc),
                "outcomes": (),
                "reward_terms": dict(self._terms),
                "is_success": self._compute_success(),
                "waited_s": 0.0,
            }
            info["costs"] = dict.fromkeys(CONSTRAINED, 0.0)
            return self._copy_observation(), 0.0, False, True, info
        outcomes = self._early + step.outcomes
        self._early = ()
        self._step = step
        terms = self._sum_reward_terms(outcomes)
        if self.cost_model.job is not None:
            terms[TRAINING_TERM] = -price_job(self.objective, JobProgress(step.loss_drop))
        info |= {"outcomes": outcomes, "reward_terms": terms, "is_success": self._compute_success(), "observation": step.observation}
        info["costs"] = {name: float(sum(getattr(OutcomeQuantities(one), name) for one in outcomes)) for name in CONSTRAINED}
        info["waited_s"] = step.waited_s
        self._last = (decision, outcomes)
        self._show()
        if step.observation is None:
            observation = self._copy_observation()
        else:
            observation = self._encode(step.observation)
        return observation, sum(terms.values()), step.observation is None, False, info

    def action_masks(self) -> npt.NDArray[np.bool_]:
        """Return the mask of valid actions as sb3-contrib's MaskablePPO expects it: bool [K], or [K + T] with a training job."""
        if self._features is None:
            raise SystemFailure("there is no observation yet; call reset first")
        mask: npt.NDArray[np.bool_] = self._features.mask[0]
        if self._features.tau_mask is None:
            return mask
        return np.concatenate((mask, self._features.tau_mask[0]))

    def compute_cost(self, outcome: Outcome) -> float:
        """The cost of a request that has ended, as it counts in the rewards."""
        return float(sum(self._price(OutcomeQuantities(outcome)).values()))

    def render(self) -> Any:
        """With `rgb_array`, return the picture [height, width, 3].  With `human`, return None; the window updates at every step."""
        if self._renderer is None or self._step is None:
            return None
        decision, outcomes = self._last
        end = self.cost_model.exit_ends[decision.exit] if decision is not None else 0
        return self._renderer.draw(self._step.observation, decision, end, outcomes)

    def _show(self) -> None:
        if self.render_mode == "human":
            self.render()

    def close(self) -> None:
        """Close the system.  Further calls do nothing."""
        self._system.close()
        if self._renderer is not None:
            self._renderer.close()

    def _encode(self, observation: Observation) -> FeatureDict:
        raw = RawState.from_observation(observation)
        self._features = self._encoder.encode(raw)
        self._seen = self._view(raw, self._features)
        return self._copy_observation()

    def _copy_observation(self) -> FeatureDict:
        """The last features, copied because callers store them."""
        if not isinstance(self._seen, dict):
            one: Any = self._seen[0].copy()  # the user's view makes an array
            return one
        return {name: array[0].copy() for name, array in self._seen.items()}

    def _decision(self, action: Action, observation: Observation) -> Decision:
        indices = np.atleast_1d(action)
        job = self.cost_model.job
        decision: Decision = self.cost_model.decisions[int(indices[0])]
        if job is None or observation.job is None or not observation.job.tau_due:
            return decision
        return msgspec.structs.replace(decision, tau=job.taus[int(indices[1])])

    def _sum_reward_terms(self, outcomes: tuple[Outcome, ...]) -> dict[str, float]:
        """Minus the sum of each cost term over the outcomes.  Also updates the counts for `is_success`."""
        terms = dict(self._terms)
        for outcome in outcomes:
            self._num_ended += 1
            self._num_answered += outcome.status == "ok"
            for name, value in self._price(OutcomeQuantities(outcome)).items():
                terms[name] = terms.get(name, 0.0) - value
        return terms

    def _compute_success(self) -> float:
        if self._num_ended:
            return self._num_answered / self._num_ended
        return 1.0
