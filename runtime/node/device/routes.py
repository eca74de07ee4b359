"""A device's views of its routes, and its choice of a route for each request. The rules are in runtime/routes.py.

Before a decision, the Observer calls `choose`. It builds a RouteView for each route: the edge, the cloud behind it, and their two links.
It leaves out the routes that fail, if others remain, and takes the one with the lowest score.
To keep a policy away from a tier, a view shows the tier as unreachable (UNKNOWN_NODE).

After the decision, `take` and `adapt_decision` fit route and decision to each other. `exclude` and `judge` record failures and answers.

A peer is the first server of a route, and `up` is the connection to it. Its circuit breakers name the tiers that have failed lately,
whereas `request.failed_on` has the (address, tier) pairs that have failed this one request.
A request "passes by" an edge if the edge only forwards it to the cloud, which is so if the two cuts are equal.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from msgspec.structs import replace

from drlctl.runtime import routes
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.messages import TIERS, Decision, LinkView, NodeTelemetry, NodeView, RouteView, Tier
from drlctl.runtime.messages.telemetry import NO_CONTENTION
from drlctl.runtime.node.device.hedging import decide_device_only
from drlctl.runtime.node.device.request import DeviceRequest, expect_backlogs
from drlctl.runtime.node.machine import NodeMachine
from drlctl.runtime.protocol.peers import heartbeat
from drlctl.runtime.protocol.peers.connection import Connection
from drlctl.runtime.protocol.peers.contention import compute_contention
from drlctl.runtime.protocol.peers.table import Peer
from drlctl.runtime.protocol.task import Task
from drlctl.runtime.topology import Topology

UNKNOWN_LINK = LinkView(rate_bytes_per_s=1e6, delay_s=0.0, outstanding_bytes=0.0, age_s=1e3)
UNKNOWN_NODE = NodeView(backlog_s=0.0, num_waiting=0, num_own=0, age_s=1e3, reachable=False)
NO_ROUTE = RouteView(name="", edge=UNKNOWN_NODE, cloud=UNKNOWN_NODE, uplink=UNKNOWN_LINK, wan=UNKNOWN_LINK)
SAFETY = 1.5
"""Factor on the time to notice a loss, because the device may be slower than expected after a pause."""


class Routes:
    """Views of a device's routes, and the choice among them. `requests`: the device's unfinished requests."""

    def __init__(self, node: NodeMachine, topology: Topology, requests: Mapping[int, DeviceRequest]) -> None:
        self._node = node
        self._topology = topology
        self._requests = requests
        self._chooses = topology.routing != "home"
        """Whether requests may take other routes than that of the home edge."""
        self.reset()

    def reset(self) -> None:
        """Forget earlier requests."""
        self._router: routes.Router | None = None
        self._last_turns: dict[bytes, int] = {}
        """Address of a route -> the router's turn in which the route was last chosen."""

    def choose(self, request: DeviceRequest, at_s: float) -> tuple[RouteView, tuple[RouteView, ...]]:
        """Give a request its route. Returns the view of it, and those of all routes if there are several."""
        task = request.task
        peers = self._node.peers.routes
        failing = [peer.breakers.list_avoided(at_s) for peer in peers]
        views = [self._view(peer, request, avoided, at_s) for peer, avoided in zip(peers, failing, strict=True)]
        if len(views) < 2:
            task.route = peers[0].name if self._chooses and peers else None
            return views[0] if views else NO_ROUTE, ()
        # Narrow the routes down in three steps. If none is reachable, the home edge (index 0) remains.
        reachable = [index for index, view in enumerate(views) if view.edge.reachable]
        untried = [index for index in reachable if (peers[index].name, "edge") not in request.failed_on] or reachable
        working = [index for index in untried if "edge" not in failing[index]] or untried or [0]
        router = self._get_router(request)
        candidates = [self._make_route(peers[index], views[index]) for index in working]
        best_place = min(range(len(working)), key=lambda place: routes.score(router, candidates[place], place, len(working)))
        routes.note_choice(router, candidates[best_place])
        best = working[best_place]
        task.route = peers[best].name
        self._last_turns = {peer.name: self._last_turns.get(peer.name, 0) for peer in peers} | {task.route: router.turn}
        return views[best], tuple(views)

    def choose_unseen(self, request: DeviceRequest, at_s: float) -> None:
        """Give a route to a request that came with its client's decision, and so needs no observation."""
        if self._chooses:
            self.choose(request, at_s)

    def take(self, task: Task, name: str) -> bool:
        """Give a task the route that its decision names. False if there is none of that name."""
        peer = next((peer for peer in self._node.peers.routes if peer.label == name), None)
        if peer is not None and self._chooses:
            task.route = peer.name
        return peer is not None

    def exclude(self, request: DeviceRequest) -> bool:
        """Keep a request away from the server that has refused or failed it. Returns whether another server is left."""
        task = request.task
        if (peer := self._node.peers.find_peer(task)) is None:
            return False
        request.failed_on += ((peer.name, task.last_server),)
        # That is the cloud behind a failed edge, the edge before a failed cloud, or the server of another route.
        return _may_pass_by(peer.connection, request) or task.last_server == "cloud" or bool(self._node.peers.further)

    def has_failed(self, request: DeviceRequest, decision: Decision) -> bool:
        """Whether a decision computes on an edge that has refused or failed this request."""
        peer = self._node.peers.find_peer(request.task)
        return peer is not None and decision.cuts[0] < decision.cuts[1] and (peer.name, "edge") in request.failed_on

    def judge(self, request: DeviceRequest, task: Task, at_s: float, *, is_valid: bool) -> None:
        """Tell the circuit breakers whether a server's answer was valid.

        If the device's own answer is invalid too, the input was to blame, so the breakers of the failed servers close again.
        """
        peers = self._node.peers
        if task.answered_at_s and (peer := peers.find_peer(task)) is not None:  # the answer came from above
            if is_valid:
                has_passed_by = task.decision is not None and task.decision.cuts[0] == task.decision.cuts[1]
                # Each server on the way has added a span to the answer. An edge that has only forwarded it has proven nothing.
                peer.breakers.note_answer(TIERS[1 + has_passed_by : 1 + len(task.upstream_spans)])
            elif request.submit.decision is None:  # a client's own decision does not count against a server
                peer.breakers.note_failure(task.last_server, at_s)
        elif not is_valid:
            for name, tier in request.failed_on:
                if name in peers.by_name:
                    peers.by_name[name].breakers.note_answer([tier])

    def is_direct(self, task: Task) -> bool:
        """Whether a task's route leads straight to the cloud."""
        up = self._node.peers.find_connection(task)
        return up is not None and up.leads_to_cloud

    def adapt_decision(self, task: Task, decision: Decision) -> Decision:
        """The decision for a task's route. On the direct one, the cloud also computes the stages of the edge."""
        p, q = decision.cuts
        if p < q and self.is_direct(task):
            return replace(decision, cuts=(p, p))
        return decision

    def note_offload(self, request: DeviceRequest, decision: Decision, at_s: float) -> None:
        """Note an offloaded request. After a pause, its edge counts as lost if it is silent for longer than the request can wait."""
        task = request.task
        up = self._node.peers.find_connection(task)
        if up is not None and up.heartbeat.is_unconfirmed:
            heartbeat.confirm_within(up.heartbeat, up.estimate, self._estimate_spare_s(task, at_s) / SAFETY, at_s)
        if self._router is not None:
            slowdowns = {node.tier: node.get_slowdown(task.hosted.version) for node in self._node.speeds}
            edge_s, cloud_s = (task.hosted.manifest.expected_s(decision, tier) * (slowdowns.get(tier) or 1.0) for tier in TIERS[1:])
            if up is not None and up.leads_to_cloud:
                # The router takes this cloud for an edge, and counts an edge's work in seconds of the usual edge machine.
                edge_s = cloud_s / self._compute_time_factor(up.last_telemetry[0], task)
                cloud_s = 0.0
            routes.note_request(self._router.usual, request.uplink_bytes, edge_s, request.wan_bytes, cloud_s)

    def _get_router(self, request: DeviceRequest) -> routes.Router:
        if self._router is None:
            topology = self._topology
            name = self._node.identity.name
            self._router = routes.make_router(topology.routing, name, topology.num_devices, request.submit.deadline_s)
        return self._router

    def _make_route(self, peer: Peer, view: RouteView) -> routes.Route:
        """A route in the form that `routes.score` takes."""
        return routes.Route(
            edge=routes.make_leg(view.uplink, view.edge.backlog_s, view.edge.time_factor),
            cloud=routes.make_leg(view.wan, 0.0, 1.0),
            reaches_cloud=view.cloud.reachable,
            is_direct=peer.connection.leads_to_cloud,
            cores=max(view.edge.cores, 1) * view.edge.batch_gain,
            num_own=sum(other.uplink_bytes > 0 and other.task.route == peer.name for other in self._requests.values()),
            edge_jobs=view.contention[0],
            last_turn=self._last_turns.get(peer.name, 0),
        )

    # ------------------------------------------------------------ views

    def _view(self, peer: Peer, request: DeviceRequest, failing: list[Tier], at_s: float) -> RouteView:
        """A route as the policy sees it for this request. `failing`: the tiers that the route's circuit breakers avoid."""
        task = request.task
        up = peer.connection
        unsent_bytes = wan_bytes = on_edge = in_cloud = 0
        # Add up what the unfinished requests need of this route. A request with the route None has none yet, or takes the home edge.
        same_link = [None, up.name, *(other.name for other in up.on_same_link)]
        for other in self._requests.values():
            if not other.task.handed_at_s and other.task.route in same_link:
                unsent_bytes += other.uplink_bytes
            if other.task.route is None or other.task.route == up.name:
                wan_bytes += other.wan_bytes
                on_edge += other.computes_on[1]
                in_cloud += other.computes_on[2]
        # The wan is unknown if the peer has reported no link above it.
        uplink, wan = (*up.list_link_views(at_s, unsent_bytes + up.outstanding_bytes), UNKNOWN_LINK)[:2]
        avoided = self._list_avoided(up, request, failing, at_s)
        backlogs_s = dict(zip(TIERS[1:], expect_backlogs(up, request, self._requests.values(), at_s), strict=True))
        failed = [tier for name, tier in request.failed_on if name == up.name]
        # Hiding an edge would also close the way to its cloud. So if only the edge fails, it is shown as too full for the deadline.
        if _may_pass_by(up, request) and {*failed, *failing} == {"edge"}:
            backlogs_s["edge"] = 2 * request.submit.deadline_s
        else:
            avoided = avoided + failed
        known = {
            node.tier: replace(node, backlog_s=backlogs_s.get(node.tier, 0.0))
            for node in up.get_telemetry(at_s)
            if node.tier not in avoided
        }
        if up.leads_to_cloud:  # on the direct route, policies see the cloud in the place of the edge
            known = {"edge": known["cloud"]} if "cloud" in known else {}
            on_edge = in_cloud
        edge = self._view_edge(known["edge"], on_edge, task) if "edge" in known else UNKNOWN_NODE
        cloud = make_node_view(known["cloud"], in_cloud) if "cloud" in known else UNKNOWN_NODE
        return RouteView(
            name=peer.label,
            edge=edge,
            cloud=cloud,
            uplink=uplink,
            wan=replace(wan, outstanding_bytes=wan_bytes),
            neighbours_load=up.others_load,
            contention=_estimate_contention(up, edge, cloud, wan) if any(up.others_shares) else NO_CONTENTION,
            num_other_devices=up.num_others,
        )

    def _view_edge(self, edge: NodeTelemetry, num_own: int, task: Task) -> NodeView:
        """The view of an edge. It has its own speed and cores only if it may differ from the one edge that a cost model knows."""
        if self._node.peers.further or self._topology.edges or edge.batch_gain > 1:
            return make_node_view(edge, num_own, self._compute_time_factor(edge, task), edge.cores)
        return make_node_view(edge, num_own)

    def _compute_time_factor(self, server: NodeTelemetry, task: Task) -> float:
        """A server's computing time relative to that of the home edge. Cost models follow the speeds that the home edge reports."""
        home = (*self._node.speeds, server)[1]  # `speeds` begins with the device; without a report from above, `server` stands in
        factor = server.compute_time_factor(home, task.hosted.version)
        if server.tier == "cloud":
            return factor * compute_cloud_time_factor(task.hosted.manifest)
        return factor

    def _list_avoided(self, up: Connection, request: DeviceRequest, avoided: list[Tier], at_s: float) -> list[Tier]:
        """The tiers to avoid: those with another version of the model, and doubtful ones if the device itself could answer in time.

        A tier is doubtful if it has failed lately; `avoided` lists those tiers. After an idle time all tiers are doubtful, unless there
        is time to notice their loss and then compute, or the device would hedge.
        """
        task = request.task
        if avoided or up.heartbeat.is_unconfirmed:
            spare_s = self._estimate_spare_s(task, at_s)
            if spare_s < 0:  # the device alone would be late, so a doubtful tier is the better chance
                avoided = []
            elif up.heartbeat.is_unconfirmed and spare_s < SAFETY * heartbeat.compute_patience_s(up.heartbeat, up.estimate):
                avoided = avoided if self._would_hedge(up, request, at_s) else ["edge", "cloud"]
        other = up.find_other_version(task.model, task.hosted.version, with_cloud=True)
        return avoided if other is None else [*avoided, other.tier, "cloud"]  # the way to the cloud leads through the edge

    def _would_hedge(self, up: Connection, request: DeviceRequest, at_s: float) -> bool:
        """Whether the device has time to wait for a round trip with the input, and then to compute."""
        round_trip_s = up.estimate_sending_s(request.task.input_bytes, at_s) + 2 * up.estimate.delay_s
        return (
            self._topology.hedge
            and request.is_of_application
            and self._estimate_spare_s(request.task, at_s, SAFETY) > SAFETY * round_trip_s
        )

    def _estimate_spare_s(self, task: Task, at_s: float, slowdown: float = 1.0) -> float:
        """The time that would be left if the device computed the whole network now."""
        scheduler = self._node.scheduler
        alone_s = slowdown * scheduler.pace.usual * scheduler.estimate_s(task.hosted, decide_device_only(task.hosted.manifest))
        return task.expires_at_s - at_s - alone_s - scheduler.estimate_wait_s(task.tenant, at_s)


def _may_pass_by(up: Connection, request: DeviceRequest) -> bool:
    """Whether a request may try the cloud behind an edge that fails. Episodes do not, as in the simulators."""
    return request.is_of_application and len(up.last_telemetry) > 1


def compute_cloud_time_factor(manifest: Manifest) -> float:
    """The full model's expected time in the cloud, divided by its time on an edge. They differ only in the simulators' manifests."""
    whole = Decision(model=manifest.model, variant=manifest.full_variant, cuts=(0, 0), exit=len(manifest.exit_ends) - 1)
    edge_s = manifest.expected_s(replace(whole, cuts=(0, manifest.num_stages)), "edge")
    cloud_s = manifest.expected_s(whole, "cloud")
    if 0 < cloud_s < math.inf and 0 < edge_s < math.inf:
        return cloud_s / edge_s
    return 1.0


def make_node_view(node: NodeTelemetry, num_own: int, time_factor: float = 1.0, cores: int = 0) -> NodeView:
    """The view of a node that has sent this report."""
    return NodeView(
        backlog_s=node.backlog_s, num_waiting=node.num_waiting, num_own=num_own, age_s=node.age_s,
        time_factor=time_factor, cores=cores, batch_gain=node.batch_gain,
    )  # fmt: skip


def _estimate_contention(up: Connection, edge: NodeView, cloud: NodeView, wan: LinkView) -> tuple[float, float, float]:
    """The jobs of other devices on edge, wan and cloud. The zeros stand for tiers that have not reported."""
    edge_share, cloud_share = (*up.others_shares, 0.0)[:2]
    edge_jobs, cloud_jobs = (*(node.mean_jobs for node in up.last_telemetry), 0.0, 0.0)[:2]
    return compute_contention(
        edge_share, cloud_share, edge_jobs, wan.mean_jobs, cloud_jobs, max(0, edge.num_waiting), max(0, cloud.num_waiting)
    )
