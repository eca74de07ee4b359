"""The emulated links of one node.

They lie below its state machine, which therefore knows no more about them than about real links.

    state machine --Send--> this module says when the message arrives
                            --> the process or the simulator holds it until then

The sender of a message emulates the delay. So a node has its links up, and one link down for each
downstream node, with a queue of its own. It learns of the downstream nodes from their pings and
offer queries (`note_message`). Links to clients and controllers are real.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from drlctl.runtime.core.events import ConnectionChanged, Received, RestartLinks, Send
from drlctl.runtime.core.peers.downstream import FORGOTTEN_AFTER_S
from drlctl.runtime.core.peers.table import Peer
from drlctl.runtime.core.topology import LinkConfig, NamedLink
from drlctl.runtime.energy.model import NO_STATES, RadioStates
from drlctl.runtime.messages import (
    EpisodeStarted,
    Offer,
    OfferQuery,
    Ping,
    ResumeEpisode,
    StartEpisode,
)
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.transport.emulated_link import EmulatedLink
from drlctl.runtime.transport.link_rates import ConstantRate, check_rate
from drlctl.runtime.transport.tcp_model import Line

CUT_BYTES_PER_S = 0.01
"""The rate of a link that is cut.

As in TCP, messages wait and are not lost. A heartbeat would take hours.
"""
_DOWNSTREAM = {"edge": "uplink", "cloud": "wan"}
"""Tier -> the kind of the link that leads to it from the downstream tier."""


@dataclass(slots=True)
class _Downstream:
    """The emulated link down to one node. `kind`: "uplink" or "wan"."""

    kind: str
    link: EmulatedLink
    config: LinkConfig
    heard_at_s: float = 0.0


class EmulatedLinks:
    """The links of the node with this configuration. Raises InvalidConfig for an unreadable trace.

    `overheads_s`: link -> the runtime's own time for a payload, which a simulator adds before the
    way up and after the way down.
    `shared`: the upward links of all nodes by name, in a simulator, where several devices can have
    the same.
    """

    def __init__(
        self,
        config: NodeConfig,
        overheads_s: Mapping[str, float] | None = None,
        shared: dict[str, EmulatedLink] | None = None,
    ) -> None:
        self._config = config
        self._overheads_s = dict.fromkeys(("uplink", "wan"), 0.0) | dict(overheads_s or {})
        self._upstream = "uplink" if config.tier == "device" else "wan"
        topology = config.topology
        known = shared if shared is not None else {}
        self.up: EmulatedLink | None = None
        """The link to the upstream node, and to all edges without a link of their own.

        It is None if it is real.
        """
        self._to_servers: dict[bytes, EmulatedLink | None] = {}
        """The link to each server, by its name, and by its address once it has told its name."""
        if config.tier == "device":
            radio = topology.waking_radio
            self.up = self._get_outward_link(topology.get_uplink(config.name, ""), known, radio)
            servers = (*topology.list_names("edge"), "cloud")
            self._to_servers = {
                name.encode(): self._get_outward_link(
                    topology.get_uplink(config.name, name), known, radio
                )
                for name in servers
            }
        elif config.tier == "edge":
            self.up = self._get_outward_link(topology.get_wan(config.name), known)
        self.is_used = any(link is not None for link in (self.up, *self._to_servers.values()))
        """Whether any link of the node is emulated. If none is, the caller may skip all methods."""
        self._throttled: EmulatedLink | None = None
        self._neighbours: frozenset[bytes] = frozenset()
        self._to_neighbours = self._get_neighbour_link(known)
        self.is_used |= self._to_neighbours is not None
        self._downstream: dict[bytes, _Downstream] = {}
        self._episode = (0, 0.0)
        """Seed and time zero of the latest episode."""
        # A link down is made only when a node connects. Check the rates of all possible ones now,
        # so that errors show at the start.
        of_cloud = ("wan", "uplink") if topology.has_direct_route else ("wan",)
        for kind in {"edge": ("uplink",), "cloud": of_cloud}.get(config.tier, ()):
            for sender in ("", *topology.devices, *topology.edges):
                if (back := self._find_link_config(sender, kind)).emulated:
                    check_rate(back.down_rate)
                    self.is_used = True

    def _find_link_config(self, sender: str, kind: str) -> LinkConfig:
        topology = self._config.topology
        return (
            topology.get_uplink(sender, self._config.name)
            if kind == "uplink"
            else topology.get_wan(sender)
        ).config

    def _get_outward_link(
        self, link: NamedLink, known: dict[str, EmulatedLink], radio: RadioStates = NO_STATES
    ) -> EmulatedLink | None:
        """The upstream direction of a link, or None if the link is real.

        A new link is added to `known`. Its messages wait for the wake-up of `radio`.
        """
        if link.config.emulated and link.name not in known:
            known[link.name] = EmulatedLink(
                link.config.rate,
                make_line(link.config, radio),
                link.name,
                "up",
                self._config.topology.telemetry_period_s,
            )
        return known.get(link.name)

    def _get_neighbour_link(self, known: dict[str, EmulatedLink]) -> EmulatedLink | None:
        """A device's one link to all its neighbours; None if it is real, or nobody shares."""
        topology = self._config.topology
        link = topology.neighbour_link
        if self._config.tier != "device" or not (topology.neighbours and link.emulated):
            return None
        check_rate(link.down_rate)
        return self._get_outward_link(NamedLink(f"neighbours:{self._config.name}", link), known)

    def use_neighbours(self, addresses: Iterable[bytes]) -> None:
        """Let the messages to these peers take the link between neighbours."""
        self._neighbours = frozenset(addresses)

    def _find_upward_link(self, peer: bytes) -> EmulatedLink | None:
        if peer in self._neighbours:
            return self._to_neighbours
        return self._throttled or self._to_servers.get(peer, self.up)

    def throttle(self, bytes_per_s: int | None) -> None:
        """Replace a device's upstream links, even real ones, by one of this bandwidth.

        0 cuts it, and None restores the configured links.
        """
        self._throttled = None
        if bytes_per_s is not None:
            topology = self._config.topology
            rate = ConstantRate(bytes_per_s=bytes_per_s or CUT_BYTES_PER_S)
            line = make_line(topology.uplink, topology.waking_radio)
            self._throttled = EmulatedLink(rate, line, "uplink", "up", topology.telemetry_period_s)
            self.is_used = True

    def note_message(self, event: Received) -> None:
        """Note a message before the state machine handles it.

        A peer that pings or asks for an offer is a node.
        """
        message = event.message
        if (
            event.source == "up"
            and isinstance(message, Offer)
            and (name := message.name.encode()) in self._to_servers
        ):
            self._to_servers[event.peer] = self._to_servers[name]
        if event.source != "down" or not isinstance(message, Ping | OfferQuery):
            return

        sender = message.sender if isinstance(message, Ping) else None
        # A new node gets the usual link. A ping that names its sender may replace that by the
        # sender's own link.
        if event.is_from_neighbour:
            self._connect(event, "uplink", self._config.topology.neighbour_link)
        elif event.peer not in self._downstream or sender is not None:
            kind = self._find_link_kind(sender)
            if kind is not None:
                self._connect(event, kind, self._find_link_config(sender or "", kind))
        if (downstream := self._downstream.get(event.peer)) is not None:
            downstream.heard_at_s = event.at_s

    def _find_link_kind(self, sender: str | None) -> str | None:
        """The kind of the link down to a sender.

        With a direct route, a named sender that is no edge is a device, also for the cloud.
        """
        topology = self._config.topology
        is_direct = (
            topology.has_direct_route
            and sender is not None
            and sender not in topology.list_names("edge")
        )
        if is_direct:
            return "uplink"
        return _DOWNSTREAM.get(self._config.tier)

    def _connect(self, event: Received, kind: str, config: LinkConfig) -> None:
        """Give the event's sender a downstream link with this configuration.

        Nothing is added if it has one already, or if the link is real.
        """
        downstream = self._downstream.get(event.peer)
        if not config.emulated:
            self._downstream.pop(event.peer, None)
        elif downstream is None or downstream.config is not config:
            # nodes that reconnect have new ids, so old ones would accumulate
            self._downstream = {
                peer: one
                for peer, one in self._downstream.items()
                if event.at_s - one.heard_at_s < FORGOTTEN_AFTER_S
            }
            link = EmulatedLink(
                config.down_rate,
                make_line(config),
                kind,
                "down",
                self._config.topology.telemetry_period_s,
            )
            link.restart(*self._episode)
            self._downstream[event.peer] = _Downstream(kind, link, config)

    def schedule_arrival_s(self, send: Send, at_s: float) -> float:
        """The time at which a message arrives if it is sent at `at_s`.

        That is `at_s` itself on a real link, and for the messages that start or resume an episode.
        """
        if send.target == "down":
            downstream = self._downstream.get(send.peer)
            if downstream is None or isinstance(send.message, EpisodeStarted):
                return at_s
            if not send.num_bytes:
                return downstream.link.send_control(at_s)
            return (
                downstream.link.send_payload(send.request_id, send.num_bytes, at_s)
                + self._overheads_s[downstream.kind]
            )

        link = self._find_upward_link(send.peer)
        if (
            link is None
            or send.target == "controller"
            or isinstance(send.message, StartEpisode | ResumeEpisode)
        ):
            return at_s
        if not send.num_bytes:
            return link.send_control(at_s)

        return link.send_payload(
            send.request_id, send.num_bytes, at_s + self._overheads_s[self._upstream]
        )

    def restart(self, start: RestartLinks) -> None:
        """Restart the traces of the links for a client's new episode."""
        self._episode = (start.seed, start.zero_s)
        downstream = self._downstream.get(start.downstream)
        for link in {
            self.up,
            self._to_neighbours,
            *self._to_servers.values(),
            downstream.link if downstream is not None else None,
        }:
            if link is not None:
                link.restart(start.seed, start.zero_s, start.client)

    def report_moving(self, peers: Iterable[Peer], at_s: float) -> list[ConnectionChanged]:
        """Make a "moving" event for each peer to which a slow payload is still on its way.

        Only peers whose tick is due get one, so call this before a Tick. On a real link the kernel
        reports such progress. The event keeps a peer behind a slow link from counting as lost.
        """
        events = []
        for peer in peers:
            link = self._find_upward_link(peer.name)
            is_due = peer.connection.next_tick_at_s <= at_s
            if (
                link is not None
                and is_due
                and link.is_moving(self._config.topology.silence_s, at_s)
            ):
                events.append(
                    ConnectionChanged(source="up", peer=peer.name, change="moving", at_s=at_s)
                )
        return events


def make_line(link: LinkConfig, radio: RadioStates = NO_STATES) -> Line:
    """The initial state of one direction of a link, whose sender waits for this radio to wake."""
    return Line(
        delay_s=link.delay_s,
        jitter_s=link.jitter_s,
        loss=link.loss,
        wake_s=radio.promotion_s,
        awake_s=radio.tail_s,
    )
