"""N event-driven episodes in lockstep, for training on scenarios that VectorSim does not model."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from types import SimpleNamespace

import numpy as np
from msgspec.structs import replace

from drlctl.envs.cost.action_set import build_action_set_costs
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.objective import (
    CONSTRAINED,
    JobProgress,
    OutcomeQuantities,
    OwnPrice,
    price_job,
    price_terms,
)
from drlctl.envs.observation_batch import RawState
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.compiled.quantities import EndedBatch
from drlctl.envs.simulation.compiled.setup import Setup
from drlctl.envs.simulation.compiled.simulator import SimStep
from drlctl.envs.simulation.event_driven.constants import SimulationConstants
from drlctl.envs.simulation.event_driven.episode import ArrivedRequest, EventEpisode
from drlctl.runtime.core.accounts import Accounts
from drlctl.runtime.errors import InvalidDecision
from drlctl.runtime.messages import ANSWERED, Decision, Observation, Outcome, TauSpec
from drlctl.runtime.profiling.profile import Profile


class EventSim:
    """N simulated environments.

    Each step decides one request in each of them. When the episodes end, new ones start at once.

    With `expected_error`, a wrong prediction counts by its probability. `varied_share` is the share
    of episodes with other links and loads than the scenario's.

    Arguments, methods and errors are those of VectorSim, the compiled simulator, with two
    differences. Every episode has its own seed, so `pool_size` has no effect. And `pending_cost` is
    the sum of the predicted costs.
    """

    def __init__(
        self,
        scenario: Scenario,
        profile: Profile,
        num_envs: int,
        *,
        split: str = "validation",
        decisions: Sequence[Decision] | None = None,
        expected_error: bool = False,
        pool_size: int = 0,
        own_price: OwnPrice | None = None,
        varied_share: float = 0.0,
    ) -> None:
        self._varied_share = varied_share
        self.cost_model = build_action_set_costs(scenario, profile, split, decisions)
        self.decisions = self.cost_model.decisions
        self.num_requests = scenario.num_requests
        self.num_envs = num_envs
        self._expected_error = expected_error
        self._constants = SimulationConstants(scenario, profile, split)
        setup = Setup(scenario, profile, self.cost_model, split, expected_error)
        self._predictions = setup.predictions
        self._indices = {decision: index for index, decision in enumerate(setup.decisions)}
        self._predictor = Predictor(self.cost_model)
        self._envs = np.arange(num_envs)
        self._price: OwnPrice = own_price or partial(price_terms, scenario.objective)

    def reset(self, seeds: Sequence[int] | np.ndarray, tau: TauSpec | None = None) -> RawState:
        """Start the episodes of `seeds` [N].

        Later episodes also depend only on `seeds`, and stay equal where seeds are equal.

        `tau` is the rule that sets the training job's tau in these and later episodes. If it is
        None, decisions set it.
        """
        first = [int(seed) for seed in seeds]
        if len(first) != self.num_envs:
            raise ValueError(
                f"reset needs one seed for each of {self.num_envs} environments, got {len(first)}"
            )

        self._rng = np.random.default_rng([seed & 0xFFFFFFFF for seed in first])
        self._rows = [first.index(seed) for seed in first]
        """For each environment, the first one with the same seed.

        The two get the same seeds for later episodes too.
        """
        self._tau = tau
        return self._start(first)

    def step(self, actions: np.ndarray, tau_rows: np.ndarray | None = None) -> SimStep:
        """Decide the observed request of every environment.

        Args:
            actions: int [N], the indices of the decisions.
            tau_rows: int [N], indices of the training job's taus, which are used where a tau is
                due. None leaves the taus as they are.
        """
        taus = self._list_due_taus(tau_rows)
        chosen = np.asarray(actions, dtype=np.int64)
        predicted = self._predictor.run(self._raw).cost[chosen, self._envs].tolist()
        for env, (request, action) in enumerate(zip(self._requests, chosen.tolist(), strict=True)):
            if request.needs_decision:
                self._decide(env, request.observation, action, taus[env], predicted[env])

        self._index += 1
        over = self._index == self.num_requests
        requests = [episode.take_next_request() for episode in self._episodes]
        ended = self._take_ended()
        loss_drop = np.array([episode.take_loss_drop() for episode in self._episodes])
        job_cost = price_job(self.cost_model.objective, JobProgress(loss_drop))
        job_reward = np.zeros(self.num_envs) - job_cost

        if over:
            next_seeds = self._rng.integers(2**32, size=self.num_envs)[self._rows]
            raw = self._start(next_seeds.tolist())
        else:
            raw = self._observe(requests)

        return SimStep(
            raw=raw,
            reward=job_reward - np.bincount(ended.env, ended.cost, self.num_envs),
            done=np.full(self.num_envs, over),
            ended=ended,
            job_reward=job_reward,
            loss_drop=loss_drop,
        )

    def _decide(
        self, env: int, observation: Observation, action: int, tau: int | None, predicted: float
    ) -> None:
        """Send a decision to one episode, and remember its action and its `predicted` cost."""
        request_id = observation.request_id
        self._actions[env][request_id] = action
        waited_s = self.cost_model.deadline_s - observation.deadline_s
        waiting_cost = self.cost_model.objective.latency_per_s * waited_s
        self._pending[env][request_id] = predicted + waiting_cost

        decision = self.decisions[action]
        if tau is not None:
            decision = replace(decision, tau=tau)
        self._episodes[env].decide(request_id, decision)

    def _list_due_taus(self, rows: np.ndarray | None) -> list[int | None]:
        """[N] tau of each decision; None if no tau is due."""
        if rows is None:
            return [None] * self.num_envs
        traits = self.cost_model.job
        if traits is None:
            raise InvalidDecision(
                "the scenario has no training job, so there is no tau to set; call step without"
                " tau_rows"
            )

        jobs = [request.observation.job for request in self._requests]
        return [
            traits.taus[row] if job is not None and job.tau_due else None
            for job, row in zip(jobs, rows.tolist(), strict=True)
        ]

    def list_accounts(self) -> list[Accounts]:
        """The accounts of all devices in all environments."""
        return [
            client.machine.ledger.balance
            for episode in self._episodes
            for client in episode.clients
        ]

    @property
    def request_ids(self) -> np.ndarray:
        """[N] ids of the observed requests."""
        return np.array([request.observation.request_id for request in self._requests])

    @property
    def pending_cost(self) -> np.ndarray:
        """[N] the cost of the unfinished requests.

        A decided request counts with the cost that was predicted at its decision, and an undecided
        one with that of its latency so far. Minus this is a potential for reward shaping, because
        it is 0 before and after an episode.
        """
        per_s = self.cost_model.objective.latency_per_s
        pairs = zip(self._pending, self._episodes, strict=True)
        return np.array(
            [sum(pending.values()) + per_s * episode.sum_waited_s() for pending, episode in pairs],
            dtype=np.float64,
        )

    # ------------------------------------------------------------ episodes

    def _start(self, seeds: Sequence[int]) -> RawState:
        self._episodes = [
            EventEpisode(self._constants.vary_episode(seed, self._varied_share), seed, self._tau)
            for seed in seeds
        ]
        self._actions: list[dict[int, int]] = [{} for _ in seeds]
        self._pending: list[dict[int, float]] = [{} for _ in seeds]
        self._index = 0
        return self._observe([episode.take_next_request() for episode in self._episodes])

    def _observe(self, requests: Sequence[ArrivedRequest | None]) -> RawState:
        """The observations of the next requests. Call it only before the end of the episode."""
        self._requests = [request for request in requests if request is not None]
        assert len(self._requests) == self.num_envs, "every request takes exactly one step"
        self._raw = RawState.from_observations([request.observation for request in self._requests])
        return self._raw

    def _take_ended(self) -> EndedBatch:
        """Collect and price the requests that have ended since the last call."""
        found = [
            (env, outcome)
            for env, episode in enumerate(self._episodes)
            for outcome in episode.take_ended()
        ]
        for env, outcome in found:
            self._pending[env].pop(outcome.request_id, None)

        outcomes = [outcome for _, outcome in found]
        errors = self._compute_errors(found).tolist()
        quantities = [
            OutcomeQuantities(outcome, error)
            for outcome, error in zip(outcomes, errors, strict=True)
        ]
        prices = list(map(self._price, quantities))
        term_names = list(prices[0]) if prices else []
        constrained = {
            name: np.array([getattr(one, name) for one in quantities], float)
            for name in CONSTRAINED
        }

        return EndedBatch(
            env=np.array([env for env, _ in found], dtype=np.int64),
            request=np.array([one.request_id for one in outcomes], dtype=np.int64),
            cost=np.array([sum(terms.values()) for terms in prices], dtype=np.float64),
            terms={
                name: np.array([terms[name] for terms in prices], dtype=np.float64)
                for name in term_names
            },
            latency_s=np.array([one.latency_s for one in outcomes], dtype=np.float64),
            answered=np.array([one.status == "ok" for one in outcomes], dtype=np.bool_),
            quantities=SimpleNamespace(**constrained),
        )

    def _compute_errors(self, found: Sequence[tuple[int, Outcome]]) -> np.ndarray:
        """[n] 1 if the prediction is wrong, or its expected error; 0 without a prediction.

        Reused predictions have no expected error, because the decision that computed them is
        unknown. Nor has a fallback that is not among `Setup.decisions`.
        """
        errors = np.array([float(one.correct is False) for _, one in found])
        rows = [row for row, (_, one) in enumerate(found) if self._has_expected_error(one)]
        if not self._expected_error or not rows:
            return errors

        computed = [found[row] for row in rows]
        actions = np.array([self._find_action(env, one) for env, one in computed])
        examples = np.array(
            [self._episodes[env].requests.example[one.request_id] for env, one in computed]
        )
        exit_paths = self._predictions.find_exit_paths(actions, examples)
        errors[rows] = self._predictions.get_errors(exit_paths, examples)
        return errors

    def _has_expected_error(self, outcome: Outcome) -> bool:
        if outcome.status not in ANSWERED or outcome.reused != "no":
            return False
        return outcome.decided_by != "fallback" or outcome.decision in self._indices

    def _find_action(self, env: int, outcome: Outcome) -> int:
        """Index of the decision that produced the prediction.

        Those of failovers are numbered after the actions.
        """
        if outcome.decided_by == "fallback" and outcome.decision is not None:
            return self._indices[outcome.decision]
        return self._actions[env][outcome.request_id]
