"""The observer of a device: it builds the observation on which a policy decides, from estimates and the other nodes' reports."""

from __future__ import annotations

import math
from collections.abc import Mapping

import msgspec

from drlctl.runtime.energy.radio import Radio
from drlctl.runtime.inference.tenancy import Refusal
from drlctl.runtime.messages import TIERS, Decision, JobView, LinkView, NodeTelemetry, NodeView, Observation, Tier, Trends, client_of
from drlctl.runtime.messages.telemetry import NO_CONTENTION
from drlctl.runtime.node.device.hedging import device_only
from drlctl.runtime.node.device.request import DeviceRequest
from drlctl.runtime.node.machine import NodeMachine
from drlctl.runtime.protocol.admission import refusal_if_late
from drlctl.runtime.protocol.peers import heartbeat, link_estimate
from drlctl.runtime.protocol.peers.connection import Connection
from drlctl.runtime.protocol.peers.contention import contention_of
from drlctl.runtime.protocol.queue.estimates import PayloadSizes
from drlctl.runtime.protocol.reports.trends import ARRIVAL_SMOOTHING_S, next_trends
from drlctl.runtime.protocol.task import Task

UNKNOWN_LINK = LinkView(rate_bytes_per_s=1e6, delay_s=0.0, outstanding_bytes=0.0, age_s=1e3)
UNKNOWN_NODE = NodeView(backlog_s=0.0, num_waiting=0, num_own=0, age_s=1e3, reachable=False)
SAFETY = 1.5
"""Factor on the time to notice a loss, because the device may be slower than expected after a pause."""


class Observer:
    """The device's estimates: of arrivals, of trends, and of the load that its unfinished `requests` cause."""

    def __init__(self, node: NodeMachine, requests: Mapping[int, DeviceRequest], radio: Radio) -> None:
        self._node = node
        self._requests = requests
        self._radio = radio
        self.reset()

    def reset(self) -> None:
        """Forget all estimates."""
        self.sizes = PayloadSizes()
        self.trends = Trends()
        self._trends_at_s = 0.0
        self._arrivals_per_s = 0.0
        self._arrived_at_s = -math.inf

    def arrived(self, at_s: float) -> None:
        """Count a request for the arrival rate. That includes refused and skipped requests; the gaps of the trends do not."""
        gap_s = at_s - self._arrived_at_s
        self._arrivals_per_s = self._arrivals_per_s * math.exp(-gap_s / ARRIVAL_SMOOTHING_S) + 1 / ARRIVAL_SMOOTHING_S
        self._arrived_at_s = at_s

    def asked(self, observation: Observation, at_s: float) -> None:
        """A policy gets this observation, so it counts for the trends."""
        self.trends = observation.trends
        self._trends_at_s = at_s

    # ------------------------------------------------------------ before the decision

    def observe(self, request: DeviceRequest, job: JobView | None, at_s: float) -> Observation:
        """The observation for a request. `job`: the training job beside it."""
        task = request.task
        up = self._node.peers.up
        unsent_bytes = sum(other.uplink_bytes for other in self._requests.values() if not other.task.handed_at_s)
        links = up.link_views(at_s, unsent_bytes + up.outstanding_bytes) if up is not None else ()
        uplink, wan = (*links, UNKNOWN_LINK, UNKNOWN_LINK)[:2]
        if job is not None and job.outstanding_bytes:  # the bytes of a large update count in full until it is acknowledged
            uplink = msgspec.structs.replace(uplink, overdue_s=0.0)
        nodes = self._node_views(task, at_s)
        neighbours_load = up.others_load if up is not None else 0.0
        gap_s = max(0.0, at_s - self._trends_at_s) if self.trends.num_requests else request.submit.deadline_s
        client = self._node.clients.get(client_of(task.request_id))
        return Observation(
            request_id=task.request_id,
            model=task.model,
            at_s=max(0.0, at_s - client.epoch_s) if client is not None else at_s,
            deadline_s=max(0.0, task.expires_at_s - at_s),
            num_in_flight=len(self._requests) - (task.request_id in self._requests),
            arrival_rate_per_s=self._arrivals_per_s,
            nodes=nodes,
            links=(uplink, msgspec.structs.replace(wan, outstanding_bytes=sum(other.wan_bytes for other in self._requests.values()))),
            neighbours_load=neighbours_load,
            radio_idle_s=self._radio.idle_s(at_s),
            trends=next_trends(self.trends, gap_s, uplink.rate_bytes_per_s, nodes[1].backlog_s, neighbours_load),
            file_bytes=request.file_bytes,
            tensor_bytes=request.tensor_bytes,
            max_similarity=request.max_similarity,
            difficulty=request.difficulty,
            job=job,
            version=task.hosted.version,
            contention=_contention(up, nodes, wan) if up is not None and any(up.others_shares) else NO_CONTENTION,
        )

    def _node_views(self, task: Task, at_s: float) -> tuple[NodeView, NodeView, NodeView]:
        own = [sum(tiers) for tiers in zip(*(request.computes_on for request in self._requests.values()), strict=True)] or [0, 0, 0]
        known = {node.tier: node for node in self._node.telemetry(at_s)}
        for tier in self._avoided(task, at_s):
            known.pop(tier, None)
        device, edge, cloud = (_node_view(known[tier], own[index]) if tier in known else UNKNOWN_NODE for index, tier in enumerate(TIERS))
        return device, edge, cloud

    def _avoided(self, task: Task, at_s: float) -> list[Tier]:
        """Tiers with another version of the model, and doubtful ones if the device itself could answer in time.

        A tier is doubtful if it has failed lately. After a pause all are, unless there is time to notice their loss and then compute.
        """
        node = self._node
        if node.peers.above is None:
            return []
        up = node.peers.above.connection
        avoided = node.peers.above.breakers.avoided(at_s)
        if avoided or up.heartbeat.is_unconfirmed:
            spare_s = self._spare_s(task, at_s)
            if spare_s < 0:
                avoided = []
            elif up.heartbeat.is_unconfirmed and spare_s < SAFETY * heartbeat.patience_s(up.heartbeat, up.estimate):
                avoided = ["edge", "cloud"]
        other = up.other_version(task.model, task.hosted.version, with_cloud=True)
        return avoided if other is None else [*avoided, other.tier, "cloud"]  # the way to the cloud leads through the edge

    def _spare_s(self, task: Task, at_s: float) -> float:
        """The time that would be left if the device computed the whole network now."""
        scheduler = self._node.scheduler
        alone_s = scheduler.pace.usual * scheduler.expected_s(task.hosted, device_only(task.hosted.manifest))
        return task.expires_at_s - at_s - alone_s - scheduler.expected_wait_s(task.tenant, at_s)

    # ------------------------------------------------------------ after the decision

    def decided(self, request: DeviceRequest, decision: Decision, at_s: float) -> None:
        """Note the load that a decision causes, for later observations, and how long it can wait for an edge after a pause."""
        p, q = decision.cuts
        hosted = request.task.hosted
        end = hosted.manifest.end(decision)
        request.computes_on = (p > 0, q > p, end > q)
        request.uplink_bytes = self.sizes.expected_bytes(hosted, decision, p, request.file_bytes) if p < end else 0
        request.wan_bytes = self.sizes.expected_bytes(hosted, decision, q, request.file_bytes) if q < end else 0
        up = self._node.peers.up
        if up is not None and up.heartbeat.is_unconfirmed and p < end:
            heartbeat.confirm_within(up.heartbeat, up.estimate, self._spare_s(request.task, at_s) / SAFETY, at_s)

    def late_above(self, request: DeviceRequest, decision: Decision, at_s: float) -> Refusal | None:
        """Refuse a request that would wait too long on edge or cloud, behind this device's own requests.

        The tiers refuse requests too, and know their whole queues. But each request that they refuse costs messages.
        """
        up = self._node.peers.up
        if not request.uplink_bytes or up is None or not self._node.identity.tenancy.admission:
            return None
        scheduler = self._node.scheduler
        hosted = request.task.hosted
        computing_s = scheduler.computing_above_s(hosted, decision)
        needed_s = scheduler.pace.least(at_s) * scheduler.expected_s(hosted, decision)
        needed_s += up.sending_s(request.uplink_bytes, at_s) + scheduler.time_above_s(hosted, decision)
        left_s = request.task.expires_at_s - at_s
        lag_s = link_estimate.lag_s(up.estimate, max(0.0, left_s - needed_s), at_s)
        wait_s = 0.0
        for index, (own_s, cores) in enumerate(zip(computing_s, up.cores, strict=False)):
            if own_s:
                earlier_s = sum(other.above_s[index] for other in self._requests.values() if other.above_s) / cores
                before_s = needed_s - sum(computing_s[index:])  # until it is there, and for the last answer to come back
                wait_s = max(wait_s, earlier_s - before_s - lag_s)
        request.above_s = tuple(computing_s)
        return refusal_if_late(wait_s, needed_s, left_s - lag_s)


def _contention(up: Connection, nodes: tuple[NodeView, NodeView, NodeView], wan: LinkView) -> tuple[float, float, float]:
    edge_share, cloud_share = (*up.others_shares, 0.0)[:2]
    edge_jobs, cloud_jobs = (*(node.mean_jobs for node in up.last_telemetry), 0.0, 0.0)[:2]
    edge_waiting, cloud_waiting = (max(0, node.num_waiting) for node in nodes[1:])
    return contention_of(edge_share, cloud_share, edge_jobs, wan.mean_jobs, cloud_jobs, edge_waiting, cloud_waiting)


def _node_view(node: NodeTelemetry, num_own: int) -> NodeView:
    return NodeView(backlog_s=node.backlog_s, num_waiting=node.num_waiting, num_own=num_own, age_s=node.age_s, loaded=node.loaded)
