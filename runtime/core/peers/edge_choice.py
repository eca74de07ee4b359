"""The edges that a device knows, and which of them it uses.

An edge is known from the configuration, from an announcement, or as the successor of an edge whose
service has moved. The device connects to those that it trusts, and keeps asking them for their
offers, so that the next edge is ready when the present one goes. It keeps its edge until the edge
is lost, stops, moves or falls sick: a change costs the result cache and the estimates of the link.

After a change, new requests go to the new edge at once. The former edge finishes those that it has,
and is then released.

The edge that the device keeps is its home edge. With a routing other than `home`, requests go to
all edges that are ready, and the home edge serves for training and models. The cloud may be among
those routes, but never becomes the home edge.

The device's state machine calls `handle`. It updates the table of peers, chooses the home edge
(`_reconsider`), adds and removes further routes (`_update_routes`), and releases former edges.

The table is a `Peers`. A peer's `name` is its address, and an empty name stands for no edge.
Addresses of one process are aliases.

    by_name    all known edges
    upstream   the home edge
    further    the other edges that get requests
    routes     `upstream` and `further`
    active     `routes`, former edges that still hold requests, and neighbours (neighbours.py)

An edge is ready if it answers, is not stopping, is trusted, and has the device's models. In its
offer, `load.nodes` is the telemetry of the edge itself, and then that of its cloud if it reaches
one.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence

from drlctl.runtime.core.events import (
    Announced,
    Connect,
    ConnectionChanged,
    Instruction,
    Note,
    Received,
    Send,
    Tick,
)
from drlctl.runtime.core.peers.connection import LONGEST_ROUND_TRIP_S, Connection
from drlctl.runtime.core.peers.heartbeat import find_next_multiple
from drlctl.runtime.core.peers.table import Peer, Peers
from drlctl.runtime.core.routes import Leg, estimate_finish_s
from drlctl.runtime.messages import (
    IDLE_PERIOD_S,
    MAX_NAME_CHARS,
    EdgeView,
    Leaving,
    Offer,
    OfferQuery,
)
from drlctl.runtime.messages.route_map import IN_USE, MAX_EDGES, READY, SILENT, RouteReport

# The tuning constants are judgements, and do not come from measurements.
ASK_S = 0.5
"""The time between two offer queries to each edge.

At the start, it is also the wait for the first edge of the configuration. Offers are needed only
for a change of edges, so they are five times as rare as the default heartbeats.
"""
SETTLED_ASK_S = 5.0
"""Replaces ASK_S while a device has only one edge, whose heartbeats show no change.

It can be long, which saves the device periodic work, because an edge announces its move unasked.
"""
MAX_UNANSWERED = 3
"""The number of queries without a reply after which an edge counts as silent.

At 1, one slow reply would rule out a working edge. With many more, a device could change to an edge
that has long gone. The edge in use has heartbeats instead (connection.py).
"""
OFFER_LASTS_S = (MAX_UNANSWERED + 1) * ASK_S
"""An offer, or a query for one, that is older than this no longer shows that its sender is there.

That is the time after which a silent edge is noticed.
"""
MAX_NOTED = 100
"""The most unusable edges that are logged.

Anybody can announce more, and could fill the disk. It is several times the number of edges that a
device keeps (MAX_EDGES), so that a real site does not reach it.
"""
SMALL_WORK_S = 1e-3
"""The compute time of the imagined request by which edges are ranked.

A request without any work would not wait for the backlog. This one does, and adds next to nothing
of its own.
"""
UNTRUSTED = "its key lacks the role edge"


class EdgeChoice:
    """Fills the table of a device's peers, and chooses the upstream node.

    Args:
        name: The name of the device.
        versions: The device's models -> their versions.
        peers: The table. If its connection has a name, the listed edges are used at once, whatever
            they offer.
        listed: The addresses in the configuration, the preferred first.
        trusts: Says whether the device may send data to an address that is not listed.
        link_to: Gives the name of the link to the edge of a name. None if the device uses only one
            edge at a time.
    """

    def __init__(
        self,
        name: str,
        versions: Mapping[str, str],
        peers: Peers,
        listed: Sequence[str],
        trusts: Callable[[str], bool],
        *,
        link_to: Callable[[str], str] | None = None,
    ) -> None:
        assert peers.upstream is not None, "a device with edges has a connection"
        self._name = name[:MAX_NAME_CHARS] or "device"
        self._versions = versions
        self._peers = peers
        self._trusts = trusts
        self._link_to = link_to
        self._preset_address = peers.upstream.name
        """Address of the edge that is used without waiting for an offer.

        It is empty if the device first asks for offers.
        """
        self._nobody = Peer(peers.upstream.connection.clone_for(b""))
        """The upstream node while no edge is ready."""
        self._listed = [address.encode() for address in listed]
        self._announced: list[bytes] = []
        self._noted: set[tuple[bytes, str]] = set()
        self._ask_at_s = self._update_at_s = 0.0
        """When the next offer queries are due, and when `_update` is.

        An announcement makes only the update due at once.
        """
        self._settled_until_s = 0.0
        """Until when a settled device skips them."""
        self._patient_until_s = math.inf
        """Until when a starting device waits for its preferred edge, although another is ready."""
        peers.by_name = {address: self._find_or_make_peer(address) for address in self._listed}
        if link_to is not None and self._preset_address:
            for address in self._listed[1:]:  # the first is the home edge
                peers.add_route(peers.by_name[address])
        self._relate_routes()

    def configure(self, link_to: Callable[[str], str] | None) -> None:
        """Use one edge at a time or all of them, as `link_to` says in the constructor.

        An edge that is no longer used finishes the requests that it has.
        """
        self._link_to = link_to
        if link_to is None:
            for edge in self._peers.further.copy():
                self._peers.remove_route(edge)
            for edge in self._peers.active:
                edge.connection.on_same_link = ()
        self._relate_routes()

    @property
    def connections(self) -> list[Connection]:
        """The connections to all known edges, and the one from which further ones are made."""
        return [edge.connection for edge in (self._nobody, *self._peers.by_name.values())]

    @property
    def _current(self) -> Peer:
        return self._peers.upstream or self._nobody

    @property
    def _active(self) -> list[Peer]:
        return [peer for peer in self._peers.active if not peer.connection.leads_to_neighbour]

    def _find_or_make_peer(self, address: bytes) -> Peer:
        return self._peers.by_name.get(address) or Peer(self._nobody.connection.clone_for(address))

    # ------------------------------------------------------------ events

    def handle(self, event: Received | ConnectionChanged | Announced | Tick) -> list[Instruction]:
        """Update the table, and change the edge if that is due.

        Heartbeats cause enough Ticks for this.
        """
        out: list[Instruction] = []
        if isinstance(event, Announced):
            self._announced = [address.encode() for address in event.addresses]
            self._update_at_s = self._settled_until_s = event.at_s
            return []
        if isinstance(event, Tick):
            if event.at_s >= self._update_at_s and not self._is_settled(event.at_s):
                out = self._update(event.at_s)
            # Between two updates, a Tick matters only without a working home edge.
            elif self._current.connection.is_reachable:
                return []
        elif (edge := self._peers.by_name.get(event.peer)) is not None and edge.is_trusted:
            out = self._on_edge(edge, event)

        return [
            *out,
            *self._reconsider(event.at_s),
            *self._update_routes(event.at_s),
            *self._release_former(),
        ]

    def wake(self, at_s: float) -> None:
        """Ask for offers at the next Tick."""
        self._ask_at_s = self._update_at_s = self._settled_until_s = at_s

    def _is_settled(self, at_s: float) -> bool:
        """Whether there is nothing to choose or to learn.

        That holds if the only edge works, is trusted, and has the models of its last offer.
        """
        edge = self._current
        up = edge.connection
        if (
            at_s >= self._settled_until_s
            or len(self._peers.by_name) > 1
            or up.heartbeat.rest_s
            or edge.offer is None
        ):
            return False

        has_same_models = (
            "edge" in up.servers
            and up.servers["edge"].versions == edge.offer.models == self._versions
        )
        return has_same_models and edge.answers and up.takes_work and self._is_trusted(edge)

    def _on_edge(self, edge: Peer, event: Received | ConnectionChanged) -> list[Instruction]:
        edge.num_unanswered = 0
        match event:
            case Received(message=Offer() as offer):
                return self._on_offer(edge, offer, event.at_s)
            case Received(message=Leaving()):
                for same in self._list_aliases(edge):
                    same.is_leaving = True
            case ConnectionChanged(change="opened"):
                edge.is_open = True
                return self._ask(edge, event.at_s)
            case ConnectionChanged(change="closed"):
                edge.is_open = edge.answers = False
        return []

    def _on_offer(self, edge: Peer, offer: Offer, at_s: float) -> list[Instruction]:
        successor = edge.successor
        if edge.offer is None or edge.offer.name != offer.name:
            edge.label = offer.name

        edge.offer = offer
        edge.offered_at_s = at_s
        edge.answers = True
        edge.is_leaving = offer.stopping
        if offer.stopping and edge in self._peers.routes:
            edge.connection.on_leaving()
        if offer.request_id:  # the time of the query (see `_ask`); 0 if the offer came unasked
            edge.round_trip_s = min(max(0.0, at_s - offer.request_id / 1e6), LONGEST_ROUND_TRIP_S)
        if edge.successor != successor:
            return self._update(at_s)
        return []

    def _ask(self, edge: Peer, at_s: float) -> list[Instruction]:
        """Ask for an offer.

        The id is the time in microseconds, so the reply tells the round-trip time.
        """
        used_by = self._name if edge in self._peers.active else None
        query = OfferQuery(
            request_id=int(at_s * 1e6),
            used_by=used_by,
            is_idle=self._current.connection.heartbeat.rest_s > 0,
        )
        if edge.is_open:
            return [Send(target="up", peer=edge.name, message=query)]
        return []

    def _update(self, at_s: float) -> list[Instruction]:
        """Connect to new edges, forget old ones, and ask for offers."""
        # Only the first update sets it.
        self._patient_until_s = min(self._patient_until_s, at_s + ASK_S)
        before = self._find_trusted()
        self._peers.by_name = {
            address: self._update_trust(self._find_or_make_peer(address))
            for address in self._list_wanted()
        }
        out: list[Instruction] = (
            [Connect(addresses=self._find_trusted())] if self._find_trusted() != before else []
        )
        for edge in self._peers.by_name.values():
            reason = self._find_refusal(edge)
            if reason and (edge.name, reason) not in self._noted and len(self._noted) < MAX_NOTED:
                self._noted.add((edge.name, reason))
                details = {"edge": edge.name.decode(), "reason": reason}
                out.append(Note(text="an edge cannot be used", details=details, level="warning"))

        if at_s >= self._ask_at_s:
            self._settled_until_s = at_s + SETTLED_ASK_S
            self._ask_at_s = (
                find_next_multiple(IDLE_PERIOD_S, at_s)
                if self._current.connection.heartbeat.rest_s
                else at_s + ASK_S
            )
            for edge in self._peers.by_name.values():
                edge.answers &= edge.num_unanswered < MAX_UNANSWERED
                edge.num_unanswered += 1
                out += self._ask(edge, at_s)

        self._update_at_s = self._ask_at_s
        return out

    def _list_wanted(self) -> list[bytes]:
        """Addresses of the edges to keep.

        An edge that answers is kept without an announcement, because anybody can withdraw one.
        """
        used = [edge.name for edge in self._active]
        successors = [edge.successor for edge in self._peers.by_name.values()]
        answering = [edge.name for edge in self._peers.by_name.values() if edge.answers]
        addresses = dict.fromkeys([*self._listed, *used, *successors, *answering, *self._announced])
        return [address for address in addresses if address][:MAX_EDGES]

    def _is_trusted(self, edge: Peer) -> bool:
        return edge.name in self._listed or self._trusts(edge.name.decode())

    def _update_trust(self, edge: Peer) -> Peer:
        """Update whether an edge is trusted, which may change at any time, and return the edge."""
        edge.is_trusted = self._is_trusted(edge)
        if not edge.is_trusted:
            edge.is_open = edge.answers = False
            edge.offer = None
            edge.label = edge.name.decode()
            edge.connection.mark_lost(UNTRUSTED)
        return edge

    # ------------------------------------------------------------ choosing

    def _reconsider(self, at_s: float) -> list[Instruction]:
        """Note which edges were lost, and change the home edge if `_choose` prefers another."""
        current = self._current
        for route in self._peers.routes:
            if not route.connection.take_loss():
                continue
            for same in self._list_aliases(route):
                same.answers = False
                # Else it would be asked again only in a minute.
                if route.connection.heartbeat.rest_s:
                    self.wake(at_s)

        edge = self._choose(current, at_s)
        if edge.name == current.name:
            return []

        out: list[Instruction] = [*current.connection.take_notes()]
        is_in_use = edge in self._peers.further  # a further route has begun already
        self._peers.use(edge)
        if is_in_use:
            return out
        return [*out, *self._begin(edge, at_s)]

    def _update_routes(self, at_s: float) -> list[Instruction]:
        """Use each edge that is ready, at one of its addresses."""
        peers = self._peers
        out: list[Instruction] = []
        if self._link_to is None or not self._current.name:
            return out

        for edge in peers.by_name.values():
            is_usable = self._is_ready(edge) and not edge.successor
            # A listed edge may be in use before its first offer, so the lack of an offer does not
            # remove it.
            awaits_first_offer = edge.offer is None and edge.is_trusted
            if edge in peers.further and not is_usable and not awaits_first_offer:
                peers.remove_route(edge)
                out += edge.connection.take_notes()
            elif is_usable and not any(same in peers.routes for same in self._list_aliases(edge)):
                peers.add_route(edge)
                out += self._begin(edge, at_s)

        self._relate_routes()
        return out

    def _relate_routes(self) -> None:
        """Tell each route which others have the same name, and the same link."""
        if self._link_to is not None:
            names = [edge.offer.name for edge in self._peers.routes if edge.offer is not None]
            for edge in self._peers.routes:
                edge.label = (
                    edge.offer.name
                    if edge.offer is not None and names.count(edge.offer.name) == 1
                    else edge.name.decode()
                )
            links = {edge.connection: self._link_to(edge.label) for edge in self._peers.routes}
            for connection, name in links.items():
                connection.on_same_link = [
                    other for other in links if other is not connection and links[other] == name
                ]

    def _begin(self, edge: Peer, at_s: float) -> list[Instruction]:
        """Make an edge usable at once with its offer's telemetry, and tell it that it is used."""
        if edge.offer is None:
            return []
        edge.connection.resume(edge.offer.load, edge.round_trip_s, at_s)
        # The offer is from an idle time.
        edge.connection.heartbeat.is_unconfirmed = at_s - edge.offered_at_s > OFFER_LASTS_S
        note = Note(
            text="the device uses an edge",
            details={"name": edge.offer.name, "edge": edge.name.decode()},
        )
        return [note, *self._ask(edge, at_s)]

    def _release_former(self) -> list[Instruction]:
        """Leave the former edges that hold no more requests: tell them, and stop the heartbeats."""
        done = [
            edge for edge in self._active if edge not in self._peers.routes and not edge.attempts
        ]
        for edge in done:
            self._peers.active.remove(edge)
        return [
            Send(target="up", peer=edge.name, message=Leaving()) for edge in done if edge.is_open
        ]

    def _choose(self, current: Peer, at_s: float) -> Peer:
        """The edge for the next request."""
        if (successor := self._find_successor(current)) is not None:
            return successor
        may_stay = not self._find_refusal(current)
        works = may_stay and current.connection.takes_work
        # A device with further routes avoids a sick edge without leaving it.
        should_leave = self._link_to is None and _is_sick(current)
        if works and not should_leave:
            return current

        ready = [
            edge
            for edge in self._peers.by_name.values()
            if edge is not current and self._may_be_home(edge)
        ]
        if works:
            ready = [edge for edge in ready if not _is_sick(edge) and not edge.successor]
        if not ready:
            return current if may_stay else self._nobody

        best = min(ready, key=self._rank)
        if (
            not current.name
            and self._listed
            and best.name != self._listed[0]
            and at_s < self._patient_until_s
        ):
            return current  # no edge yet: the preferred one may still answer
        return self._find_successor(best) or best

    def _find_successor(self, edge: Peer) -> Peer | None:
        """The edge that has this one's service after all moves, if it is ready."""
        edges = self._peers.by_name
        for _ in edges:  # moves may form a circle
            if edge.successor not in edges:
                break
            edge = edges[edge.successor]
            if not edge.successor and self._may_be_home(edge):
                return edge
        return None

    def _rank(self, edge: Peer) -> tuple[bool, bool, int, int, float]:
        """The sort key of an edge, which is lowest for the best one.

        Edges that have not moved come first, and among them the healthy ones. Then the order of
        the list counts, then whether an edge has a cloud, and last its round trip and backlog.
        """
        nodes = edge.offer.load.nodes if edge.offer is not None else ()
        place = self._listed.index(edge.name) if edge.name in self._listed else len(self._listed)
        return bool(edge.successor), _is_sick(edge), place, -len(nodes), _estimate_response_s(edge)

    def _may_be_home(self, edge: Peer) -> bool:
        is_cloud = edge.offer is not None and any(
            node.tier == "cloud" for node in edge.offer.load.nodes[:1]
        )
        return self._is_ready(edge) and not is_cloud

    def _is_ready(self, edge: Peer) -> bool:
        return edge.answers and not edge.is_leaving and not self._find_refusal(edge)

    def _find_refusal(self, edge: Peer) -> str:
        """Why the edge must get no request; empty if nothing is known against it."""
        if not edge.is_trusted:
            return UNTRUSTED
        if edge.offer is not None and edge.name != self._preset_address:
            # The edge must have each of the device's versions: in use, or among the others that it
            # holds.
            others = edge.offer.load.nodes[0].other_versions if edge.offer.load.nodes else ()
            for model, version in self._versions.items():
                if edge.offer.models.get(model) != version and version not in others:
                    if model in edge.offer.models:
                        return f"has another version of {model}"
                    return f"does not have {model}"
        return ""

    def _list_aliases(self, edge: Peer) -> list[Peer]:
        """All table entries that lead to the same process as this edge, one for each address."""
        if edge.offer is None:
            return [edge]
        return [
            other
            for other in self._peers.by_name.values()
            if other.offer is not None and other.offer.instance == edge.offer.instance
        ]

    def _find_trusted(self) -> frozenset[bytes]:
        return frozenset(edge.name for edge in self._peers.by_name.values() if edge.is_trusted)

    # ------------------------------------------------------------ status

    def list_views(self) -> tuple[EdgeView, ...]:
        """All edges for a status report."""
        return tuple(
            EdgeView(
                address=edge.name.decode(),
                name=edge.offer.name if edge.offer is not None else "",
                state=self._describe_state(edge),
            )
            for edge in self._peers.by_name.values()
        )

    def list_reports(self, at_s: float) -> tuple[RouteReport, ...]:
        """The edges that have ever answered, the home edge first.

        One with several addresses has the report of the best.
        """
        routes = self._peers.routes
        others = sorted(self._peers.by_name.values(), key=lambda edge: not edge.answers)
        best: dict[str, Peer] = {}
        for edge in (*routes, *others):
            if edge.offer is not None:
                best.setdefault(edge.label[:MAX_NAME_CHARS], edge)
        return tuple(self._report(name, edge, at_s) for name, edge in best.items())[:MAX_EDGES]

    def _report(self, name: str, edge: Peer, at_s: float) -> RouteReport:
        state = self._describe_state(edge)[:MAX_NAME_CHARS]
        if state == IN_USE:
            nodes = edge.connection.get_telemetry(at_s)
        else:
            nodes = edge.offer.load.nodes if edge.offer and edge.answers else ()
        if not nodes:
            return RouteReport(edge=name, state=state, num_sent=edge.num_sent)

        # The measured slowdown for the device's first model; 0 if it is unknown.
        first_version = next(iter(self._versions.values()), "")
        measured_slowdown = nodes[0].get_slowdown(first_version) or 0.0
        return RouteReport(
            edge=name,
            state=state,
            slowdown=nodes[0].time_factor * measured_slowdown,
            cores=nodes[0].cores,
            backlog_s=nodes[0].backlog_s,
            rate_bytes_per_s=edge.connection.estimate.rate_bytes_per_s if state == IN_USE else 0.0,
            reaches_cloud=nodes[-1].tier == "cloud",
            num_sent=edge.num_sent,
        )

    def _describe_state(self, edge: Peer) -> str:
        if edge in self._peers.routes and edge.connection.takes_work:
            return IN_USE
        if not edge.answers:
            return SILENT if edge.is_trusted else UNTRUSTED
        if refusal := self._find_refusal(edge):
            return refusal
        if edge.is_leaving:
            return "stopping"
        return "moved" if edge.successor else READY


def _is_sick(edge: Peer) -> bool:
    """Whether the edge's last offer says that it cannot compute."""
    return edge.offer is not None and any(node.is_sick for node in edge.offer.load.nodes[:1])


def _estimate_response_s(edge: Peer) -> float:
    """Expected seconds until the edge would answer a small request, according to its last offer."""
    nodes = edge.offer.load.nodes if edge.offer is not None else ()
    leg = Leg(delay_s=edge.round_trip_s / 2, backlog_s=nodes[0].backlog_s if nodes else 0.0)
    return estimate_finish_s(leg, 0.0, 0.0, SMALL_WORK_S) + leg.delay_s
