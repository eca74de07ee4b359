"""The observer of a device: it builds the observation on which a policy decides.

Trends are moving averages over the last requests.
"""

from __future__ import annotations

import math
from typing import Any, Protocol

from msgspec.structs import replace

from drlctl.runtime.core.accounts import compute_prices
from drlctl.runtime.core.device.dispatcher import Dispatcher
from drlctl.runtime.core.device.ledger import Ledger
from drlctl.runtime.core.device.request import DeviceRequest
from drlctl.runtime.core.device.routes import Routes
from drlctl.runtime.core.device.safety_net import SafetyNet
from drlctl.runtime.core.events import Instruction
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.node_spec import DEVICE
from drlctl.runtime.core.reports import track_record
from drlctl.runtime.core.reports.trends import ARRIVAL_SMOOTHING_S, advance_trends
from drlctl.runtime.core.request import Failed, Response
from drlctl.runtime.core.topology import Topology
from drlctl.runtime.core.video.offers import list_offers
from drlctl.runtime.energy.radio import Radio
from drlctl.runtime.messages import JobView, NodeView, Observation, Trends
from drlctl.runtime.messages.common import LossLevel
from drlctl.runtime.messages.telemetry import NO_PRICES, RecentOutcomes
from drlctl.runtime.transport.codecs import PACKED


class ObservedJob(Protocol):
    """The training job beside a device's requests, as policies see and control it."""

    def view(self, at_s: float) -> JobView | None:
        """The state of the training job; None if there is no job."""

    def set_tau(self, tau: int, at_s: float) -> list[Instruction]:
        """Apply the `tau` of a decision to the training job."""


class Observer:
    """Describes a device's queue, its routes and its arrivals."""

    def __init__(
        self,
        node: NodeMachine,
        dispatcher: Dispatcher,
        routes: Routes,
        net: SafetyNet,
        *,
        radio: Radio,
        ledger: Ledger,
    ) -> None:
        self.job: ObservedJob | None = None
        self.routes = routes
        self._dispatcher = dispatcher
        self._ledger = ledger
        self._net = net
        self._node = node
        self._radio = radio
        self.reset()

    def configure(self, topology: Topology) -> None:
        """Use these settings from now on."""
        self.routes.configure(topology)
        self._own_cores = self._node.spec.cores if topology.devices else 0
        """The cores that observations report.

        Only a scenario with unequal devices needs them; 0 means as in the cost model.
        """

    def reset(self) -> None:
        """Forget all estimates."""
        self.trends = Trends()
        self._record = track_record.TrackRecord()
        self.routes.reset()
        self._arrivals_per_s = 0.0
        self._arrived_at_s = -math.inf

    def count_arrival(self, at_s: float) -> float:
        """Count a request for the arrival rate.

        Returns the time since the previous one; infinite for the first.
        """
        gap_s = at_s - self._arrived_at_s
        decay = math.exp(-gap_s / ARRIVAL_SMOOTHING_S)
        self._arrivals_per_s = self._arrivals_per_s * decay + 1 / ARRIVAL_SMOOTHING_S
        self._arrived_at_s = at_s
        return gap_s

    def note_end(self, request: DeviceRequest, end: Response | Failed, at_s: float) -> None:
        """Add a client's request to the track record, before its attempts are cancelled."""
        if isinstance(end, Failed) and end.status == "bad_input":
            return
        is_miss = isinstance(end, Failed) or request.measure_age_s(at_s) > request.deadline_s
        track_record.add_verdict(self._record, is_miss)

        answered = request.computed
        if answered is not None and answered.batch == 1 and answered.plan.has_stages[DEVICE]:
            scheduler = self._node.scheduler
            slowdown = scheduler.capacities.find(request.hosted).slowdown.usual
            usual_s = slowdown * scheduler.estimate_work_s(request, answered.plan)
            took_s = answered.computed_at_s - answered.started_at_s
            track_record.add_job(self._record, took_s, usual_s)

        first = request.first
        if first is None or request.is_late:
            return
        if first.state == "upstream" or (first is answered and first.answered_at_s):
            late_s = at_s - first.estimate.expected_at_s
            track_record.add_offload(self._record, late_s, request.deadline_s)

    def observe(
        self, request: DeviceRequest, at_s: float, max_loss: LossLevel = LossLevel.DEGRADED
    ) -> tuple[bytes | None, Observation]:
        """The route that a request takes unless its decision names another, and its observation."""
        node = self._node
        address, route, routes = self.routes.choose(request, at_s)
        job = self.job.view(at_s) if self.job is not None else None
        uplink = route.uplink

        # The bytes of a large update count in full until it is acknowledged.
        if job is not None and job.outstanding_bytes:
            uplink = replace(uplink, overdue_s=0.0)

        device = self._view_device(request, at_s)
        trends = advance_trends(
            self.trends,
            self._find_gap_s(request),
            uplink.rate_bytes_per_s,
            route.edge.backlog_s,
            route.neighbours_load,
        )

        frame_gap_s = trends.gap_s * request.video.stream.speed if request.video else 0.0
        peer = node.peers.find(address)
        offers = for_video = list_offers(request, peer, uplink, frame_gap_s, at_s)
        if peer is not None:
            offers += node.pipeline.estimator.sizes.compact.list_offers(request, peer.connection)
        return address, Observation(
            **self._describe_demand(request, at_s),
            model=request.hosted.manifest.model,
            nodes=(device, route.edge, route.cloud),
            links=(uplink, route.wan),
            neighbours_load=route.neighbours_load,
            radio_idle_s=self._radio.measure_idle_s(at_s),
            trends=trends,
            response_bytes=node.pipeline.estimator.sizes.estimate_response_bytes(request),
            max_similarity=request.max_similarity,
            job=job,
            version=request.hosted.version,
            contention=route.contention,
            route=route.name,
            routes=routes,
            num_other_devices=route.num_other_devices,
            prices=compute_prices(self._ledger.balance) if self._ledger.has_prices else NO_PRICES,
            max_loss=max_loss,
            pressure=self._find_pressure(request, address),
            offers=offers,
            frame_gap_s=frame_gap_s if for_video else 0.0,
            reserve_s=0.0 if request.claim is None else request.claim.reserve_s,
            spare_s=0.0 if request.claim is None else self._net.find_spare_s(request, at_s),
            is_late=request.is_late,
            grace_s=0.0 if request.is_late else request.submit.grace_s,
            outcomes=RecentOutcomes(*track_record.summarise(self._record)),
        )

    def repeat(self, earlier: Observation, request: DeviceRequest, at_s: float) -> Observation:
        """A request's observation, with the machines and links as an earlier one has seen them."""
        uplink, _ = earlier.links
        _, edge, _ = earlier.nodes
        trends = advance_trends(
            self.trends,
            self._find_gap_s(request),
            uplink.rate_bytes_per_s,
            edge.backlog_s,
            earlier.neighbours_load,
        )
        return replace(earlier, trends=trends, **self._describe_demand(request, at_s))

    def _describe_demand(self, request: DeviceRequest, at_s: float) -> dict[str, Any]:
        """The fields of an observation that describe its request, and the others around it."""
        in_flight = self._node.pipeline.requests
        takes_images = request.hosted.manifest.images is not None
        has_tensor = (takes_images or request.payload.codec == PACKED) and not request.is_file
        return {
            "request_id": request.request_id,
            "at_s": max(0.0, at_s - request.caller.epoch_s),
            "deadline_s": max(0.0, request.due_at_s - at_s),
            "waited_s": request.submit.waited_s + max(0.0, at_s - request.arrived_at_s),
            "file_bytes": request.input_bytes if request.is_file else 0,
            "tensor_bytes": request.input_bytes if has_tensor else 0,
            "input_scale": request.scale,
            "num_in_flight": len(in_flight) - (request.request_id in in_flight),
            "arrival_rate_per_s": self._arrivals_per_s,
        }

    def _view_device(self, request: DeviceRequest, at_s: float) -> NodeView:
        """The device's own queue, as a request finds it."""
        scheduler = self._node.scheduler
        own = scheduler.list_own()
        wait_s = self._dispatcher.estimate_device_wait_s(request, at_s)
        # The queue judges by the latest computations, and a policy by the reported speed. So the
        # excess is shown as backlog.
        excess_s = scheduler.expect_excess_s(request, at_s)
        return NodeView(
            backlog_s=wait_s + excess_s,
            num_waiting=[attempt.state for attempt in own].count("queued"),
            num_own=len(own),
            age_s=0.0,
            time_factor=self._node.spec.time_factor,
            cores=self._own_cores,
            batch_gain=scheduler.capacities.find(request.hosted).batch_gain,
        )

    def _find_gap_s(self, request: DeviceRequest) -> float:
        """The time since the previous request. For the first one, its deadline stands in."""
        if self.trends.num_requests and request.gap_s < math.inf:
            return request.gap_s
        return request.submit.deadline_s

    def _find_pressure(self, request: DeviceRequest, route: bytes | None) -> float:
        """The highest pressure that a route's servers report; 0 without graceful degradation."""
        if not self._node.limits.allowance.has_degradation:
            return 0.0
        peer = self._node.peers.find(route)
        if peer is None:
            return 0.0

        version = request.hosted.version
        servers = peer.connection.servers.values()
        return max([server.get_capacity(version).pressure for server in servers], default=0.0)
