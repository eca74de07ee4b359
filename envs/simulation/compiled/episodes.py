"""A pool of simulated episodes: their arrivals, inputs, background load and link rates.

None of these depend on decisions. The pool has P episodes from P seeds. A reset only selects from
it, so it costs almost nothing during training. The first episodes are those of their seeds. Later
ones combine the workload of one seed with the links of another, which gives P^2 different episodes.

The pool also has the initial state of each episode, as arrays of the records in state.py. A hop is
the connection from a node (`lower`) to one above it (`upper`). Several hops may share a link.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.compiled.setup import Setup
from drlctl.envs.simulation.compiled.state import (
    TRAINER,
    DeviceState,
    Direction,
    Environment,
    Hop,
    LocalSteps,
    NodeWorkers,
    SampledArrival,
    make_dtype,
    pack_records,
)
from drlctl.envs.simulation.other_clients import OtherClients
from drlctl.envs.simulation.start import compute_time_zero_s, draw_first_pings_s, draw_first_steps
from drlctl.envs.simulation.variation import draw_episode_scenario
from drlctl.envs.workload import SampledRequests, draw_all_requests, draw_background
from drlctl.runtime.core.accounts import Accounts, set_goals
from drlctl.runtime.core.peers.contention import (
    MEMORY_PERIODS,
    WINDOW_PERIODS,
    NodeCount,
    RecentJobs,
)
from drlctl.runtime.core.peers.heartbeat import Heartbeat
from drlctl.runtime.core.routes import make_router
from drlctl.runtime.core.topology import LinkConfig, Topology
from drlctl.runtime.energy.model import NO_STATES, RadioStates
from drlctl.runtime.energy.thermal import make_heat
from drlctl.runtime.messages import TIERS
from drlctl.runtime.node.emulation import make_line
from drlctl.runtime.transport.emulated_link import draw_rates
from drlctl.runtime.transport.link_rates import GRID_S
from drlctl.runtime.transport.tcp_model import Line, RateTrace


class Pool:
    """P drawn episodes, each with the S requests of its D devices.

    `varied_share`: the share of them with varied links and load.
    """

    def __init__(self, setup: Setup, seeds: Sequence[int], varied_share: float = 0.0) -> None:
        self.num = len(seeds)
        self._setup = setup
        self._rates: list[np.ndarray] = []
        self._num_rates = 0
        topology = setup.scenario.topology
        num_devices = topology.num_devices
        numbers = {
            name: number
            for number, name in enumerate(
                name for tier in TIERS for name in topology.list_names(tier)
            )
        }
        self._ends = np.array(
            [(numbers[lower], numbers[upper]) for lower, upper in setup.connections]
        ).T
        """[2, hops] the lower and the upper node."""
        episodes = [
            (draw_episode_scenario(setup.scenario, setup.profile, seed, varied_share), seed)
            for seed in seeds
        ]
        drawn = [
            draw_all_requests(each.workload, seed, setup.predictions.num_examples, num_devices)
            for each, seed in episodes
        ]
        arrival_s = np.array([requests.arrival_s for requests in drawn])
        self.arrivals = np.stack([_sort_arrivals(requests, setup.more_bytes) for requests in drawn])
        """[P, S + 1] the SampledArrival records."""
        # The first device sends the background load.
        last_s = arrival_s[:, setup.scenario.workload.num_requests - 1].tolist()
        jobs = [
            np.append(draw_background(each.background, seed, until_s), np.inf)
            for (each, seed), until_s in zip(episodes, last_s, strict=True)
        ]
        self.background_s = np.concatenate(jobs)
        """Arrival times of the background requests, episode after episode.

        Each episode ends with an infinite time.
        """
        self.first_background = np.cumsum([0, *map(len, jobs[:-1])])
        """[P] index of each episode's first background request in `background_s`."""
        end_s = arrival_s.max() + 2 * setup.constants.deadline_s + setup.constants.grace_s
        self._rates_per_trace = math.ceil(end_s / GRID_S) + 1
        self.hops = np.stack([self._build_hops(*episode) for episode in episodes])
        """[P, hops] the initial Hop records."""
        self.rates = np.concatenate(self._rates)
        """The rates of all links and episodes, trace after trace.

        A Direction has the start and the length of its trace.
        """
        placeholder = LocalSteps(down=Direction(Line(), RateTrace(), 0, 0))
        self.envs = pack_records(
            [
                Environment(setup.constants, compute_time_zero_s(each.topology), placeholder)
                for each, _ in episodes
            ]
        )
        """[P] the initial Environment records."""
        # A training job's weights come down in a queue of their own, which begins as a copy of its
        # device's downlink.
        self.envs["steps"]["down"] = self.hops[:, TRAINER]["down"]
        routers = (
            make_router(topology.routing, name, num_devices, setup.constants.deadline_s)
            for name in topology.list_names("device")
        )
        balance = set_goals(Accounts(), setup.scenario.episode_goals)
        self.devices = pack_records([DeviceState(router, balance) for router in routers])
        """[D] the initial DeviceState records."""
        self.nodes = pack_records(_build_nodes(setup, self._ends[0]))
        self.first_steps = np.array(
            [list(draw_first_steps(topology, seed).values()) for seed in seeds]
        )
        self.other_clients = [
            OtherClients(
                each.topology, setup.job.num_clients, seed, compute_time_zero_s(each.topology)
            )
            for each, seed in episodes
            if setup.job is not None
        ]
        """[P] the training job's other clients in each episode; empty without a job."""

    def _build_hops(self, scenario: Scenario, seed: int) -> np.ndarray:
        """The initial Hop records of one episode.

        It also appends the rates of their links to `_rates`.
        """
        topology = scenario.topology
        overheads = self._setup.profile.overheads
        connections = self._setup.connections
        zero_s = compute_time_zero_s(topology)
        edges = topology.list_names("edge")
        links = [
            topology.get_wan(lower) if lower in edges else topology.get_uplink(lower, upper)
            for lower, upper in connections
        ]

        # The name of each link -> the first hop that uses it. Only that hop gets the link's upward
        # direction.
        by_link = {link.name: index for index, link in reversed(list(enumerate(links)))}
        kinds = [
            ("wan" if lower in edges else "uplink", link.config)
            for (lower, _), link in zip(connections, links, strict=True)
        ]
        rows = {kind: row for row, kind in enumerate(dict.fromkeys(kinds))}
        heartbeat = Heartbeat(topology.telemetry_period_s, topology.silence_s)

        # Hops with the same kind and configuration of link start from one record, and so have the
        # same downward rates.
        downs = [
            (
                self._draw_direction(config, seed, kind, "down", zero_s),
                getattr(overheads, f"{kind}_s"),
            )
            for kind, config in rows
        ]
        hops = pack_records(
            [
                # The four indices and the first direction, `up`, are placeholders. Each direction
                # has half of the overhead.
                Hop(
                    0,
                    0,
                    0,
                    0,
                    down,
                    down,
                    overhead_s / 2,
                    heartbeat,
                    _make_recent_jobs(topology),
                    _make_recent_jobs(topology),
                )
                for down, overhead_s in downs
            ]
        )
        hops = hops[[rows[kind] for kind in kinds]]
        hops["lower"], hops["upper"] = self._ends
        hops["leads_to_cloud"] = [upper == "cloud" for _, upper in connections]
        hops["link"] = [by_link[link.name] for link in links]

        # A hop's owner is the first hop from the same lower node over the same link.
        firsts: dict[tuple[str, str], int] = {}
        hops["owner"] = [
            firsts.setdefault((connections[index][0], link.name), index)
            for index, link in enumerate(links)
        ]
        radios = {"uplink": topology.waking_radio, "wan": NO_STATES}
        ups = [
            self._draw_direction(
                links[index].config, seed, name, "up", zero_s, radio=radios[kinds[index][0]]
            )
            for name, index in by_link.items()
        ]
        hops["up"][list(by_link.values())] = pack_records(ups)
        first_s, edges_s, *others_s = draw_first_pings_s(topology, seed)

        # The array has the time of the first ping of each node below the cloud: the devices, then
        # the edges.
        hops["heartbeat"]["next_ping_at_s"] = np.array(
            [first_s, *others_s, *[edges_s] * topology.num_edges]
        )[hops["lower"]]
        return hops

    def _draw_direction(
        self,
        link: LinkConfig,
        seed: int,
        name: str,
        direction: str,
        zero_s: float,
        *,
        radio: RadioStates = NO_STATES,
    ) -> Direction:
        """Draw one direction of a link, whose messages wait for the wake-up of `radio`.

        It keeps only the rates that an episode can reach, because a fleet has thousands of traces.
        """
        trace, rates = draw_rates(
            link.rate if direction == "up" else link.down_rate, seed, name, direction, zero_s
        )
        if len(rates) > self._rates_per_trace:
            rates = rates[: self._rates_per_trace].copy()
            trace.total_bytes = float(rates.sum()) * GRID_S
        self._rates.append(rates)
        self._num_rates += len(rates)
        return Direction(make_line(link, radio), trace, self._num_rates - len(rates), len(rates))


def _sort_arrivals(requests: SampledRequests, more_bytes: np.ndarray) -> np.ndarray:
    """An episode's SampledArrival records in order of arrival, then one at infinite time."""
    ids = requests.arrival_s.argsort(kind="stable")
    arrivals = np.zeros(len(ids) + 1, make_dtype(SampledArrival))
    arrivals["at_s"] = np.append(requests.arrival_s[ids], np.inf)
    arrivals["id"][:-1] = ids
    arrivals["example"][:-1] = requests.example[ids]
    arrivals["more_bytes"] = more_bytes[arrivals["example"]]
    return arrivals


def _make_recent_jobs(topology: Topology) -> RecentJobs:
    return RecentJobs(MEMORY_PERIODS * topology.telemetry_period_s)


def _build_nodes(setup: Setup, lower: np.ndarray) -> list[NodeWorkers]:
    """The initial workers of all nodes, tier by tier. `lower`: the lower node of each hop."""
    topology = setup.scenario.topology
    nodes: list[NodeWorkers] = []
    for level, tier in enumerate(TIERS):
        for name in topology.list_names(tier):
            # `len(nodes)` is this node's number. Hops are sorted by their lower node, so its hops
            # are [first, last).
            first, last = np.searchsorted(lower, [len(nodes), len(nodes) + 1]).tolist()
            factor = topology.get_group(tier, name).time_factor
            cores = setup.profile.find_cores(topology, tier, name)
            max_waiting = topology.tier(tier).max_waiting
            counts = (
                _make_recent_jobs(topology),
                NodeCount(WINDOW_PERIODS * topology.telemetry_period_s),
            )
            nodes.append(
                NodeWorkers(
                    level,
                    first,
                    last - first,
                    factor,
                    cores.number,
                    cores.speedup,
                    max_waiting,
                    make_heat(topology.tier(tier).thermal, cores.number, 0.0),
                    *counts,
                )
            )
    return nodes
