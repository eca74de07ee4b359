"""A pool of simulated episodes: arrivals, inputs, background load and link rates, which do not depend on decisions.

The pool has P episodes from P seeds.  A reset only selects from it, so it costs almost nothing during training.  The first episodes are
those of their seeds.  Later ones combine the workload of one seed with the links of another, which gives P^2 different episodes.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.compiled.setup import Setup
from drlctl.envs.simulation.compiled.state import Direction, Environment, Hop, LocalSteps, TierWorkers, records
from drlctl.envs.simulation.other_clients import OtherClients
from drlctl.envs.simulation.start import first_pings_s, time_zero_s
from drlctl.envs.simulation.variation import episode_scenario
from drlctl.envs.workload import draw_background, draw_requests
from drlctl.runtime.node.emulation import line_of
from drlctl.runtime.protocol.peers.heartbeat import Heartbeat
from drlctl.runtime.topology import LinkConfig
from drlctl.runtime.transport.emulated_link import draw_rates


class Pool:
    """P drawn episodes of R requests.  `varied_share` as for `episode_scenario`."""

    def __init__(self, setup: Setup, seeds: Sequence[int], varied_share: float = 0.0) -> None:
        self.num = len(seeds)
        self._setup = setup
        self._rates: list[np.ndarray] = []
        self._num_rates = 0
        scenarios = [episode_scenario(setup.scenario, setup.profile, seed, varied_share) for seed in seeds]
        drawn = [draw_requests(each.workload, seed, setup.answers.num_examples) for each, seed in zip(scenarios, seeds, strict=True)]
        self.arrival_s = np.array([requests.arrival_s for requests in drawn])
        """[P, R]"""
        self.examples = np.array([requests.example for requests in drawn])
        """[P, R]"""
        last_s = self.arrival_s[:, -1].tolist()
        jobs = [np.append(draw_background(each.background, *more), np.inf) for each, *more in zip(scenarios, seeds, last_s, strict=True)]
        self.background_s = np.concatenate(jobs)
        self.first_background = np.cumsum([0, *map(len, jobs[:-1])])
        """[P] indices into `background_s`."""
        self.envs = records([self._before_start(each, seed) for each, seed in zip(scenarios, seeds, strict=True)])
        """[P] with their links."""
        self.rates = np.concatenate(self._rates)
        self.other_clients = [
            OtherClients(each.topology.uplink, setup.job.num_clients, seed, time_zero_s(each.topology))
            for each, seed in zip(scenarios, seeds, strict=True)
            if setup.job is not None
        ]
        """[P] with a training job."""

    def _before_start(self, scenario: Scenario, seed: int) -> Environment:
        topology = scenario.topology
        overheads = self._setup.profile.overheads
        zero_s = time_zero_s(topology)
        links = (("uplink", topology.uplink, overheads.uplink_s), ("wan", topology.wan, overheads.wan_s))
        hops = [
            Hop(
                up=self._direction(link, seed, name, "up", zero_s),
                down=self._direction(link, seed, name, "down", zero_s),
                overhead_s=overhead_s / 2,
                heartbeat=Heartbeat(topology.telemetry_period_s, topology.silence_s, next_ping_at_s=ping_s),
            )
            for (name, link, overhead_s), ping_s in zip(links, first_pings_s(topology, seed), strict=False)
        ]
        constants = self._setup.constants
        workers = [TierWorkers(cores.number, cores.speedup) for cores in self._setup.cores]
        return Environment(constants, zero_s, hops, LocalSteps(down=hops[0].down), workers, retries=constants.max_in_flight)

    def _direction(self, link: LinkConfig, seed: int, name: str, direction: str, zero_s: float) -> Direction:
        trace, rates = draw_rates(link.rate if direction == "up" else link.down_rate, seed, name, direction, zero_s)
        self._rates.append(rates)
        self._num_rates += len(rates)
        return Direction(line_of(link), trace, self._num_rates - len(rates), len(rates))
