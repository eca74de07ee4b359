"""One episode of the vectorised simulator in N environments: decisions, the time between arrivals, and outcomes."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

import msgspec
import numpy as np

from drlctl.envs.objective import OwnPrice, price_terms, sum_of
from drlctl.envs.observation_batch import RawState
from drlctl.envs.simulation.vectorised.episodes import RequestInfo, RunningEpisodes
from drlctl.envs.simulation.vectorised.job import JobRun
from drlctl.envs.simulation.vectorised.network import Network
from drlctl.envs.simulation.vectorised.quantities import EndedQuantities
from drlctl.envs.simulation.vectorised.rows import NOTHING, RequestTable, TableRow
from drlctl.envs.simulation.vectorised.setup import Setup
from drlctl.envs.simulation.vectorised.telemetry import Telemetry
from drlctl.runtime.messages import TauSpec


class EndedBatch(msgspec.Struct, frozen=True, kw_only=True):
    """Requests that ended, arrays [n] in any order."""

    env: np.ndarray
    request: np.ndarray
    """Index of the request in its episode."""
    cost: np.ndarray
    terms: Mapping[str, np.ndarray]
    """`cost` by term."""
    latency_s: np.ndarray
    answered: np.ndarray
    """bool: whether there was an answer by the deadline."""
    quantities: EndedQuantities | None = None
    """All quantities of the requests; None in the event-driven simulator.  Read them before the next step."""


class EpisodeBatch:
    """The state of N environments, all at the same request index.  The caller starts every episode."""

    def __init__(self, setup: Setup, num_envs: int, own_price: OwnPrice | None = None) -> None:
        """`own_price` is used in place of the scenario's objective."""
        self.setup = setup
        self.num_envs = num_envs
        self._price: OwnPrice = own_price or partial(price_terms, setup.scenario.objective)
        self.num_requests = setup.scenario.workload.num_requests
        self._network = Network(setup, num_envs)
        self._telemetry = Telemetry(setup, self._network, num_envs)
        self._forever = np.full(num_envs, np.inf)

    @property
    def requests(self) -> RequestTable:
        """The table of all requests."""
        return self._network.requests

    def start(self, episodes: RunningEpisodes, tau: TauSpec | None = None) -> None:
        """Start episodes with empty queues, up to the arrival of their first requests.  `tau` as for VectorSim.reset."""
        self._episodes = episodes
        self.index = 0
        """Index of the observed requests."""
        self._info = episodes.info(0)
        self.unfinished = NOTHING
        """Entries of decided requests that have not ended."""
        self._network.start(episodes, tau)
        self._telemetry.start(episodes)
        if self.job is not None:  # it trains before the first request arrives
            self._network.advance(self.at_s)

    @property
    def job(self) -> JobRun | None:
        """The training job beside the requests, or None."""
        return self._network.job

    @property
    def at_s(self) -> np.ndarray:
        """Arrival times of the observed requests, [N]."""
        at_s: np.ndarray = self._info[RequestInfo.arrival_s]
        return at_s

    @property
    def over(self) -> bool:
        """Whether every request has been decided."""
        return self.index == self.num_requests

    def observe(self) -> RawState:
        """The devices' observations of the present requests.  Call it once per request."""
        return self._telemetry.observe(self._info)

    def decide(self, actions: np.ndarray) -> EndedBatch:
        """Execute actions, and simulate up to the arrival of the next requests, or to the end of all after the last ones."""
        refused = self._telemetry.num_in_flight >= self.setup.max_in_flight
        self._telemetry.decided(self._network.device.decide(self.index, self._info, actions, refused, self._telemetry.loads_s))
        self.unfinished = np.concatenate((self.unfinished, self.requests.entries(self.index)))
        self.index += 1
        if not self.over:
            self._info = self._episodes.info(self.index)
        until_s = self._forever if self.over else self.at_s
        self._telemetry.served(*self._network.advance(until_s))
        done = self.requests.table[TableRow.end_s][self.unfinished] <= until_s[self.unfinished & self.requests.env_mask]
        ended = self.unfinished[done]
        self.unfinished = self.unfinished[~done]
        outcomes = self._outcomes(ended)
        self._telemetry.ended(ended, outcomes.env)
        return outcomes

    def _outcomes(self, ended: np.ndarray) -> EndedBatch:
        """The outcomes of these requests with their price."""
        quantities = EndedQuantities(self.setup, self.requests, ended)
        terms = self._price(quantities)
        return EndedBatch(
            env=ended & self.requests.env_mask,
            request=self.requests.request(ended),
            cost=sum_of(terms, quantities),
            terms=terms,
            latency_s=quantities.duration_s,
            answered=quantities.answered,
            quantities=quantities,
        )

    def pending_cost(self) -> np.ndarray:
        """[N] cost of the unfinished requests if no further requests come and the training job pauses.

        It simulates them to their end, and then restores the state.
        """
        table = self.requests.table
        unfinished = self.unfinished
        before = table.take(unfinished, axis=1)
        state = self._network.save()
        self._network.advance_requests(self._forever)
        outcomes = self._outcomes(unfinished)
        self._network.restore(state)
        table[:, unfinished] = before
        return np.bincount(outcomes.env, outcomes.cost, self.num_envs)
