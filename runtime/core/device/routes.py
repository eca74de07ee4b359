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
from collections.abc import Container, Sequence

from msgspec.structs import replace

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.core import routes
from drlctl.runtime.core.device.backups import Backups, decide_device_only
from drlctl.runtime.core.device.dispatcher import Dispatcher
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
    Observation,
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

    def __init__(self, node: NodeMachine, dispatcher: Dispatcher, backups: Backups) -> None:
        self._node = node
        self._dispatcher = dispatcher
        self._backups = backups

    def configure(self, topology: Topology) -> None:
        """Route by this topology from now on."""
        self._topology = topology
        self.reset()

    def reset(self) -> None:
        """Forget earlier requests."""
        self._router: routes.Router | None = None
        self._last_turns: dict[bytes, int] = {}
        """Address of a route -> the router's turn in which the route was last chosen."""

    def choose(
        self, request: DeviceRequest, at_s: float
    ) -> tuple[bytes | None, RouteView, tuple[RouteView, ...]]:
        """Choose the route of a request: a server's, unless a neighbour pays (borrowing.py).

        Returns:
            The route's address for `Attempt.route`, the view of the route, and the views of all
            routes if there are several. Of the neighbours, only a chosen one is among them.
        """
        address, view, views = self._choose_server(request, at_s)
        if not self._node.peers.neighbours:
            return address, view, views

        server = self._node.peers.find(address) if view.edge.reachable else None
        neighbour = self._dispatcher.find_neighbour(request, server, at_s)
        if neighbour is None:
            return address, view, views

        chosen = self._view(neighbour, request, neighbour.breakers.list_avoided(at_s), at_s)
        of_servers = views or ((view,) if view.name else ())
        return neighbour.name, chosen, (*of_servers, chosen) if of_servers else ()

    def _choose_server(
        self, request: DeviceRequest, at_s: float
    ) -> tuple[bytes | None, RouteView, tuple[RouteView, ...]]:
        peers = self._node.peers.routes
        if not peers:
            return None, NO_ROUTE, ()
        if len(peers) == 1:
            peer = peers[0]
            view = self._view(peer, request, peer.breakers.list_avoided(at_s), at_s)
            return peer.connection.name, view, ()

        failing = [peer.breakers.list_avoided(at_s) for peer in peers]
        views = [
            self._view(peer, request, avoided, at_s)
            for peer, avoided in zip(peers, failing, strict=True)
        ]
        usable = _list_usable(views, failing)
        candidates = [self._make_route(peers[index], views[index]) for index in usable]

        router = self._find_router(request)
        scores = [
            routes.score(router, candidate, place, len(candidates))
            for place, candidate in enumerate(candidates)
        ]
        best_place = scores.index(min(scores))
        best = usable[best_place]

        routes.note_choice(router, candidates[best_place])
        self._last_turns = {peer.name: self._last_turns.get(peer.name, 0) for peer in peers}
        self._last_turns[peers[best].name] = router.turn
        return peers[best].name, views[best], tuple(views)

    def _find_router(self, request: DeviceRequest) -> routes.Router:
        """The device's router. The first request creates it, because it needs a deadline."""
        if self._router is None:
            topology = self._topology
            self._router = routes.make_router(
                topology.routing,
                self._node.spec.name,
                topology.num_devices,
                request.submit.deadline_s,
            )
        return self._router

    def choose_unseen(self, request: DeviceRequest, at_s: float) -> bytes | None:
        """The route of a request that has its decision already, and so needs no observation."""
        if self._node.peers.further:
            return self._choose_server(request, at_s)[0]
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
            addresses = {
                peer.label: peer.name for peer in (*peers.routes, *peers.neighbours.values())
            }
            if decision.route in addresses:
                attempt.route = addresses[decision.route]
            else:
                known = ", ".join(addresses) or "none"
                text = f"the device has no route {decision.route!r}, only {known}"
                attempt.end = Failed("peer_lost", text)
        elif decision.pin is not None and route in peers.neighbours:
            attempt.route = None  # an application without drlctl has no neighbours

        peer = peers.find(attempt.route)
        if peer is None:
            return attempt
        if peer.connection.leads_to_neighbour:  # it passes nothing on
            cuts = decision.cuts[0], request.hosted.manifest.end(decision)
            attempt.plan = request.hosted.plan(replace(decision, cuts=cuts))
            return attempt
        if peer.connection.leads_to_cloud:
            # On the direct route, the cloud also computes the stages of the edge.
            device_cut = decision.cuts[0]
            attempt.plan = request.hosted.plan(replace(decision, cuts=(device_cut, device_cut)))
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

        uplink_bytes = sizes.estimate_bytes(request, decision, decision.cuts[0])
        routes.note_request(router.usual, uplink_bytes, edge_s, wan_bytes, cloud_s)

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
        """A route as the policy sees it. `failing` has the tiers that its breakers avoid."""
        up = peer.connection
        hosted = request.hosted
        load = peer.expect_load(request, at_s)
        ahead = self._sum_work_ahead(request, peer)

        links = up.list_link_views(at_s)
        response_bytes = self._node.pipeline.estimator.sizes.estimate_response_bytes(request)
        uplink = assume_downlink(links[0], response_bytes)
        wan = links[1] if len(links) > 1 else UNKNOWN_LINK

        servers = dict(up.servers) if up.takes_work else {}
        if failing == ["edge"] and len(servers) > 1:
            # Hiding the edge would also close the way to its cloud, so it only looks far too busy.
            load.edge_s = 2 * (request.due_at_s - request.arrived_at_s)
        elif failing:
            # If the device is too slow, a failing tier is the better chance. A sick one is none.
            hidden = failing if self._can_stay(request, at_s) else peer.breakers.sick
            servers = _hide(servers, hidden)

        lacking = up.find_other_version(hosted.manifest.model, hosted.version, with_cloud=True)
        if lacking is not None:  # it has another version of the model
            servers = _hide(servers, (lacking.tier, "cloud"))

        edge = cloud = UNKNOWN_NODE
        if "edge" in servers:
            backlog_s = load.edge_s + ahead.edge_s
            edge = self._view_server(
                up, servers["edge"], hosted, at_s, backlog_s=backlog_s, num_own=load.num_on_edge
            )
        if "cloud" in servers:
            backlog_s = load.cloud_s + ahead.cloud_s
            cloud = self._view_server(
                up, servers["cloud"], hosted, at_s, backlog_s=backlog_s, num_own=load.num_in_cloud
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
            contention=_estimate_contention(up, edge, cloud, wan),
            num_other_devices=up.num_others,
        )

    def _sum_work_ahead(self, request: DeviceRequest, peer: Peer) -> WorkAhead:
        """The work for a route that is still on the device, and will go before a request."""
        dispatcher = self._dispatcher
        ahead = dispatcher.sum_waiting(request, peer) if dispatcher.queues else WorkAhead()

        # Add the attempts that have started, but have not been sent over this link yet.
        for other in self._node.peers.active:
            if other is peer or other.connection in peer.connection.on_same_link:
                for attempt in other.attempts.values():
                    if not attempt.sent_at_s:
                        ahead.uplink_bytes += attempt.estimate.uplink_bytes
        return ahead

    def _can_stay(self, request: DeviceRequest, at_s: float) -> bool:
        """Whether the device can compute the request's fastest backup on time."""
        wait_s = self._dispatcher.estimate_device_wait_s(request, at_s)
        return at_s + wait_s + self._backups.estimate_fastest_s(request, at_s) <= request.due_at_s

    def _view_server(
        self,
        up: Connection,
        server: NodeTelemetry,
        hosted: HostedModel,
        at_s: float,
        *,
        backlog_s: float,
        num_own: int,
    ) -> NodeView:
        """The view of a server.

        A cost model knows only one edge. So if the first server of a route may differ from that
        one, its view also has its speed and its cores.
        """
        age_s = at_s - up.date_report(server) + up.estimate.delay_s
        view = NodeView(
            backlog_s=backlog_s,
            num_waiting=server.num_waiting,
            num_own=num_own,
            age_s=age_s,
            batch_gain=server.batch_gain,
        )

        if up.leads_to_neighbour:
            time_factor = self._compute_neighbour_factor(server, hosted)
            return replace(view, time_factor=time_factor, cores=server.cores)

        is_first = server.tier == "edge" or up.leads_to_cloud
        may_differ = self._node.peers.further or self._topology.edges or server.batch_gain > 1
        if is_first and may_differ:
            time_factor = self._compute_time_factor(server, hosted)
            return replace(view, time_factor=time_factor, cores=server.cores)
        return view

    def _compute_neighbour_factor(self, neighbour: NodeTelemetry, hosted: HostedModel) -> float:
        """A neighbour's time for the full model, relative to that of the home edge.

        If no edge has ever reported, cost models assume the reference times for it.
        """
        slowdown = neighbour.get_slowdown(hosted.version)
        if slowdown is None:  # a simulator has the times of each tier in the manifest
            manifest = hosted.manifest
            on_edge = replace(decide_device_only(manifest), cuts=(0, manifest.num_stages))
            plan = hosted.plan(on_edge)
            ratio = hosted.estimate_rest_on_device_s(plan) / plan.reference_s[EDGE]
            return neighbour.time_factor * (ratio if 0 < ratio < math.inf else 1.0)

        _, *servers = self._node.speeds
        of_edge = servers[0].get_slowdown(hosted.version) if servers else None
        return neighbour.time_factor * slowdown / (of_edge or 1.0)

    def _compute_time_factor(self, server: NodeTelemetry, hosted: HostedModel) -> float:
        """A server's computing time relative to that of the home edge.

        Cost models follow the speeds that the home edge reports.
        """
        # `speeds` begins with the device; without a report from upstream, `server` stands in.
        speeds = self._node.speeds
        home = speeds[1] if len(speeds) > 1 else server
        factor = server.compute_time_factor(home, hosted.version)
        if server.tier == "cloud":
            return factor * compute_cloud_time_factor(hosted.manifest)
        return factor


def hide_neighbour(observation: Observation) -> Observation:
    """An observation whose route is a neighbour, as it would have been without that neighbour."""
    servers = observation.routes[:-1]
    route = servers[0] if servers else NO_ROUTE
    return replace(
        observation,
        nodes=(observation.nodes[0], route.edge, route.cloud),
        links=(route.uplink, route.wan),
        route=route.name,
        routes=servers if len(servers) > 1 else (),
        neighbours_load=route.neighbours_load,
        contention=route.contention,
        num_other_devices=route.num_other_devices,
    )


def _list_usable(views: Sequence[RouteView], failing: Sequence[list[Tier]]) -> list[int]:
    """The indices of the working routes, or else the reachable ones, or else the home edge."""
    reachable = [index for index, view in enumerate(views) if view.edge.reachable]
    if not reachable:
        return [0]
    working = [index for index in reachable if "edge" not in failing[index]]
    return working if working else reachable


def _hide(servers: dict[Tier, NodeTelemetry], tiers: Container[str]) -> dict[Tier, NodeTelemetry]:
    return {tier: server for tier, server in servers.items() if tier not in tiers}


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
    """The jobs of other devices on edge, wan and cloud."""
    if not any(up.others_shares):
        return NO_CONTENTION

    # The zeros stand for tiers that have not reported.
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
