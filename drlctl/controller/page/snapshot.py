"""The state of the system as the live page shows it.  `take_snapshot` collects it from the controller's Supervisor."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Mapping, Sequence

import msgspec

from drlctl.controller.history import SPAN_S, STEP_S, Event, Point, Request, compute_point
from drlctl.controller.page.training import JobCurves
from drlctl.controller.roster import ReportingDevice
from drlctl.controller.summary import map_routes
from drlctl.controller.supervisor import Supervisor
from drlctl.envs.cost.model import CostModel
from drlctl.monitoring.health import shorten_problems
from drlctl.policy.model_policy import ModelPolicy
from drlctl.runtime.messages import Decision, Drift, LinkView, NodeTelemetry, RolloutView, Status
from drlctl.runtime.messages.health import Problem
from drlctl.runtime.messages.route_map import RouteMap
from drlctl.runtime.placement import describe_placement

SHOWN_REQUESTS = 10
SHOWN_DECISIONS = 6
SHOWN_DEVICES = 20


class DecisionText(msgspec.Struct, frozen=True):
    """A decision in words."""

    place: str
    """The tiers that compute."""
    detail: str


class RequestRow(msgspec.Struct, frozen=True, kw_only=True):
    """A request in a list."""

    number: int
    at_s: float
    device: str
    choice: DecisionText
    route: str
    status: Status
    latency_s: float
    cost: float


class DeviceView(msgspec.Struct, frozen=True, kw_only=True):
    """A device, and the links and tiers on the route through its home edge."""

    name: str
    edge: str
    emulated: bool
    is_idle: bool
    nodes: tuple[NodeTelemetry, ...]
    links: tuple[LinkView, ...]
    busy: tuple[float, ...]
    """Share of the recent time in which the cores of each tier computed for this device."""
    sent_bytes_per_s: tuple[float, ...]
    drift: tuple[Drift, ...]


class Snapshot(msgspec.Struct, frozen=True, kw_only=True):
    """All that the page shows, except the explanation of a request."""

    at_s: float
    policies: dict[str, str]
    """Model -> the name of its policy."""
    trained_for: dict[str, list[str]]
    """Model -> the machines and links of its policy's training."""
    rollout: RolloutView
    problems: tuple[Problem, ...]
    goals: list[str]
    """A sentence for each goal that all devices meet."""
    devices: list[DeviceView]
    """The devices to show.  If there are too many, those in most trouble are chosen."""
    num_devices: int
    num_faulty: int
    """Number of devices that have a problem."""
    routes: RouteMap
    recent: Point | None
    """A summary of the requests of the last `recent_s` seconds; None if there were none."""
    recent_s: float
    decisions: list[tuple[DecisionText, int]]
    """The most frequent decisions of these requests, each with its count."""
    deciders: list[tuple[str, int]]
    """Who decided these requests, and how often."""
    points: list[Point]
    """The data of the charts: one point every `step_s`, over the last `span_s`."""
    latest: list[RequestRow]
    missed: list[RequestRow]
    events: list[Event]
    training: JobCurves | None = None
    step_s: float = STEP_S
    span_s: float = SPAN_S


def take_snapshot(supervisor: Supervisor) -> Snapshot:
    """The present state.  Any thread may call it."""
    history = supervisor.history
    policies = supervisor.loaded.policies
    drift = supervisor.drift
    now_s = history.clock()
    requests = history.requests.list_entries()[::-1]
    recent, recent_s = history.list_recent()
    by_device: dict[str, list[Request]] = {}
    for request in recent:
        by_device.setdefault(request.device, []).append(request)
    decisions = Counter(request.ended.decision for request in recent).most_common(SHOWN_DECISIONS)
    devices = list(supervisor.devices.copy().values())
    problems = supervisor.find_problems(time.monotonic())
    worst = shorten_problems(problems)
    misses = Counter(request.device for request in recent if request.ended.status != "ok")
    shown = _choose_worst(devices, [*(problem.machine for problem in (*worst, *problems)), *(name for name, _ in misses.most_common())])
    routes = map_routes(supervisor, recent)
    return Snapshot(
        at_s=now_s,
        policies={model: policy.chooser or policy.digest[:12] for model, policy in policies.items()},
        trained_for={model: policy.bundle.manifest.provenance.hardware.describe() for model, policy in policies.items()},
        rollout=supervisor.view,
        problems=worst,
        goals=[goal.describe() for goal in supervisor.goals if goal.worst.state == "met"],
        devices=[_build_view(device, by_device.get(device.name, ()), recent_s, drift.get(device.name, ())) for device in shown],
        num_devices=len(devices),
        num_faulty=len({problem.machine for problem in problems} & drift.keys()),  # `drift` has an entry for every device
        routes=routes,
        recent=compute_point(recent) if recent else None,
        recent_s=recent_s,
        decisions=[(_describe(decision, policies), number) for decision, number in decisions],
        deciders=Counter(map(describe_decider, recent)).most_common(),
        points=history.list_points(),
        latest=[make_row(request, policies) for request in requests[:SHOWN_REQUESTS]],
        missed=[make_row(request, policies) for request in history.missed.list_entries()[::-1][:SHOWN_REQUESTS]],
        events=history.events.list_entries()[::-1],
    )


def _choose_worst(devices: list[ReportingDevice], troubled: list[str]) -> list[ReportingDevice]:
    """The devices to show.  `troubled`: names, the worst first.  The order changes rarely, so that one can choose from the list."""
    if len(devices) <= SHOWN_DEVICES:
        return devices
    worst = set(list(dict.fromkeys(troubled))[:SHOWN_DEVICES])
    return sorted(devices, key=lambda device: device.name not in worst)[:SHOWN_DEVICES]


def _build_view(device: ReportingDevice, requests: Sequence[Request], span_s: float, drift: tuple[Drift, ...]) -> DeviceView:
    cores = [*(node.cores for node in device.report.nodes), 1, 1, 1]  # a tier that is not reached has no report
    home = device.report.routes[0].edge if device.report.routes else ""
    at_home = [request for request in requests if request.ended.route in ("", home) or not home]
    # The view shows only the home edge, so requests over other routes do not count for the edge and the links.
    by_tier = (requests, at_home, requests)
    return DeviceView(
        name=device.name,
        edge=home or "edge",
        emulated=device.report.emulated,
        is_idle=device.report.is_idle,
        nodes=device.report.nodes,
        links=device.report.links,
        busy=tuple(sum(request.ended.busy_s[tier] for request in by_tier[tier]) / span_s / cores[tier] for tier in range(3)),
        sent_bytes_per_s=tuple(sum(request.ended.link_bytes[link] for request in at_home) / span_s for link in range(2)),
        drift=drift,
    )


def make_row(request: Request, policies: Mapping[str, ModelPolicy]) -> RequestRow:
    """A request in short."""
    return RequestRow(
        number=request.number,
        at_s=request.at_s,
        device=request.device,
        choice=_describe(request.ended.decision, policies),
        route=request.ended.route,
        status=request.ended.status,
        latency_s=request.ended.latency_s,
        cost=request.cost,
    )


def _describe(decision: Decision | None, policies: Mapping[str, ModelPolicy]) -> DecisionText:
    """A reported decision in words, with its model if there are several."""
    if decision is None:
        return DecisionText("no decision", "")
    policy = policies.get(decision.model)
    if policy is None or decision.exit >= len(policy.cost_model.exit_ends):
        return DecisionText(decision.model, decision.label())
    text = describe_choice(decision, policy.cost_model)
    if len(policies) == 1:
        return text
    return DecisionText(text.place, f"{decision.model}: {text.detail}")


def describe_choice(decision: Decision, cost_model: CostModel) -> DecisionText:
    """The tiers that compute, and the rest of the decision."""
    cuts = sorted({cut for cut in decision.cuts if 0 < cut < cost_model.exit_ends[decision.exit]})
    details = [decision.variant, f"{'up to ' if decision.early_exit else ''}exit {decision.exit}", *(f"cut {cut}" for cut in cuts)]
    return DecisionText(
        describe_placement(decision, cost_model.exit_ends), ", ".join(details + [decision.codec] * (decision.codec != "identity"))
    )


def describe_decider(request: Request) -> str:
    """The policy, rule or client whose decision was carried out."""
    by = request.ended.decided_by
    if by != "fallback":
        return {"policy": "the policy", "controller": "the client", "client": "the client", "nobody": "nobody"}[by]
    if request.origin is None:
        return "the fallback"
    rule = "the queue price" if request.origin.reason == "drift" else "the fallback"
    return f"{rule} ({request.origin.reason.replace('_', ' ')})"
