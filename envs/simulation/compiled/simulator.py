"""The compiled simulator: N episodes of one scenario in lockstep, one decision per step.

For the features that it models (envs/simulation/supported.py), it gives the same latencies as the
event-driven simulator. A step decides the request that a device asks about next, which need not be
the oldest. Every request takes one step, so all environments end together.

Drawing an episode is slow, so `reset` draws a pool of them. The environments first play the
episodes of their seeds. Each later episode takes its workload from one random episode of the pool,
and its links from another.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import numpy as np

from drlctl.envs.cost.action_set import build_action_set_costs
from drlctl.envs.objective import JobProgress, OwnPrice, price_job
from drlctl.envs.observation_batch import JOB_ROW, RawState
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.compiled.episode_batch import EpisodeBatch
from drlctl.envs.simulation.compiled.episodes import Pool
from drlctl.envs.simulation.compiled.job import JobRun
from drlctl.envs.simulation.compiled.quantities import EndedBatch
from drlctl.envs.simulation.compiled.setup import Setup, check_no_cascades
from drlctl.runtime.core.accounts import Accounts
from drlctl.runtime.errors import InvalidConfig, InvalidDecision
from drlctl.runtime.messages import Decision, Pin, TauSpec
from drlctl.runtime.profiling.profile import Profile

POOL_SIZE = 256
"""Episodes in the pool for one device.

With D devices it has a D-th as many, but at least one for each distinct seed.
"""


class SimStep(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one step in N environments.

    It has all that happened between this decision and the next, or the end of the episode.
    """

    raw: RawState
    """The next observations; after the end of an episode, the first ones of the next."""
    reward: np.ndarray
    """[N] minus the price of the requests that ended, plus `job_reward`."""
    done: np.ndarray
    """bool [N]: whether the episode ended, and a new one has begun."""
    ended: EndedBatch
    """The requests that ended."""
    job_reward: np.ndarray
    """[N] reward for `loss_drop`."""
    loss_drop: np.ndarray
    """[N] decrease of the training job's loss; 0 without a job.

    An episode's values sum to its first loss minus its last.
    """


class VectorSim:
    """N simulated environments. It needs numba.

    `split`: part of the data set that the inputs are drawn from.
    `decisions`: the decisions of the actions; by default the scenario's action set.
    `expected_error`: use expected errors in place of the measured prediction for each input. This
    reduces the variance of the rewards.
    `pool_size`: the number of device episodes that a reset draws. Later episodes combine them.
    `own_price`: the price of requests in place of the scenario's objective.
    `varied_share`: the share of the episodes with other links and loads than the scenario's
    (envs/simulation/variation.py).
    `pin`: the pin of all decisions, which turns off failover.
    Raises InvalidProfile if the profile does not fit the scenario, InvalidDecision for decisions
    that it does not cover, and InvalidConfig for a scenario with neighbours.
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
        pool_size: int = POOL_SIZE,
        own_price: OwnPrice | None = None,
        varied_share: float = 0.0,
        pin: Pin | None = None,
    ) -> None:
        if scenario.topology.neighbours:
            raise InvalidConfig(
                "the compiled simulator does not model topology.neighbours; remove that key, or use"
                " the event-driven simulator"
            )
        self._varied_share = varied_share
        self.cost_model = build_action_set_costs(scenario, profile, split, decisions)
        self.decisions = self.cost_model.decisions
        self.num_requests = scenario.num_requests
        self.num_envs = num_envs
        self._pool_size = pool_size // scenario.topology.num_devices
        check_no_cascades(self.cost_model)
        self._setup = Setup(scenario, profile, self.cost_model, split, expected_error, pin=pin)
        self._batch = EpisodeBatch(self._setup, num_envs, own_price)
        self._drawn: list[int] = []
        """The seeds from which the pool was drawn."""

    def reset(self, seeds: Sequence[int] | np.ndarray, tau: TauSpec | None = None) -> RawState:
        """Start the episodes of `seeds` [N].

        Later episodes also depend only on `seeds`, and stay equal where seeds are equal.

        `tau`: the rule that sets the training job's tau in these and later episodes; None:
        decisions set it.
        """
        first = [int(seed) for seed in seeds]
        if len(first) != self.num_envs:
            raise ValueError(
                f"reset needs one seed for each of {self.num_envs} environments, got {len(first)}"
            )

        self._rng = np.random.default_rng([seed & 0xFFFFFFFF for seed in first])
        rows = {seed: row for row, seed in enumerate(dict.fromkeys(first))}
        more = self._rng.integers(2**32, size=max(0, self._pool_size - len(rows)))

        # Evaluations run the same episodes many times, and drawing them can take longer than
        # running them.
        if first != self._drawn:
            self._pool = Pool(self._setup, [*rows, *more.tolist()], self._varied_share)
            self._drawn = first

        self._rows = np.array([rows[seed] for seed in first])
        self._tau = tau
        self._batch.start(self._pool, self._rows, self._rows, tau)
        return self._batch.observe()

    def step(self, actions: np.ndarray, tau_rows: np.ndarray | None = None) -> SimStep:
        """Decide the observed request of every environment: `actions` int [N].

        `tau_rows` int [N]: indices of the training job's taus, used where a tau is due; None leaves
        the taus as they are. The decision of an episode's last request also waits for all
        unfinished requests, and starts the next episode.
        """
        if tau_rows is not None:
            self._decide_taus(tau_rows)
        ended = self._batch.decide(np.asarray(actions, dtype=np.int64))
        over = self._batch.over
        loss_drop, job_reward = np.zeros((2, self.num_envs))
        if self.job is not None:
            loss_drop = self.job.take_loss_drop()
            job_reward -= price_job(self.cost_model.objective, JobProgress(loss_drop))
        if over:
            # Environments with equal seeds have equal `_rows`, so they get the same draw.
            workloads, links = self._rng.integers(self._pool.num, size=(2, self.num_envs))[
                :, self._rows
            ]
            self._batch.start(self._pool, workloads, links, self._tau)

        return SimStep(
            raw=self._batch.observe(),
            reward=job_reward - np.bincount(ended.env, ended.cost, self.num_envs),
            done=np.full(self.num_envs, over),
            ended=ended,
            job_reward=job_reward,
            loss_drop=loss_drop,
        )

    def _decide_taus(self, rows: np.ndarray) -> None:
        job = self.job
        traits = self.cost_model.job
        if job is None or traits is None:
            raise InvalidDecision(
                "the scenario has no training job, so there is no tau to set; call step without"
                " tau_rows"
            )
        due = job.observed[JOB_ROW["tau_due"]] > 0
        job.decide(np.array(traits.taus)[np.asarray(rows, dtype=np.int64)], due, self.at_s)

    def list_accounts(self) -> list[Accounts]:
        """The accounts of all devices in all environments."""
        return list(self._batch.sims.devices["balance"].view(np.recarray).ravel())

    @property
    def job(self) -> JobRun | None:
        """The training job beside the requests, or None."""
        return self._batch.job

    @property
    def at_s(self) -> np.ndarray:
        """[N] times of the observations, in seconds since the start of the episode."""
        return self._batch.at_s

    @property
    def arrival_s(self) -> np.ndarray:
        """[N] arrival times of the observed requests, which may have waited since then."""
        return self._batch.asked["at_s"]

    @property
    def request_ids(self) -> np.ndarray:
        """[N] ids of the observed requests (envs/workload.py)."""
        return self._batch.asked["id"]

    @property
    def needs_decision(self) -> np.ndarray:
        """bool [N]: whether a live device would ask its policy about the observed request."""
        sims = self._batch.sims
        return sims.requests["is_open"][np.arange(self.num_envs), sims.envs["asked"]]

    @property
    def pending_cost(self) -> np.ndarray:
        """[N] cost of the unfinished requests if no further requests come.

        Minus this is a potential for reward shaping (Ng, Harada, Russell, ICML 1999). With it, the
        reward of a decision contains its cost at once, and the sum over an episode does not change.
        """
        return self._batch.compute_pending_cost()
