"""Estimates whether each request would have been on time without drlctl, for the dashboard.

    device only    the device computes the full model for every request
    server only    every input goes unchanged to the home server, which computes the full model

Neither baseline has failover. Each request passes through virtual queues, whose service times are
the device's present measurements:

    device only    device
    server only    uplink --> server --> downlink

A request that would be late takes no capacity, as with load shedding. A plain FIFO queue does worse
in overload. No decision depends on these estimates.
`python -m benchmarks.serving.without_drlctl` measures their error.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.core.estimator import assume_downlink
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.node_spec import CLOUD, DEVICE, EDGE, HostedModel, Plan
from drlctl.runtime.core.peers.connection import Connection
from drlctl.runtime.core.request import Attempt, Request
from drlctl.runtime.messages import TIERS, Decision
from drlctl.runtime.messages.telemetry import CapacityReport
from drlctl.runtime.transport.frames import HEADER_BYTES

# The tuning constants are judgements, and do not come from measurements.
SLACK_SHARE = 0.2
"""The share of its slack that a request may lose to others that are computed at the same time.

It limits batches and parallel jobs. It is small because a request in a busy queue spends most of
its slack on waiting.
"""
LEAST_SERVER_SHARE = 0.05
"""The share of a server that a device gets while clients that are no devices overload it.

Their load varies, so a few requests pass. Without this floor, one request would block the virtual
queue for ever.
"""


class BaselinesOnTime(NamedTuple):
    """Whether a request would have been on time with each baseline."""

    device_only: bool
    server_only: bool


def decide_baseline(manifest: Manifest, tier: int) -> Decision:
    """The decision for the full model on one tier, with the input as it has arrived."""
    exit = len(manifest.exit_ends) - 1
    end = manifest.exit_ends[exit]
    cuts = {DEVICE: (end, end), EDGE: (0, end), CLOUD: (0, 0)}[tier]
    return Decision(model=manifest.model, variant=manifest.full_variant, cuts=cuts, exit=exit)


def compute_load_s(alone_s: float, capacity: CapacityReport, deadline_s: float) -> float:
    """What a request that takes `alone_s` on the idle machine adds to the backlog of the busy one.

    Its time grows linearly with the number of requests that the machine computes at once.
    """
    busy_s = alone_s * capacity.busy_factor
    allowed_s = alone_s + SLACK_SHARE * max(0.0, deadline_s - alone_s)
    if busy_s <= allowed_s:
        return busy_s / capacity.num_slots

    used_share = (allowed_s - alone_s) / (busy_s - alone_s)
    return allowed_s / (1 + used_share * (capacity.num_slots - 1))


def estimate_fleet_factor(up: Connection) -> float:
    """The load of all devices on a server, relative to this device's.

    A device is assumed to keep its present share of the server's requests, but to get at least an
    equal share, because the server's queue is fair.
    """
    others_share = up.others_shares[0] if up.others_shares else 0.0
    return 1 / max(1 - others_share, 1 / (1 + up.num_others))


def estimate_server_factor(up: Connection) -> float:
    """The server's capacity, relative to the part of it that this device would get."""
    if up.num_others:
        return estimate_fleet_factor(up)
    return 1 / max(1 - up.others_load, LEAST_SERVER_SHARE)


@dataclass(slots=True)
class VirtualQueue:
    """The backlog that a baseline would have on a machine or a link.

    With a `factor` of n, each request stands for n requests of all senders. Those arrive spread
    out, so a request does not wait for all of them.
    """

    free_at_s: float = 0.0

    def find_start_s(self, arrives_at_s: float, factor: float = 1.0) -> float:
        """When a request would be served."""
        return arrives_at_s + max(0.0, self.free_at_s - arrives_at_s) / factor

    def add(self, arrives_at_s: float, load_s: float, factor: float = 1.0) -> None:
        """Accept a request."""
        self.free_at_s = max(self.free_at_s, arrives_at_s) + factor * load_s


class BaselineEstimator:
    """The virtual queues of one device."""

    def __init__(self, node: NodeMachine) -> None:
        self._node = node
        self._device = VirtualQueue()
        self._uplink = VirtualQueue()
        self._server = VirtualQueue()
        self._downlink = VirtualQueue()
        self._plans: dict[tuple[str, int], Plan] = {}
        """By model version and tier."""

    def judge(self, request: Request) -> BaselinesOnTime:
        """Pass a request that has just arrived through the queues of both baselines."""
        return BaselinesOnTime(self._run_on_device(request), self._run_on_server(request))

    def _find_plan(self, hosted: HostedModel, tier: int) -> Plan:
        key = hosted.version, tier
        if key not in self._plans:
            self._plans[key] = hosted.plan(decide_baseline(hosted.manifest, tier))
        return self._plans[key]

    def _run_on_device(self, request: Request) -> bool:
        if self._node.is_sick:
            return False

        at_s = request.arrived_at_s
        hosted = request.hosted
        scheduler = self._node.scheduler
        plan = self._find_plan(hosted, DEVICE)
        compute_s = scheduler.estimate_s(request, plan, at_s)
        if self._device.find_start_s(at_s) + compute_s > request.due_at_s:
            return False

        capacity = scheduler.capacities.find(hosted).report(pressure=0.0, at_s=at_s)
        self._device.add(at_s, compute_load_s(compute_s, capacity, request.deadline_s))
        return True

    def _run_on_server(self, request: Request) -> bool:
        up = self._node.peers.up
        if up is None or not up.takes_work:
            return False
        tier = CLOUD if up.leads_to_cloud else EDGE
        server = up.servers.get(TIERS[tier])
        if server is None or server.is_sick:
            return False

        # What the request needs of each queue.
        at_s = request.arrived_at_s
        hosted = request.hosted
        estimator = self._node.pipeline.estimator
        plan = self._find_plan(hosted, tier)
        response_bytes = estimator.sizes.estimate_response_bytes(request)
        link = assume_downlink(up.view_link(at_s), response_bytes)
        upload_s = (request.input_bytes + HEADER_BYTES) / link.rate_bytes_per_s
        compute_s = estimator.estimate_server(Attempt(request, plan), up, tier).expected_s
        download_s = link.expect_response_s(response_bytes)

        # The other devices would send all their requests too. Only congestion shows a shared link.
        server_factor = estimate_server_factor(up)
        link_factor = estimate_fleet_factor(up) if up.is_congested else 1.0
        others_backlog_s = server.backlog_s * min(1.0, up.others_load)

        # An overdue acknowledgement shows an outage before the server counts as lost.
        sent_at_s = at_s + link.overdue_s
        arrives_at_s = self._uplink.find_start_s(sent_at_s, link_factor) + upload_s + link.delay_s
        starts_at_s = self._server.find_start_s(arrives_at_s, server_factor)
        computed_at_s = max(starts_at_s, arrives_at_s + others_backlog_s) + compute_s
        returned_at_s = self._downlink.find_start_s(computed_at_s, link_factor) + download_s
        if returned_at_s + link.delay_s > request.due_at_s:
            return False

        load_s = compute_load_s(compute_s, server.get_capacity(hosted.version), request.deadline_s)
        self._uplink.add(sent_at_s, upload_s, link_factor)
        self._server.add(arrives_at_s, load_s, server_factor)
        self._downlink.add(computed_at_s, download_s, link_factor)
        return True
