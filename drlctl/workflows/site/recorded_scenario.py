"""Build a scenario that replays a site's recorded requests.

It has the site's devices and edges, and traces of their arrivals and links.

A `Timeline` holds the requests of one device. From the timelines, `fit_site_scenario`
(measured_site.py) gets the workload with `replay_arrivals`, and the nodes and links with
`replay_topology`. `keep_scenario` saves a scenario with its profile.

Any device can report anything, so each figure is held within the limits of a scenario.
"""

from __future__ import annotations

import hashlib
import re
import shutil
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from pathlib import Path
from statistics import median, median_low
from typing import NamedTuple

import msgspec
import numpy as np
from msgspec.structs import replace

from drlctl.controller.recorder import Recorded
from drlctl.envs.arrivals import DEVICE_HEADER
from drlctl.envs.inputs import InputsConfig
from drlctl.envs.pairing import ProfiledScenario
from drlctl.envs.scenario import Scenario
from drlctl.envs.workload import WorkloadConfig
from drlctl.experiments.results.runs import RunFolder
from drlctl.runtime.config.parsing import list_named_files
from drlctl.runtime.core.latency import STALL_S
from drlctl.runtime.core.topology import (
    NODE_NAME,
    DeviceGroup,
    EdgeGroup,
    LinkConfig,
    Topology,
    strip_emulation,
)
from drlctl.runtime.messages import ANSWERED, TIERS, LinkView, RouteView
from drlctl.runtime.profiling.profile import save_profile
from drlctl.runtime.transport.link_rates import FLOOR_BYTES_PER_S, ConstantRate, TraceRate

SHORTEST_GAP_S = 1e-4
LONGEST_GAP_S = 10.0
"""A pause counts as at most this long.

All queues are empty by then, and the simulator would only compute more heartbeats.
"""
LONGEST_STEP = 5.0
"""Longest pause in the trace of a link, in mean gaps.

Simulated requests then meet outages as often as the recorded ones did.
"""
NUM_LATEST = 50
"""Number of each device's latest requests that give the deadline and the privacy limit.

The owner may have changed those lately.
"""
MOST_STAND_INS = 10_000
"""Limit for the stand-ins of a device. Beyond it, its sampled periods are shortened alike."""
FASTEST_BYTES_PER_S = 1e11
LONGEST_DELAY_S = 9.0
OWN_LINK_RATIO = 2.0
"""An edge gets its own link if its rate or delay differs from the usual by over this factor."""
OWN_LINK_OUTAGE = 0.01
"""An edge also gets its own link if its share of time in outages is over the usual plus this."""


def _sort_by_time(
    requests: Sequence[Recorded], at_s: np.ndarray
) -> tuple[list[Recorded], np.ndarray]:
    """The R requests in the order of these times, with stand-ins, and the R - 1 gaps between them.

    A reported request stands in for those that were omitted before it, and they divide its gap.
    """
    first, *later = (requests[index] for index in at_s.argsort())
    num_omitted = np.array([request.num_omitted for request in later], float)
    gaps_s = (np.diff(np.sort(at_s)) / (1 + num_omitted)).clip(SHORTEST_GAP_S, LONGEST_GAP_S)
    kept_share = MOST_STAND_INS / max(MOST_STAND_INS, num_omitted.sum())
    num_stand_ins = (kept_share * num_omitted).astype(int)

    ordered = [replace(first, num_omitted=0)]
    for request, number in zip(later, num_stand_ins.tolist(), strict=True):
        ordered += [replace(request, num_omitted=number)] * (1 + number)
    return ordered, np.repeat(gaps_s, 1 + num_stand_ins)


def count_reported(requests: Iterable[Recorded]) -> int:
    """The number of some requests of timelines, without their stand-ins."""
    return round(sum(1 / (1 + request.num_omitted) for request in requests))


def is_served(request: Recorded) -> bool:
    """Whether a server has computed the response."""
    return request.ended.status in ANSWERED and any(request.ended.busy_s[1:])


class Timeline:
    """The requests of one device in the order of their arrival. There must be at least two.

    On a full link, a device reports only a sample. So that such a period keeps its length and its
    weight, a request appears once more for each that was omitted before it.
    """

    def __init__(self, requests: Sequence[Recorded]) -> None:
        # A stalled link delays reports, so only the device's own clock has the true gaps. That
        # clock begins anew at each boot. A delay only increases the offset to the controller's
        # clock. So a request gets the least offset of its own and all later reports.
        own_s = np.array([request.observation.at_s for request in requests])
        offset_s = np.array([request.at_s for request in requests]) - own_s
        # An observation has the time that was left until the deadline. The request has waited for
        # the rest since its arrival.
        waited_s = np.array(
            [request.ended.deadline_s - request.observation.deadline_s for request in requests]
        ).clip(0, LONGEST_GAP_S)
        decided_at_s = own_s + np.minimum.accumulate(offset_s[::-1])[::-1]
        self.name = requests[0].device
        self.requests, self.gaps_s = _sort_by_time(requests, decided_at_s - waited_s)
        self.by_decision = _sort_by_time(requests, decided_at_s)
        """The order and gaps of the observations.

        A request that arrives during an outage may be decided only after it.
        """

    def find_usual_gap_s(self) -> float:
        """The mean gap, without the longest pause."""
        after_pause = self.requests[1 + self.gaps_s.argmax()]
        return float(np.sort(self.gaps_s)[: -1 - after_pause.num_omitted].mean())

    def find_slowdown(self, tier: str) -> float:
        """The median slowdown of the device, or of its home edge."""
        return median(
            request.speeds[tier].speed.slowdown
            for request in self.requests
            if tier in request.speeds
        )


def replay_arrivals(
    described: WorkloadConfig, devices: Sequence[Timeline], folder: Path
) -> WorkloadConfig:
    """The workload with each device's own arrivals, and the median deadline and privacy limit.

    The arrivals are written to a file in `folder`.
    """
    lines = [",".join(DEVICE_HEADER)]
    for index, device in enumerate(devices):
        lines += [f"{at_s:.4f},{index}" for at_s in (0.0, *device.gaps_s.cumsum())]

    rate_per_s = 1 / float(np.concatenate([device.gaps_s for device in devices]).mean())
    latest = [request for device in devices for request in device.requests[-NUM_LATEST:]]
    deadline_s = median(request.ended.deadline_s for request in latest)
    similarity = median_low(request.observation.max_similarity for request in latest)
    return replace(
        described,
        arrivals=_write_trace(folder, "arrivals-{}.csv", "\n".join(lines).encode()),
        rate_per_s=rate_per_s,
        burst_rate_per_s=rate_per_s,
        num_requests=min(described.num_requests, max(len(device.requests) for device in devices)),
        deadline_s=float(np.clip(deadline_s, 1e-3, 60.0)),
        max_similarity=min(similarity, described.max_similarity),
    )


def leave_out_reuse(scenario: Scenario) -> Scenario:
    """The scenario without caches and frame filter.

    Its few examples repeat far more often than the inputs of applications.
    """
    tiers = {tier: replace(scenario.topology.tier(tier), cache=None, filter=None) for tier in TIERS}
    return replace(
        scenario,
        topology=replace(scenario.topology, **tiers),
        workload=replace(scenario.workload, inputs=InputsConfig()),
    )


# ---------------------------------------------------------------- links


class RecordedLink(NamedTuple):
    """A link as some devices have seen it."""

    traces: list[dict[str, list[float]]]
    """The lines of a trace file, one for each device.

    A line has the times "t" in seconds, and the rate "mbps" from each time on.
    """
    rate_bytes_per_s: float
    """The median rate while the link was up."""
    delay_s: float
    outage_share: float
    down_bytes_per_s: float
    """The median downlink rate, measured on large responses; without any, the uplink rate."""

    def differs_from(self, usual: RecordedLink) -> bool:
        """Whether this link differs clearly from the usual one.

        Delays below a millisecond are noise.
        """
        ratios = [
            self.rate_bytes_per_s / usual.rate_bytes_per_s,
            (self.delay_s + 1e-3) / (usual.delay_s + 1e-3),
        ]
        return (
            max(*ratios, 1 / min(ratios)) > OWN_LINK_RATIO
            or self.outage_share > usual.outage_share + OWN_LINK_OUTAGE
        )


class _Period(NamedTuple):
    """A link from one of a device's decisions to the next."""

    length_s: float
    rate_bytes_per_s: float
    view: LinkView | None
    """The link as the device saw it; None during an outage."""


_FindViews = Callable[[list[RouteView]], list[LinkView] | None]
"""Picks a link from the working routes of a request.

It returns [] if the link is down, and None if that is unknown.
"""


def _list_routes(request: Recorded) -> list[RouteView]:
    """The routes whose first server the device reached at this request, the chosen one first."""
    seen = request.observation
    chosen = RouteView(
        name=seen.route,
        edge=seen.nodes[1],
        cloud=seen.nodes[2],
        uplink=seen.links[0],
        wan=seen.links[1],
    )
    return [route for route in (chosen, *seen.routes) if route.edge.reachable]


def trace_uplink(devices: Sequence[Timeline], servers: Collection[str] = ()) -> RecordedLink | None:
    """The link from devices to some servers, by default to any.

    None if they have never reached one.
    """

    def find_views(routes: list[RouteView]) -> list[LinkView]:
        return [route.uplink for route in routes if route.name in servers or not servers]

    return _trace_link(devices, find_views)


def _trace_wan(devices: Sequence[Timeline], edges: Collection[str]) -> RecordedLink | None:
    def find_views(routes: list[RouteView]) -> list[LinkView] | None:
        through = [route for route in routes if route.name in edges]
        if not through:
            return None
        return [route.wan for route in through if route.cloud.reachable]

    return _trace_link(devices, find_views)


def _trace_link(devices: Sequence[Timeline], find_views: _FindViews) -> RecordedLink | None:
    """Trace a link from when it is first up; None if it never is."""
    traces = []
    views: list[LinkView] = []
    down_s = 0.0
    total_s = 0.0
    for device in devices:
        periods = _list_periods(device, find_views)
        if not periods:
            continue

        views += [period.view for period in periods if period.view is not None]
        lengths_s, rates = np.array([(one.length_s, one.rate_bytes_per_s) for one in periods]).T
        mbps = (rates * 8e-6).round(4).tolist()
        times_s = [0.0, *lengths_s.cumsum().round(4).tolist()]
        traces.append({"t": times_s, "mbps": [*mbps, mbps[-1]]})
        down_s += lengths_s[rates == 0].sum()
        total_s += lengths_s.sum()

    if not views:
        return None

    median_rate = median(view.rate_bytes_per_s for view in views)
    rate = np.clip(median_rate, FLOOR_BYTES_PER_S, FASTEST_BYTES_PER_S)
    down_rates = [view.response_bytes / view.response_s for view in views if view.response_s]
    down_rate = median(down_rates) if down_rates else rate
    return RecordedLink(
        traces=traces,
        rate_bytes_per_s=float(rate),
        delay_s=min(median(view.delay_s for view in views), LONGEST_DELAY_S),
        outage_share=down_s / total_s,
        down_bytes_per_s=float(np.clip(down_rate, FLOOR_BYTES_PER_S, FASTEST_BYTES_PER_S)),
    )


def _list_periods(device: Timeline, find_views: _FindViews) -> list[_Period]:
    """The states of a link between a device's decisions, from when the link is first up.

    Periods in which its state is unknown are left out.
    """
    requests, gaps_s = device.by_decision
    seen = [find_views(_list_working_routes(request)) for request in requests]

    # A device notices an outage late, so the offloads that failed just before are in it.
    for index in reversed(range(len(gaps_s))):
        request = requests[index]
        if seen[index + 1] == [] and request.ended.link_bytes[0] and not is_served(request):
            seen[index] = []

    periods = []
    lengths_s = gaps_s.clip(max=LONGEST_STEP * gaps_s.mean())
    for views, length_s in zip(seen, lengths_s, strict=False):
        if views:
            rate = min(views[0].rate_bytes_per_s, FASTEST_BYTES_PER_S)
            periods.append(_Period(length_s, rate, views[0]))
        elif views is not None and periods:
            periods.append(_Period(length_s, 0.0, None))
    return periods


def _list_working_routes(request: Recorded) -> list[RouteView]:
    """The routes that the device reached at this request, without those whose uplink stalls."""
    return [route for route in _list_routes(request) if route.uplink.overdue_s < STALL_S]


def _replay_link(described: LinkConfig, link: RecordedLink | None, folder: Path) -> LinkConfig:
    """A link that replays the recorded trace.

    An emulated link stays as described, because live episodes then have the same rates.
    """
    if described.emulated or link is None:
        return described
    path = _write_trace(folder, "link-{}.jsonl", msgspec.json.Encoder().encode_lines(link.traces))
    return LinkConfig(
        rate=TraceRate(path=path),
        down_rate=ConstantRate(bytes_per_s=link.down_bytes_per_s),
        delay_s=link.delay_s,
    )


def _write_trace(folder: Path, pattern: str, content: bytes) -> str:
    """Write a trace and return its path.

    The name has a hash of the content, because readers cache traces by their paths.
    """
    path = folder / pattern.format(hashlib.sha256(content).hexdigest()[:8])
    path.write_bytes(content)
    return str(path)


# ---------------------------------------------------------------- machines


def replay_topology(
    described: Topology,
    devices: Sequence[Timeline],
    usual: Timeline,
    clouds: Collection[str],
    folder: Path,
) -> Topology:
    """The described topology with these devices, the edges that they use, and traces of links.

    The traces are written to files in `folder`.

    `usual`: the device whose speeds the profile has. `clouds`: the names of the site's clouds. Each
    device must have reached an edge.
    """
    keeps_home = described.routing == "home"
    used = {
        device.name: _list_edges(device, clouds)[: 1 if keeps_home else None] for device in devices
    }
    edges = sorted({edge for names in used.values() for edge in names})
    any_edge = () if keeps_home else edges  # for `trace_uplink`, no names mean any server
    topology = replace(
        strip_emulation(described.keep_usual_nodes()),
        uplink=_replay_link(
            described.get_uplink(usual.name, "").config, trace_uplink(devices, any_edge), folder
        ),
        wan=_replay_link(described.wan, _trace_wan(devices, edges), folder),
    )
    if described.cloud_uplink is not None and clouds and (direct := trace_uplink(devices, clouds)):
        topology = replace(
            topology,
            cloud_uplink=_replay_link(described.cloud_uplink, direct, folder),
            routing=described.routing,
        )
    if len(devices) == len(edges) == 1:
        return topology

    device_groups = {
        _name_node(device.name): DeviceGroup(
            time_factor=_limit_factor(
                device.find_slowdown("device")
                / usual.find_slowdown("device")
                * described.get_group("device", device.name).time_factor
            ),
            cores=max(
                request.speeds["device"].cores.number
                for request in device.requests
                if "device" in request.speeds
            ),
            uplink=_replay_link(
                described.get_uplink(device.name, "").config,
                trace_uplink([device], any_edge),
                folder,
            ),
            edges=tuple(map(_name_node, used[device.name])),
        )
        for device in devices
    }
    edge_groups = {
        _name_node(edge): _replay_edge(edge, described, devices, usual, folder) for edge in edges
    }
    return replace(topology, devices=device_groups, edges=edge_groups, routing=described.routing)


def _list_edges(device: Timeline, clouds: Collection[str]) -> list[str]:
    """The edges that a device has reached, the most used first."""
    counts = Counter(
        route.name
        for request in device.requests
        if "edge" in request.speeds
        for route in _list_routes(request)
    )
    return [name for name, _ in counts.most_common() if name not in clouds]


def _replay_edge(
    name: str, described: Topology, devices: Sequence[Timeline], usual: Timeline, folder: Path
) -> EdgeGroup:
    """An edge's speed, cores and links, as recorded.

    A device reports the speed of its home edge, and the others' relative to it.
    """
    seen = [
        (request.speeds["edge"], route.edge)
        for device in devices
        for request in device.requests
        for route in _list_routes(request)
        if route.name == name and "edge" in request.speeds
    ]
    uplink = None
    own = trace_uplink(devices, [name])
    shared = trace_uplink(devices)
    if described.routing != "home" and own and shared and own.differs_from(shared):
        uplink = _replay_link(described.get_uplink(usual.name, name).config, own, folder)

    return EdgeGroup(
        time_factor=_limit_factor(
            median(home.speed.slowdown * view.time_factor for home, view in seen)
            / usual.find_slowdown("edge")
        ),
        cores=min(median_low(view.cores or home.num_cores for home, view in seen), 1024),
        uplink=uplink,
        wan=_replay_link(described.get_wan(name).config, _trace_wan(devices, [name]), folder),
    )


def _limit_factor(factor: float) -> float:
    return round(float(np.clip(factor, 1e-3, 1e3)), 3)


def _name_node(machine: str) -> str:
    """A machine's name in the scenario, which allows fewer names than a site does."""
    if NODE_NAME.fullmatch(machine) and machine != "cloud":
        return machine
    readable = re.sub("[^a-z0-9]", "-", machine.lower())[:22]
    digest = hashlib.sha256(machine.encode()).hexdigest()[:6]
    return f"n-{readable}-{digest}"


def keep_scenario(pair: ProfiledScenario, folder: Path) -> ProfiledScenario:
    """Write scenario.toml, its traces and profile.json into a folder, which may then be moved.

    Returns that scenario. Raises OSError.
    """
    kept = RunFolder(folder)
    folder.mkdir(parents=True, exist_ok=True)
    save_profile(pair.profile, kept.profile)
    text = msgspec.json.encode(replace(pair.scenario, profile=kept.profile.name))

    # Copy each trace, and replace its path by its bare name wherever the scenario has it.
    for path in {
        *list_named_files(pair.scenario.topology),
        *list_named_files(pair.scenario.workload),
    }:
        shutil.copy(path, folder)
        text = text.replace(msgspec.json.encode(path), msgspec.json.encode(Path(path).name))

    kept.save_scenario(msgspec.json.decode(text, type=Scenario))
    return ProfiledScenario(kept.load_scenario(), pair.profile)
