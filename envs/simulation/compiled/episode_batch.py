"""One episode of the compiled simulator in N environments: observations, decisions, and outcomes.

`VectorSim` calls `start`, and then `observe` and `decide` for each request. This module is the
numpy side of the compiled loop (loop.py): it owns the arrays of the state, grows them when the loop
asks for room, and prices the requests that have ended.

`sims` are those arrays, with a row for each environment. Their `jobs` are computations that wait at
the nodes, whereas `job` is the training job. A hop is the connection from a node to one upstream.

The loop does not see actions. It gets exit paths: a decision together with the exit at which this
request will leave the network. `Setup` has the work and the bytes of each. A `Pool` has episodes
that were drawn in advance, with their links and their first state.
"""

from __future__ import annotations

import copy
from functools import partial

import numpy as np

from drlctl.envs.objective import OwnPrice, price_terms, sum_terms
from drlctl.envs.observation_batch import OFFER_ROW, RawState
from drlctl.envs.simulation.compiled import loop
from drlctl.envs.simulation.compiled.compiler import compile_loop
from drlctl.envs.simulation.compiled.episodes import Pool
from drlctl.envs.simulation.compiled.job import JobRun
from drlctl.envs.simulation.compiled.observation import (
    CONTENTION,
    MACHINES,
    MAY_SEND,
    OF_JOB,
    PRICES,
    RESERVE,
    SIZE,
    VIDEO,
)
from drlctl.envs.simulation.compiled.quantities import EndedBatch, EndedQuantities
from drlctl.envs.simulation.compiled.setup import Setup
from drlctl.envs.simulation.compiled.state import (
    STATE,
    EndedRequest,
    NodeTimer,
    NumberedTransfer,
    QueuedJob,
    ScheduledEvent,
    SimStates,
    SimulatedAttempt,
    SimulatedRequest,
    Turn,
    make_dtype,
    pack_records,
)
from drlctl.runtime.core.device.routes import UNKNOWN_LINK
from drlctl.runtime.core.reserve import Claim
from drlctl.runtime.errors import InvalidDecision
from drlctl.runtime.messages import TauSpec

FIRST_SIZE = 16
"""Initial length of the lists of requests, attempts, events, jobs and transfers.

A list doubles when it is too short.
"""
_GROWN = {
    loop.MORE_REQUESTS: "requests",
    loop.MORE_ATTEMPTS: "attempts",
    loop.MORE_EVENTS: "events",
    loop.MORE_JOBS: "jobs",
    loop.MORE_TRANSFERS: "transfers",
}


class EpisodeBatch:
    """The state of N environments, which have all decided equally many requests.

    The caller starts every episode.
    """

    def __init__(self, setup: Setup, num_envs: int, own_price: OwnPrice | None = None) -> None:
        """`own_price` is used in place of the scenario's objective."""
        self.setup = setup
        self.num_envs = num_envs
        self.num_requests = setup.scenario.num_requests
        self.job = JobRun(setup.job, num_envs) if setup.job is not None else None
        """The training job beside the requests."""
        self._price: OwnPrice = own_price or partial(price_terms, setup.scenario.objective)
        self._waiting_per_s = 0.0 if own_price else setup.scenario.objective.latency_per_s
        self._zeros = np.zeros(num_envs, np.int64)
        """Zeros [N], for indices that are unused or that select the only row."""
        self._ended = np.empty(0, make_dtype(EndedRequest))
        topology = setup.scenario.topology
        num_nodes = topology.num_devices + topology.num_edges + 1
        num_hops = len(setup.connections)

        # The loop finds the earliest timer in a binary tree. Its leaves are the nodes, rounded up
        # to a power of two.
        self._timers = np.repeat(pack_records([NodeTimer()]), 2 << (num_nodes - 1).bit_length())
        self._forks: SimStates | None = None
        """Scratch copy of the state, which `compute_pending_cost` runs to the end."""
        self.sims = SimStates(
            **dict.fromkeys(
                (
                    "envs",
                    "devices",
                    "nodes",
                    "hops",
                    "timers",
                    "size_errors",
                    "encodings_s",
                    "rates",
                    "arrivals",
                    "background_s",
                )
            ),  # None until `start`
            requests=np.zeros((num_envs, FIRST_SIZE), make_dtype(SimulatedRequest)),
            attempts=np.zeros((num_envs, FIRST_SIZE), make_dtype(SimulatedAttempt)),
            events=np.zeros((num_envs, FIRST_SIZE), make_dtype(ScheduledEvent)),
            jobs=np.zeros((num_envs, num_nodes, FIRST_SIZE), make_dtype(QueuedJob)),
            transfers=np.zeros((num_envs, num_hops, FIRST_SIZE), make_dtype(NumberedTransfer)),
            demands=setup.demands,
            backups_s=setup.backups_s,
            rungs=setup.rungs.copy(),
            claims=np.zeros(min(topology.max_in_flight, self.num_requests), make_dtype(Claim)),
            time_factors=np.array(setup.profile.speed_trace.time_factors, float),
        )

    def start(
        self, pool: Pool, workloads: np.ndarray, links: np.ndarray, tau: TauSpec | None = None
    ) -> None:
        """Start episodes with empty queues.

        Environment n plays the workload of the pooled episode `workloads[n]` on the links of
        `links[n]`. `tau` is the rule that sets the training job's tau.
        """
        self.index = 0
        """Number of decided requests in each environment."""
        # Devices, nodes and timers start alike in all environments. Taking their only row N times
        # makes N copies.
        only_row = self._zeros
        by_payload = (
            self.num_envs,
            len(pool.devices),
            max(self.setup.demands["size_key"].max(), 0) + 1,
        )
        self.sims = self.sims._replace(
            envs=pool.envs[links],
            devices=_take_rows(pool.devices[None], only_row),
            nodes=_take_rows(pool.nodes[None], only_row),
            hops=_take_rows(pool.hops, links),
            timers=_take_rows(self._timers[None], only_row),
            size_errors=np.zeros(by_payload),
            encodings_s=np.zeros(by_payload),
            rates=pool.rates,
            arrivals=pool.arrivals.ravel(),
            background_s=pool.background_s,
        )
        self.sims.nodes["first_step"] = pool.first_steps[links]
        self.sims.nodes["heat"]["at_s"] = self.sims.envs["zero_s"][:, None]
        self.sims.envs["next_arrival"] = workloads * pool.arrivals.shape[1]
        self.sims.envs["next_background"] = pool.first_background[workloads]
        if self.job is not None:
            last_s = pool.arrivals["at_s"][workloads, self.num_requests - 1]
            self.job.start(self.sims.envs, last_s, [pool.other_clients[row] for row in links], tau)

        compile_loop().start_all(self.sims, self.job is not None)
        self._advance(self._zeros)

    @property
    def at_s(self) -> np.ndarray:
        """Times of the observations, [N]."""
        return self._turn.at_s

    @property
    def asked(self) -> np.ndarray:
        """The SampledArrival records of the observed requests, [N]."""
        return self.sims.arrivals.take(self._turn.asked)

    @property
    def over(self) -> bool:
        """Whether every request has been decided."""
        return self.index == self.num_requests

    def observe(self) -> RawState:
        """The devices' observations of the requests that they ask about.

        Call it once per request.
        """
        setup = self.setup
        topology = setup.scenario.topology
        # The loop has written all numbers of an observation in one row. CONTENTION, MACHINES and so
        # on mark where each group begins.
        rows = np.ascontiguousarray(self._turn.observed.T)
        raw = RawState(rows[:CONTENTION])

        # Two hops: one device, edge and cloud.
        raw.contention = rows[CONTENTION:MACHINES] if len(setup.connections) > 2 else None
        raw.machines = (
            rows[MACHINES:PRICES] if topology.has_named_nodes or topology.has_direct_route else None
        )
        if setup.scenario.goals.has_prices:
            raw.prices = rows[PRICES:MAY_SEND]
            # A device without traffic left is kept from sending, as by a privacy limit.
            raw.max_similarity = rows[MAY_SEND]
        if rows[RESERVE].any():
            raw.reserve = rows[RESERVE:VIDEO]
        if setup.constants.key_every:
            offered_bytes = rows[VIDEO:OF_JOB]
            raw.offers = np.zeros((3, len(OFFER_ROW), len(raw)))
            raw.offers[0, : len(offered_bytes)] = offered_bytes
            raw.frame_gap_s = raw.mean_gap_s * offered_bytes.any(axis=0)
        if not setup.profile.has_cloud:
            _hide_cloud(raw)

        raw.file_bytes = (
            setup.file_bytes[self.asked["example"]] if setup.file_bytes is not None else None
        )
        raw.job = self.job.observe(self.at_s, *rows[OF_JOB:]) if self.job is not None else None
        return raw

    def decide(self, actions: np.ndarray) -> EndedBatch:
        """Execute actions, and simulate until a device asks again.

        After the last decision, it simulates until all requests have ended. Raises InvalidDecision
        unless there is one valid action for each environment.
        """
        setup = self.setup
        # Compiled code checks no index.
        if (
            actions.shape != (self.num_envs,)
            or actions.min() < 0
            or actions.max() >= setup.num_actions
        ):
            raise InvalidDecision(
                f"expected {self.num_envs} actions in 0..{setup.num_actions - 1}, got {actions}"
            )

        exit_paths = setup.predictions.find_exit_paths(actions, self.asked["example"])
        self.index += 1
        return self._price_ended(self._advance(exit_paths))

    def compute_pending_cost(self) -> np.ndarray:
        """[N] cost of the decided requests that have not ended.

        It assumes that no further requests come, and that the training job pauses. Undecided
        requests count with the latency that they have so far, unless the price is the user's own.
        """
        sims = self.sims
        forks = self._forks
        if forks is None or any(
            getattr(forks, name).shape != getattr(sims, name).shape for name in STATE
        ):
            forks = self._forks = sims._replace(
                **{name: np.empty_like(getattr(sims, name)) for name in STATE}
            )

        forks = forks._replace(
            rates=sims.rates, arrivals=sims.arrivals, background_s=sims.background_s
        )
        waited_s = np.empty(self.num_envs)
        compile_loop().fork_all(sims, forks, waited_s)
        ended = self._price_ended(
            self._run(forks, self._make_turn(self.num_requests, self._zeros))[1]
        )
        return np.bincount(ended.env, ended.cost, self.num_envs) + self._waiting_per_s * waited_s

    def copy(self) -> EpisodeBatch:
        """Environments in the same state, which go on by themselves.

        They must have no training job.
        """
        assert self.job is None, "the rounds of a job are not copied"
        other = copy.copy(self)
        other.sims = self.sims._replace(
            **{name: _copy_records(getattr(self.sims, name)) for name in STATE}
        )
        return other

    def _advance(self, exit_paths: np.ndarray) -> np.ndarray:
        self._turn = self._make_turn(self.index, exit_paths)
        self.sims, ended = self._run(self.sims, self._turn)
        return ended

    def _make_turn(self, num_decided: int, exit_paths: np.ndarray) -> Turn:
        num = self.num_envs
        return Turn(
            num_decided,
            exit_paths,
            asked=np.zeros(num, np.int64),
            at_s=np.zeros(num),
            observed=np.zeros((num, SIZE)),
        )

    def _run(self, sims: SimStates, turn: Turn) -> tuple[SimStates, np.ndarray]:
        """Run the loop, and grow its lists when needed.

        Returns the simulation states and the records of the requests that have ended.
        """
        num_ended = 0
        while True:
            # Make room for the case that all requests end. This keeps the records so far.
            if len(self._ended) < sims.requests.size:
                self._ended = np.resize(
                    self._ended.view(np.uint8), sims.requests.size * self._ended.itemsize
                ).view(self._ended.dtype)

            reasons, num_ended = compile_loop().advance_all(sims, turn, self._ended, num_ended)
            if not reasons:
                return sims, _copy_records(self._ended[:num_ended])

            # A list grows by appending a copy of itself. So every position of a ring buffer still
            # finds its entry after the wrap-around.
            names = [name for reason, name in _GROWN.items() if reasons & reason]
            sims = sims._replace(**{name: _double(getattr(sims, name)) for name in names})

            # The loop also stops when a round of the training job has ended.
            if reasons & loop.AGGREGATED and self.job is not None:
                self.job.begin_next(sims.envs)

    def _price_ended(self, ended: np.ndarray) -> EndedBatch:
        quantities = EndedQuantities(self.setup, ended)
        terms = self._price(quantities)
        return EndedBatch(
            env=ended["env"],
            request=ended["id"],
            cost=sum_terms(terms, quantities),
            terms=terms,
            latency_s=ended["duration_s"],
            answered=ended["miss"] == 0,
            quantities=quantities,
        )


def _copy_records(array: np.ndarray) -> np.ndarray:
    """Copy a record array as bytes, because numpy copies records field by field.

    `_take_rows` and `_double` do so too.
    """
    return array.view(np.uint8).copy().view(array.dtype)


def _take_rows(array: np.ndarray, rows: np.ndarray) -> np.ndarray:
    return array.view(np.uint8)[rows].view(array.dtype)


def _double(array: np.ndarray) -> np.ndarray:
    return np.concatenate([array.view(np.uint8)] * 2, axis=-1).view(array.dtype)


def _hide_cloud(raw: RawState) -> None:
    """Make the observations those of a device whose edge has no upstream node."""
    raw.wan_rate_bytes_per_s = UNKNOWN_LINK.rate_bytes_per_s
    raw.wan_delay_s = UNKNOWN_LINK.delay_s
    raw.wan_age_s = UNKNOWN_LINK.age_s
