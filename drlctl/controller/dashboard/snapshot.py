"""The state of the system as the dashboard shows it.

`take_snapshot` collects it from the controller's Supervisor.
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence

import msgspec
from msgspec.structs import replace

from drlctl.agents.device.model_policy import ModelPolicy
from drlctl.controller.dashboard.headline import write_headline
from drlctl.controller.dashboard.training import JobCurves
from drlctl.controller.decision_text import DecisionText, describe_decider, describe_reported
from drlctl.controller.history import (
    SPAN_S,
    Event,
    Point,
    RangeFigures,
    Request,
)
from drlctl.controller.roster import ReportingDevice
from drlctl.controller.summary import map_routes
from drlctl.controller.supervisor import Supervisor, join_names
from drlctl.monitoring.health import shorten_problems
from drlctl.runtime.host.advice import add_site
from drlctl.runtime.messages import DeviceReport, RolloutView, Status
from drlctl.runtime.messages.health import Problem
from drlctl.runtime.messages.route_map import RouteMap

SHOWN_REQUESTS = 10
SHOWN_DEVICES = 20
RANGES_S = (120, SPAN_S)
"""The time ranges that index.html offers."""


class RequestRow(msgspec.Struct, frozen=True):
    """A request in a list."""

    number: int
    unix_s: float
    device: str
    choice: DecisionText
    status: Status
    latency_s: float
    deadline_s: float
    route: str
    cost: float


class DeviceView(msgspec.Struct, frozen=True, kw_only=True):
    """A device, and the links and tiers on the route through its home edge."""

    name: str
    report: DeviceReport
    """Its last report, without the requests."""
    busy: tuple[float, ...]
    """Share of the recent time in which the cores of each tier computed for this device."""
    sent_bytes_per_s: tuple[float, ...]


class Snapshot(msgspec.Struct, frozen=True, kw_only=True):
    """All that the page shows, except the explanation of a request."""

    headline: str
    ranges: dict[int, RangeFigures]
    """By the seconds of each time range."""
    trained_for: dict[str, list[str]]
    """Model -> the machines and links of its policy's training."""
    rollout: RolloutView
    downloads: list[str]
    """A sentence for each of the rollout's downloads."""
    problems: tuple[Problem, ...]
    starting: str
    """The names of the machines that are still starting or connecting; empty for none."""
    goals: list[str]
    """A sentence for each goal that all devices meet."""
    devices: list[DeviceView]
    """The devices to show. If there are too many, those in most trouble are chosen."""
    num_devices: int
    num_faulty: int
    """Number of devices that have a problem."""
    routes: RouteMap
    recent: Point
    """The present state, with the requests of the last seconds."""
    deciders: list[tuple[str, int]]
    """Who decided these requests, and how often."""
    points: list[Point]
    """The timeline."""
    latest: list[RequestRow]
    missed: list[RequestRow]
    events: list[Event]
    training: JobCurves | None = None


def take_snapshot(supervisor: Supervisor) -> Snapshot:
    """The present state. Any thread may call it."""
    history = supervisor.history
    policies = supervisor.loaded.policies
    recent, recent_s = history.list_recent()
    counts = history.sum_recent_counts()
    by_device = defaultdict(list)
    for request in recent:
        by_device[request.device].append(request)

    devices = list(supervisor.devices.copy().values())
    found = supervisor.find_problems(time.monotonic())
    problems = [problem for problem in found if not problem.is_starting]
    starting = dict.fromkeys(problem.machine for problem in found if problem.is_starting)
    worst = shorten_problems(problems)
    misses = Counter(request.device for request in recent if request.ended.status != "ok")
    troubled = [problem.machine for problem in (*worst, *problems)]
    troubled += [name for name, _ in misses.most_common()]
    shown = _choose_worst(devices, troubled)
    rollout = supervisor.view
    return Snapshot(
        headline=write_headline(history, devices, recent, policies),
        ranges={range_s: history.summarise(range_s) for range_s in RANGES_S},
        trained_for={
            model: policy.bundle.manifest.provenance.hardware.describe()
            for model, policy in policies.items()
        },
        rollout=rollout,
        downloads=[f"{one.name} is downloading: {one.describe()}" for one in rollout.downloads],
        problems=tuple(replace(problem, text=add_site(problem.text)) for problem in worst),
        starting=join_names(list(starting)),
        goals=[goal.describe() for goal in supervisor.goals if goal.worst.state == "met"],
        devices=[_build_view(device, by_device[device.name], recent_s) for device in shown],
        num_devices=len(devices),
        # `drift` has an entry for every device.
        num_faulty=len({problem.machine for problem in problems} & supervisor.drift.keys()),
        routes=map_routes(supervisor, recent),
        recent=history.compute_point(recent, counts, devices, supervisor.loaded),
        deciders=Counter(map(_name_last_decider, recent)).most_common(),
        points=history.points,
        latest=[
            make_row(request, policies)
            for request in history.requests.list_entries()[::-1][:SHOWN_REQUESTS]
        ],
        missed=[
            make_row(request, policies)
            for request in history.missed.list_entries()[::-1][:SHOWN_REQUESTS]
        ],
        events=history.events.list_entries()[::-1],
    )


def _choose_worst(devices: list[ReportingDevice], troubled: list[str]) -> list[ReportingDevice]:
    """The devices to show.

    `troubled`: names, the worst first. The order changes rarely, so that one can choose from the
    list.
    """
    if len(devices) <= SHOWN_DEVICES:
        return devices
    worst = set(list(dict.fromkeys(troubled))[:SHOWN_DEVICES])
    return sorted(devices, key=lambda device: device.name not in worst)[:SHOWN_DEVICES]


def _build_view(device: ReportingDevice, requests: Sequence[Request], span_s: float) -> DeviceView:
    # A tier that is not reached has no report.
    cores = [*(node.cores for node in device.report.nodes), 1, 1, 1]
    home = device.report.routes[0].edge if device.report.routes else ""
    at_home = [
        request
        for request in requests
        if request.ended.route in ("", home) or not (home or request.is_on_neighbour)
    ]

    # The view shows only the home edge, so requests over other routes do not count for the edge and
    # the links.
    by_tier = (requests, at_home, requests)
    return DeviceView(
        name=device.name,
        report=replace(device.report, ended=(), origins=()),
        busy=tuple(
            sum(request.ended.busy_s[tier] for request in by_tier[tier]) / span_s / cores[tier]
            for tier in range(3)
        ),
        sent_bytes_per_s=tuple(
            sum(request.ended.link_bytes[link] for request in at_home) / span_s for link in range(2)
        ),
    )


def make_row(request: Request, policies: Mapping[str, ModelPolicy]) -> RequestRow:
    """A request in short."""
    ended = request.ended
    return RequestRow(
        number=request.number,
        unix_s=request.unix_s,
        device=request.device,
        choice=describe_reported(ended.decision, policies, is_on_neighbour=request.is_on_neighbour),
        status=ended.status,
        latency_s=ended.latency_s,
        deadline_s=ended.deadline_s,
        route=ended.route,
        cost=request.cost,
    )


def _name_last_decider(request: Request) -> str:
    """The policy, heuristic or client whose decision was carried out."""
    ended = request.ended
    reason = "no_policy" if request.origin is None else request.origin.reason
    model = "" if ended.decision is None else ended.decision.model
    return describe_decider(ended.decided_by, reason, request.find_policy_name(model))
