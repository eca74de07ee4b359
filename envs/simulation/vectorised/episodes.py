"""A pool of simulated episodes: arrivals, inputs, background load and link rates, which do not depend on decisions.

The pool has P episodes from P seeds.  A reset only selects from it, so it costs almost nothing during training.  The first episodes are
those of their seeds.  Later ones combine the workload of one seed with the links of another, which gives P^2 different episodes.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from drlctl.envs.simulation.vectorised.background import Background
from drlctl.envs.simulation.vectorised.links import LinkPace, draw_pace
from drlctl.envs.simulation.vectorised.setup import Setup
from drlctl.envs.workload import draw_background, draw_requests
from drlctl.runtime.protocol.reports.trends import ARRIVAL_SMOOTHING_S
from drlctl.runtime.transport.link_rates import jitter_fraction

_PHASE_SALT = 13


class RequestInfo:
    """Rows of `RunningEpisodes.info`: data of a request that do not depend on decisions."""

    arrival_s, expires_s, arrival_rate_per_s, edge_seen_s, cloud_seen_s, neighbours_load, example = range(7)
    # edge_seen_s, cloud_seen_s: time of the state in the latest heartbeat that the device has when the request arrives
    times = slice(0, 2)
    num = 7


class Pool:
    """P drawn episodes of R requests."""

    def __init__(self, setup: Setup, seeds: Sequence[int]) -> None:
        self.num = len(seeds)
        self.num_requests = setup.scenario.workload.num_requests
        drawn = [draw_requests(setup.scenario.workload, seed, setup.answers.num_examples) for seed in seeds]
        arrival_s = np.array([requests.arrival_s for requests in drawn])
        last_s = arrival_s[:, -1]
        jobs = [draw_background(setup.scenario.background, seed, until_s) for seed, until_s in zip(seeds, last_s.tolist(), strict=True)]
        self.background = Background(jobs, setup.background_s)
        phase_s = setup.period_s * np.array([np.random.default_rng([seed & 0xFFFFFFFF, _PHASE_SALT]).random(2) for seed in seeds])
        self.phase_s = phase_s
        """[P, 2] time of the first ping of the device and of the edge."""
        info = np.zeros((RequestInfo.num, self.num, self.num_requests))
        info[RequestInfo.arrival_s] = arrival_s
        info[RequestInfo.expires_s] = arrival_s + setup.deadline_s
        info[RequestInfo.arrival_rate_per_s] = smoothed_rate(arrival_s)
        info[RequestInfo.example] = [requests.example for requests in drawn]
        info[RequestInfo.edge_seen_s] = edge_s = _last_sample(arrival_s, phase_s[:, :1], setup.period_s, setup.uplink.delay_s)
        info[RequestInfo.cloud_seen_s] = _last_sample(edge_s, phase_s[:, 1:], setup.period_s, setup.wan.delay_s)
        offered_s = self.background.work_by(edge_s) - self.background.work_by(edge_s - setup.period_s)
        info[RequestInfo.neighbours_load] = offered_s / setup.period_s
        self.info = np.ascontiguousarray(info.transpose(1, 2, 0)).reshape(-1, RequestInfo.num)
        """[P * R, RequestInfo.num]"""
        self._draw_links(setup, seeds)

    def _draw_links(self, setup: Setup, seeds: Sequence[int]) -> None:
        """Draw the rates of both links in both directions, and the delay of each message, [P * R, 4] in the order of TableRow.flights."""
        ids = np.arange(self.num_requests)
        self.paces: dict[tuple[str, str], LinkPace] = {}
        flights = []
        for direction in ("up", "down"):
            for link, config in (("uplink", setup.uplink), ("wan", setup.wan)):
                self.paces[link, direction] = draw_pace(config.rate if direction == "up" else config.down_rate, seeds, link, direction)
                shares = np.array([jitter_fraction(seed, link, direction, ids) for seed in seeds])
                flights.append(config.delay_s + config.jitter_s * shares)
        self.flights = np.stack(flights, axis=-1).reshape(-1, len(flights))


class RunningEpisodes:
    """The present episodes of N environments: the workload of pooled episode `workloads[n]` with the links of `links[n]`."""

    def __init__(self, pool: Pool, workloads: np.ndarray, links: np.ndarray) -> None:
        self._pool = pool
        self._first_request = workloads * pool.num_requests
        self._first_flight = links * pool.num_requests
        self.background = pool.background
        self.paces = pool.paces
        self.background.select(workloads)
        for pace in self.paces.values():
            pace.select(links)
        self.phase_s = np.ascontiguousarray(pool.phase_s[workloads].T)
        """[2, N]"""
        self.last_s = np.ascontiguousarray(pool.info[self._first_request + pool.num_requests - 1, RequestInfo.arrival_s])
        """[N] arrival time of the last request."""

    def info(self, index: int) -> np.ndarray:
        """Data of request `index`, [RequestInfo.num, N]."""
        return np.ascontiguousarray(self._pool.info.take(self._first_request + index, axis=0).T)

    def flights(self, index: int) -> np.ndarray:
        """Delays of the messages of request `index`, seconds [4, N], in the order of TableRow.flights."""
        flights: np.ndarray = self._pool.flights.take(self._first_flight + index, axis=0).T
        return flights


def _last_sample(now_s: np.ndarray, phase_s: np.ndarray, period_s: float, delay_s: float) -> np.ndarray:
    """Time of the state in the latest report that has arrived by `now_s`.

    A ping sent at phase + j * period reaches the other node one delay later, and the report is back another delay later.  Pings continue
    between episodes, so there is always an earlier one.
    """
    sampled_s: np.ndarray = phase_s + np.floor((now_s - phase_s - 2 * delay_s) / period_s) * period_s + delay_s
    return sampled_s


def smoothed_rate(arrival_s: np.ndarray) -> np.ndarray:
    """The device's estimate of its arrival rate directly after each arrival: [P, R] -> [P, R].

    rate <- rate * exp(-gap / T) + 1 / T at each arrival, as in runtime/node/device/observer.py.
    """
    keep = np.exp(-np.diff(arrival_s, axis=1) / ARRIVAL_SMOOTHING_S)
    rate = np.empty_like(arrival_s)
    rate[:, 0] = 1 / ARRIVAL_SMOOTHING_S
    for index in range(1, arrival_s.shape[1]):
        rate[:, index] = rate[:, index - 1] * keep[:, index - 1] + 1 / ARRIVAL_SMOOTHING_S
    return rate
