"""The state of the system as the live page shows it."""

from __future__ import annotations

import itertools
import time
from collections import Counter
from collections.abc import Sequence

import msgspec

from drlctl.envs.cost.model import CostModel
from drlctl.experiments.running.placement import placement
from drlctl.runtime.messages import Decision, Drift, LinkView, NodeTelemetry, RolloutView, Status
from drlctl.serving.controller.history import SPAN_S, STEP_S, Event, Point, Request, point_of
from drlctl.serving.controller.supervisor import ReportingDevice, Supervisor

RECENT_S = 10.0
SHOWN_REQUESTS = 10
SHOWN_DECISIONS = 6


class DecisionText(msgspec.Struct, frozen=True):
    """A decision in words."""

    place: str
    detail: str


class RequestRow(msgspec.Struct, frozen=True, kw_only=True):
    """A request in a list."""

    number: int
    at_s: float
    device: str
    choice: DecisionText
    status: Status
    latency_s: float
    cost: float


class DeviceView(msgspec.Struct, frozen=True, kw_only=True):
    """A device, and the links and tiers above it."""

    name: str
    emulated: bool
    silent_s: float
    is_idle: bool
    trouble: str
    """As in PolicyView."""
    nodes: tuple[NodeTelemetry, ...]
    links: tuple[LinkView, ...]
    busy: tuple[float, ...]
    """Share of the recent time in which the cores of each tier computed for this device."""
    sent_bytes_per_s: tuple[float, ...]
    drift: tuple[Drift, ...]


class Snapshot(msgspec.Struct, frozen=True, kw_only=True):
    """All that the page shows, except the explanation of a request."""

    at_s: float
    model: str
    policy: str
    trained_for: list[str]
    rollout: RolloutView
    drifts: list[str]
    devices: list[DeviceView]
    recent: Point | None
    recent_s: float
    decisions: list[tuple[DecisionText, int]]
    deciders: list[tuple[str, int]]
    points: list[Point]
    latest: list[RequestRow]
    missed: list[RequestRow]
    events: list[Event]
    step_s: float = STEP_S
    span_s: float = SPAN_S


def snapshot(supervisor: Supervisor) -> Snapshot:
    """The present state.  Any thread may call it."""
    history = supervisor.history
    loaded = supervisor.loaded
    drift = supervisor.drift
    now_s = history.clock()
    requests = history.requests.entries()[::-1]
    model = loaded.cost_model
    recent_s = min(max(now_s - history.complete_since_s, 0.1), RECENT_S)
    recent = list(itertools.takewhile(lambda request: now_s - request.at_s <= recent_s, requests))
    by_device: dict[str, list[Request]] = {}
    for request in recent:
        by_device.setdefault(request.device, []).append(request)
    decisions = Counter(request.ended.decision for request in recent).most_common(SHOWN_DECISIONS)
    bundle = loaded.bundle
    return Snapshot(
        at_s=now_s,
        model=model.model,
        policy=f"{loaded.digest[:12]} for {bundle.manifest.provenance.scenario}" if bundle is not None else loaded.policy.name,
        trained_for=bundle.manifest.provenance.hardware.describe() if bundle is not None else [],
        rollout=supervisor.view,
        drifts=[
            part.describe() + (f" (seen by {name})" if len(drift) > 1 else "")
            for name, parts in drift.items()
            for part in parts
            if part.is_beyond_limit
        ],
        devices=[
            _view(device, by_device.get(device.name, ()), recent_s, drift.get(device.name, ()))
            for device in supervisor.devices.copy().values()
        ],
        recent=point_of(recent) if recent else None,
        recent_s=recent_s,
        decisions=[(choice_of(decision, model), number) for decision, number in decisions],
        deciders=Counter(map(decider_of, recent)).most_common(),
        points=history.points(),
        latest=[row_of(request, model) for request in requests[:SHOWN_REQUESTS]],
        missed=[row_of(request, model) for request in history.missed.entries()[::-1][:SHOWN_REQUESTS]],
        events=history.events.entries()[::-1],
    )


def _view(device: ReportingDevice, requests: Sequence[Request], span_s: float, drift: tuple[Drift, ...]) -> DeviceView:
    cores = [*(node.cores for node in device.report.nodes), 1, 1, 1]  # a tier that is not reached has no report
    return DeviceView(
        name=device.name,
        emulated=device.report.emulated,
        silent_s=time.monotonic() - device.heard_at_s,
        is_idle=device.report.is_idle,
        trouble=device.trouble,
        nodes=device.report.nodes,
        links=device.report.links,
        busy=tuple(sum(request.ended.busy_s[tier] for request in requests) / span_s / cores[tier] for tier in range(3)),
        sent_bytes_per_s=tuple(sum(request.ended.link_bytes[link] for request in requests) / span_s for link in range(2)),
        drift=drift,
    )


def row_of(request: Request, cost_model: CostModel) -> RequestRow:
    """A request in short."""
    return RequestRow(
        number=request.number,
        at_s=request.at_s,
        device=request.device,
        choice=choice_of(request.ended.decision, cost_model),
        status=request.ended.status,
        latency_s=request.ended.latency_s,
        cost=request.cost,
    )


def choice_of(decision: Decision | None, cost_model: CostModel) -> DecisionText:
    """The tiers that compute, and the rest of the decision."""
    if decision is None:
        return DecisionText("no decision", "")
    if decision.model != cost_model.model or decision.exit >= len(cost_model.exit_ends):
        return DecisionText(decision.model, decision.label())
    cuts = sorted({cut for cut in decision.cuts if 0 < cut < cost_model.exit_ends[decision.exit]})
    details = [decision.variant, f"{'up to ' if decision.early_exit else ''}exit {decision.exit}", *(f"cut {cut}" for cut in cuts)]
    if cost_model.models:
        details = [decision.variant, " then ".join(cost_model.models[0 if decision.early_exit else decision.exit : decision.exit + 1])]
    return DecisionText(placement(decision, cost_model.exit_ends), ", ".join(details + [decision.codec] * (decision.codec != "identity")))


def decider_of(request: Request) -> str:
    """The policy, rule or client whose decision was carried out."""
    by = request.ended.decided_by
    if by != "fallback":
        return {"policy": "the policy", "controller": "the policy, in the controller", "client": "the client", "nobody": "nobody"}[by]
    if request.origin is None:
        return "the fallback"
    rule = "the queue price" if request.origin.reason in ("drift", "non_finite") else "the fallback"
    return f"{rule} ({request.origin.reason.replace('_', ' ')})"
