"""The observer of a device: it builds the observation on which a policy decides, from estimates and the other nodes' reports.

For each request, `observe` comes before the decision. After it, `note_load` records the expected load in the request, and
`refuse_if_late_above` applies admission control to that load. Trends are moving averages over the device's last requests.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

import msgspec

from drlctl.runtime.accounts import compute_prices
from drlctl.runtime.energy.radio import Radio
from drlctl.runtime.inference.tenancy import Refusal
from drlctl.runtime.messages import Decision, JobView, Observation, Trends, extract_client
from drlctl.runtime.node.device.ledger import Ledger
from drlctl.runtime.node.device.request import DeviceRequest, expect_backlogs
from drlctl.runtime.node.device.routes import Routes, make_node_view
from drlctl.runtime.node.machine import NodeMachine
from drlctl.runtime.protocol.admission import refuse_if_late
from drlctl.runtime.protocol.peers import link_estimate
from drlctl.runtime.protocol.queue.estimates import PayloadSizes
from drlctl.runtime.protocol.reports.trends import ARRIVAL_SMOOTHING_S, advance_trends
from drlctl.runtime.topology import Topology


class Observer:
    """The device's estimates: of arrivals, of trends, and of the load that its unfinished `requests` cause."""

    def __init__(self, node: NodeMachine, topology: Topology, requests: Mapping[int, DeviceRequest], radio: Radio, ledger: Ledger) -> None:
        self._ledger = ledger
        self._node = node
        self._requests = requests
        self._radio = radio
        self._own_cores = node.identity.cores if topology.devices else 0
        """The cores that observations report. Only a scenario with unequal devices needs them; 0 means as in the cost model."""
        self.routes = Routes(node, topology, requests)
        self.reset()

    def reset(self) -> None:
        """Forget all estimates."""
        self.sizes = PayloadSizes()
        self.trends = Trends()
        self.routes.reset()
        self._trends_at_s = 0.0
        self._arrivals_per_s = 0.0
        self._arrived_at_s = -math.inf

    def count_arrival(self, at_s: float) -> None:
        """Count a request for the arrival rate. That includes refused and skipped requests; the gaps of the trends do not."""
        gap_s = at_s - self._arrived_at_s
        self._arrivals_per_s = self._arrivals_per_s * math.exp(-gap_s / ARRIVAL_SMOOTHING_S) + 1 / ARRIVAL_SMOOTHING_S
        self._arrived_at_s = at_s

    def update_trends(self, observation: Observation, at_s: float) -> None:
        """Take over the trends of an observation. Called only for observations on which a decision is requested."""
        self.trends = observation.trends
        self._trends_at_s = at_s

    # ------------------------------------------------------------ before the decision

    def observe(self, request: DeviceRequest, job: JobView | None, at_s: float) -> Observation:
        """The observation for a request. `job`: the training job beside it."""
        task = request.task
        route, routes = self.routes.choose(request, at_s)
        uplink = route.uplink
        if job is not None and job.outstanding_bytes:  # the bytes of a large update count in full until it is acknowledged
            uplink = msgspec.structs.replace(uplink, overdue_s=0.0)
        own = self._node.make_own_telemetry(at_s)
        # Admission control judges by the latest computations, and a policy by the reported speed. So the excess is shown as backlog.
        if request.is_of_application:  # not of an episode or an audit
            own = msgspec.structs.replace(own, backlog_s=own.backlog_s + self._node.scheduler.expect_excess_s(at_s))
        device = make_node_view(own, sum(other.computes_on[0] for other in self._requests.values()), own.time_factor, self._own_cores)
        if self.trends.num_requests:
            gap_s = max(0.0, at_s - self._trends_at_s)
        else:
            # The first request has no gap, so its deadline stands in.
            gap_s = request.submit.deadline_s
        client = self._node.clients.get(extract_client(task.request_id))
        return Observation(
            request_id=task.request_id,
            model=task.model,
            at_s=max(0.0, at_s - client.epoch_s) if client is not None else at_s,
            deadline_s=max(0.0, task.expires_at_s - at_s),
            num_in_flight=len(self._requests) - (task.request_id in self._requests),
            arrival_rate_per_s=self._arrivals_per_s,
            nodes=(device, route.edge, route.cloud),
            links=(uplink, route.wan),
            neighbours_load=route.neighbours_load,
            radio_idle_s=self._radio.measure_idle_s(at_s),
            trends=advance_trends(self.trends, gap_s, uplink.rate_bytes_per_s, route.edge.backlog_s, route.neighbours_load),
            file_bytes=request.file_bytes,
            tensor_bytes=request.tensor_bytes,
            answer_bytes=request.answer_bytes,
            max_similarity=request.max_similarity,
            job=job,
            version=task.hosted.version,
            contention=route.contention,
            route=route.name,
            routes=routes,
            num_other_devices=route.num_other_devices,
            prices=compute_prices(self._ledger.balance),
        )

    # ------------------------------------------------------------ after the decision

    def note_load(self, request: DeviceRequest, decision: Decision, at_s: float) -> None:
        """Note the load that a decision causes, for later observations."""
        p, q = decision.cuts  # the device computes the stages before p, the edge those before q, and the cloud the rest
        hosted = request.task.hosted
        end = hosted.manifest.end(decision)
        request.computes_on = (p > 0, q > p, end > q)
        request.uplink_bytes = self.sizes.estimate_bytes(hosted, decision, p, request.file_bytes) if p < end else 0
        uses_wan = q < end and not self.routes.is_direct(request.task)
        request.wan_bytes = self.sizes.estimate_bytes(hosted, decision, q, request.file_bytes) if uses_wan else 0
        if p < end:
            self.routes.note_offload(request, decision, at_s)
            if (up := self._node.peers.find_connection(request.task)) is not None:
                request.above_s = self._node.scheduler.expect_loads_above(hosted, decision, up)

    def refuse_if_late_above(self, request: DeviceRequest, decision: Decision, at_s: float) -> Refusal | None:
        """Refuse a request that would wait too long on edge or cloud, behind this device's own requests.

        The backlogs are those that the policy has seen, but the work of others does not count.
        The tiers refuse requests too, and know their whole queues. But each request that they refuse costs messages.
        """
        up = self._node.peers.find_connection(request.task)
        if not request.uplink_bytes or up is None or not self._node.identity.tenancy.admission:
            return None
        scheduler = self._node.scheduler
        hosted = request.task.hosted
        computing_s = scheduler.estimate_work_above_s(hosted, decision, up)
        needed_s = scheduler.pace.estimate_least(at_s) * scheduler.estimate_s(hosted, decision)
        needed_s += up.estimate_sending_s(request.uplink_bytes, at_s) + scheduler.estimate_time_above_s(hosted, decision, up)
        left_s = request.task.expires_at_s - at_s
        lag_s = link_estimate.estimate_lag_s(up.estimate, max(0.0, left_s - needed_s), at_s)  # a reserve for jitter
        same_route = [other for other in self._requests.values() if other.above_s and other.task.route == request.task.route]
        wait_s = 0.0
        # Index 0 is the edge, and 1 the cloud. `above_s` has the seconds that a request adds to their backlogs.
        for index, backlog_s in enumerate(expect_backlogs(up, request, same_route, at_s)):
            if request.above_s[index]:
                own_s = sum(other.above_s[index] for other in same_route if other is not request)
                before_s = needed_s - sum(computing_s[index:])  # until it is there, and for the last answer to come back
                wait_s = max(wait_s, min(backlog_s, own_s) - before_s - lag_s)
        return refuse_if_late(wait_s, needed_s, left_s - lag_s)
