"""A device's views of its routes, and its choice of a route for each request.

The rules are in runtime/core/routes.py.

Before a decision, the Observer calls `choose`. It builds a RouteView for each route: the edge, the
cloud behind it, and their two links. It leaves out the routes that fail, if others remain, and
takes the one with the lowest score. To keep a policy away from a tier, a view shows the tier as
unreachable (UNKNOWN_NODE).


A peer is the first server of a route, and `up` is the connection to it. Its circuit breakers name
the tiers that have failed lately.
"""

from __future__ import annotations

import math

from msgspec.structs import replace

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.core import routes
from drlctl.runtime.core.device.dispatcher import Dispatcher
from drlctl.runtime.core.device.failover import Failover
from drlctl.runtime.core.device.request import DeviceRequest
from drlctl.runtime.core.estimator import WorkAhead, assume_downlink
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.node_spec import CLOUD, DEVICE, EDGE, HostedModel
from drlctl.runtime.core.peers.connection import Connection
from drlctl.runtime.core.peers.contention import compute_contention
from drlctl.runtime.core.peers.table import Peer
from drlctl.runtime.core.request import Attempt, Failed
from drlctl.runtime.core.topology import Topology
from drlctl.runtime.messages import (
    TIERS,
    Decision,
    LinkView,
    NodeTelemetry,
    NodeView,
    RouteView,
    Tier,
)
from drlctl.runtime.messages.telemetry import NO_CONTENTION

UNKNOWN_LINK = LinkView(rate_bytes_per_s=1e6, delay_s=0.0, outstanding_bytes=0.0, age_s=1e3)
UNKNOWN_NODE = NodeView(backlog_s=0.0, num_waiting=0, num_own=0, age_s=1e3, reachable=False)
NO_ROUTE = RouteView(
    name="", edge=UNKNOWN_NODE, cloud=UNKNOWN_NODE, uplink=UNKNOWN_LINK, wan=UNKNOWN_LINK
)


class Routes:
    """Views of a device's routes, and the choice among them."""

    def __init__(
        self, node: NodeMachine, topology: Topology, dispatcher: Dispatcher, failover: Failover
    ) -> None:
        self._node = node
        self._topology = topology
        self._dispatcher = dispatcher
        self._failover = failover
        self.reset()

    def reset(self) -> None:
        """Forget earlier requests."""
        self._router: routes.Router | None = None
        self._last_turns: dict[bytes, int] = {}
        """Address of a route -> the router's turn in which the route was last chosen."""

    def choose(
        self, request: DeviceRequest, at_s: float
    ) -> tuple[bytes | None, RouteView, tuple[RouteView, ...]]:
        """A request's route as `Attempt.route` names it, the view of it, and the views of all
        routes if there are several.
        """
        peers = self._node.peers.routes
        if not peers:
            return None, NO_ROUTE, ()
        if len(peers) == 1:
            return (
                peers[0].connection.name,
                self._view(peers[0], request, peers[0].breakers.list_avoided(at_s), at_s),
                (),
            )

        failing = [peer.breakers.list_avoided(at_s) for peer in peers]
        views = [
            self._view(peer, request, avoided, at_s)
            for peer, avoided in zip(peers, failing, strict=True)
        ]

        # Narrow the routes down. If none is reachable, the home edge (index 0) remains.
        reachable = [index for index, view in enumerate(views) if view.edge.reachable]
        working = [index for index in reachable if "edge" not in failing[index]] or reachable or [0]
        if self._router is None:
            topology = self._topology
            self._router = routes.make_router(
                topology.routing,
                self._node.spec.name,
                topology.num_devices,
                request.submit.deadline_s,
            )

        router = self._router
        candidates = [self._make_route(peers[index], views[index]) for index in working]
        best_place = min(
            range(len(working)),
            key=lambda place: routes.score(router, candidates[place], place, len(working)),
        )
        routes.note_choice(router, candidates[best_place])
        best = working[best_place]
        self._last_turns = {peer.name: self._last_turns.get(peer.name, 0) for peer in peers} | {
            peers[best].name: router.turn
        }
        return peers[best].name, views[best], tuple(views)

    def choose_unseen(self, request: DeviceRequest, at_s: float) -> bytes | None:
        """The route of a request that came with its client's decision, and so needs no observation."""
        if self._node.peers.further:
            return self.choose(request, at_s)[0]
        return None

    def make_attempt(
        self, request: DeviceRequest, decision: Decision, route: bytes | None
    ) -> Attempt:
        """The attempt for a valid decision, on the route that it names, or else on `route`.

        With an unknown name, it has failed already.
        """
        peers = self._node.peers
        attempt = Attempt(request, request.hosted.plan(decision), route)
        if attempt.plan.top == DEVICE:
            return attempt
        if decision.route:
            named = {peer.label: peer.name for peer in peers.routes}
            attempt.route = named.get(decision.route, route)
            if decision.route not in named:
                attempt.end = Failed(
                    "peer_lost",
                    f"the device has no route {decision.route!r}, only"
                    f" {', '.join(named) or 'none'}",
                )
        if (peer := peers.find(attempt.route)) is not None:
            # On the direct route, the cloud also computes the stages of the edge.
            if peer.connection.leads_to_cloud:
                attempt.plan = request.hosted.plan(
                    replace(decision, cuts=(decision.cuts[0], decision.cuts[0]))
                )
            if self._router is not None:
                self._note_offload(self._router, attempt, peer.connection)
        return attempt

    def _note_offload(self, router: routes.Router, attempt: Attempt, up: Connection) -> None:
        """Update the usual request, by which the router compares routes."""
        request = attempt.request
        decision = attempt.plan.decision
        sizes = self._node.pipeline.estimator.sizes
        slowdowns = {
            node.tier: node.get_slowdown(request.hosted.version) for node in self._node.speeds
        }
        edge_s, cloud_s = (
            attempt.plan.reference_s[tier] * request.scale * (slowdowns.get(TIERS[tier]) or 1.0)
            for tier in (EDGE, CLOUD)
        )
        wan_bytes = 0
        if up.leads_to_cloud:
            # The router takes this cloud for an edge, and counts an edge's work in seconds of the
            # usual edge machine.
            edge_s = cloud_s / self._compute_time_factor(up.last_telemetry[0], request.hosted)
            cloud_s = 0.0
        elif attempt.plan.top == CLOUD:
            wan_bytes = sizes.estimate_bytes(request, decision, decision.cuts[1])

        routes.note_request(
            router.usual,
            sizes.estimate_bytes(request, decision, decision.cuts[0]),
            edge_s,
            wan_bytes,
            cloud_s,
        )

    def _make_route(self, peer: Peer, view: RouteView) -> routes.Route:
        """A route in the form that `routes.score` takes."""
        return routes.Route(
            edge=routes.make_leg(view.uplink, view.edge.backlog_s, view.edge.time_factor),
            cloud=routes.make_leg(view.wan, 0.0, 1.0),
            reaches_cloud=view.cloud.reachable,
            is_direct=peer.connection.leads_to_cloud,
            cores=max(view.edge.cores, 1) * view.edge.batch_gain,
            num_own=len(peer.attempts) + self._dispatcher.count_waiting(peer),
            edge_jobs=view.contention[0],
            last_turn=self._last_turns.get(peer.name, 0),
        )

    # ------------------------------------------------------------ views

    def _view(
        self, peer: Peer, request: DeviceRequest, failing: list[Tier], at_s: float
    ) -> RouteView:
        """A route as the policy sees it for this request.

        `failing`: the tiers that the route's circuit breakers avoid.
        """
        up = peer.connection
        hosted = request.hosted
        load = peer.expect_load(request, at_s)
        ahead = (
            self._dispatcher.sum_waiting(request, peer) if self._dispatcher.queues else WorkAhead()
        )
        for other in self._node.peers.active:
            if other is peer or other.connection in up.on_same_link:
                for attempt in other.attempts.values():
                    if not attempt.sent_at_s:
                        ahead.uplink_bytes += attempt.estimate.uplink_bytes

        # The wan is unknown if the peer has reported none.
        uplink, wan = (*up.list_link_views(at_s), UNKNOWN_LINK)[:2]
        uplink = assume_downlink(
            uplink, self._node.pipeline.estimator.sizes.estimate_response_bytes(request)
        )
        servers = dict(up.servers) if up.takes_work else {}
        if failing == ["edge"] and len(servers) > 1:
            # Hiding the edge would also close the way to its cloud.
            load.edge_s = 2 * (request.due_at_s - request.arrived_at_s)
        elif failing:
            # If the device is too slow, a failing tier is the better chance. A sick one is none.
            hidden = failing if self._can_stay(request, at_s) else peer.breakers.sick
            servers = {tier: node for tier, node in servers.items() if tier not in hidden}
        if (
            lacking := up.find_other_version(hosted.manifest.model, hosted.version, with_cloud=True)
        ) is not None:
            servers = {
                tier: node for tier, node in servers.items() if tier not in (lacking.tier, "cloud")
            }

        edge = cloud = UNKNOWN_NODE
        if "edge" in servers:
            edge = self._view_server(
                up, servers["edge"], load.edge_s + ahead.edge_s, load.num_on_edge, hosted, at_s
            )
        if "cloud" in servers:
            cloud = self._view_server(
                up, servers["cloud"], load.cloud_s + ahead.cloud_s, load.num_in_cloud, hosted, at_s
            )

        # On the direct route, policies see the cloud in the place of the edge.
        if up.leads_to_cloud:
            edge, cloud = cloud, UNKNOWN_NODE

        return RouteView(
            name=peer.label,
            edge=edge,
            cloud=cloud,
            uplink=replace(uplink, outstanding_bytes=uplink.outstanding_bytes + ahead.uplink_bytes),
            wan=replace(wan, outstanding_bytes=load.wan_bytes),
            neighbours_load=up.others_load,
            contention=_estimate_contention(up, edge, cloud, wan)
            if any(up.others_shares)
            else NO_CONTENTION,
            num_other_devices=up.num_others,
        )

    def _can_stay(self, request: DeviceRequest, at_s: float) -> bool:
        wait_s = self._dispatcher.estimate_device_wait_s(request, at_s)
        return at_s + wait_s + self._failover.estimate_backup_s(request, at_s) <= request.due_at_s

    def _view_server(
        self,
        up: Connection,
        server: NodeTelemetry,
        backlog_s: float,
        num_own: int,
        hosted: HostedModel,
        at_s: float,
    ) -> NodeView:
        """The view of a server.

        The first of a route has its own speed and cores if it may differ from a cost model's one
        edge.
        """
        age_s = at_s - up.date_report(server) + up.estimate.delay_s
        view = NodeView(
            backlog_s=backlog_s,
            num_waiting=server.num_waiting,
            num_own=num_own,
            age_s=age_s,
            batch_gain=server.batch_gain,
        )
        if (server.tier == "edge" or up.leads_to_cloud) and (
            self._node.peers.further or self._topology.edges or server.batch_gain > 1
        ):
            return replace(
                view, time_factor=self._compute_time_factor(server, hosted), cores=server.cores
            )
        return view

    def _compute_time_factor(self, server: NodeTelemetry, hosted: HostedModel) -> float:
        """A server's computing time relative to that of the home edge.

        Cost models follow the speeds that the home edge reports.
        """
        # `speeds` begins with the device; without a report from upstream, `server` stands in.
        home = (*self._node.speeds, server)[1]
        factor = server.compute_time_factor(home, hosted.version)
        if server.tier == "cloud":
            return factor * compute_cloud_time_factor(hosted.manifest)
        return factor


def compute_cloud_time_factor(manifest: Manifest) -> float:
    """The full model's expected time in the cloud, divided by its time on an edge.

    They differ only in the simulators' manifests.
    """
    whole = manifest.decide_whole(manifest.full_variant)
    edge_s = manifest.expected_s(replace(whole, cuts=(0, manifest.num_stages)), "edge")
    cloud_s = manifest.expected_s(whole, "cloud")
    if 0 < cloud_s < math.inf and 0 < edge_s < math.inf:
        return cloud_s / edge_s
    return 1.0


def _estimate_contention(
    up: Connection, edge: NodeView, cloud: NodeView, wan: LinkView
) -> tuple[float, float, float]:
    """The jobs of other devices on edge, wan and cloud.

    The zeros stand for tiers that have not reported.
    """
    edge_share, cloud_share = (*up.others_shares, 0.0)[:2]
    edge_jobs, cloud_jobs = (*(node.mean_jobs for node in up.last_telemetry), 0.0, 0.0)[:2]
    return compute_contention(
        edge_share,
        cloud_share,
        edge_jobs,
        wan.mean_jobs,
        cloud_jobs,
        max(0, edge.num_waiting),
        max(0, cloud.num_waiting),
    )
