"""The emulated links of one node. They lie below its state machine, which therefore knows no more about them than about real links.

    state machine --Send--> this module says when it arrives --> the process or the simulator holds it until then

Each node has its own traces on the way up. Each node below has its own queue for its answers. Links to clients and controllers are real.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from drlctl.runtime.messages import EpisodeStarted, OfferQuery, Ping, ResumeEpisode, StartEpisode, Tier
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.protocol.events import ConnectionChanged, Received, RestartLinks, Send
from drlctl.runtime.protocol.peers.downstream import FORGOTTEN_AFTER_S
from drlctl.runtime.protocol.peers.table import Peer
from drlctl.runtime.topology import LinkConfig
from drlctl.runtime.transport.emulated_link import EmulatedLink
from drlctl.runtime.transport.link_rates import check_rate
from drlctl.runtime.transport.tcp_model import Line

LINK_ABOVE = {"device": "uplink", "edge": "wan"}
_BELOW = {"edge": "uplink", "cloud": "wan"}


@dataclass(slots=True)
class _Below:
    kind: str
    link: EmulatedLink
    heard_at_s: float = 0.0


class EmulatedLinks:
    """The links of the node with this configuration. Raises InvalidConfig for an unreadable trace.

    `overheads_s`: link -> the runtime's own time for a payload, which a simulator adds before the way up and after the way down.
    """

    def __init__(self, config: NodeConfig, overheads_s: Mapping[str, float] | None = None) -> None:
        self._config = config
        self._overheads_s = dict.fromkeys(("uplink", "wan", "neighbour"), 0.0) | dict(overheads_s or {})
        self._above = LINK_ABOVE.get(config.tier, "")
        self.up = self._outward(self._above) if self._above else None
        """The link to the node above; None if it is real."""
        self._beside = {address.encode(): link for address in config.neighbours if (link := self._outward("neighbour")) is not None}
        self._below: dict[bytes, _Below] = {}
        self._episode = (0, 0.0)
        """Seed and time zero of the latest episode."""
        for kind in (_BELOW.get(config.tier), "neighbour" if config.tier == "edge" else None):
            if kind is not None and self._emulated(kind) is not None:
                check_rate(getattr(config.topology, kind).down_rate)  # now, because the first link is made when a node connects

    def _emulated(self, kind: str) -> LinkConfig | None:
        link: LinkConfig = getattr(self._config.topology, kind)
        return link if link.emulated else None

    def _outward(self, kind: str) -> EmulatedLink | None:
        config = self._config
        link = self._emulated(kind)
        trace = trace_name(kind, config.tier, config.name)
        return EmulatedLink(link.rate, line_of(link), trace, "up", config.topology.telemetry_period_s) if link is not None else None

    def received(self, event: Received) -> None:
        """Note a message before the state machine handles it. A peer that pings or asks for an offer is a node."""
        message = event.message
        if event.source != "down" or not isinstance(message, Ping | OfferQuery):
            return
        if event.peer not in self._below:
            kind = "neighbour" if isinstance(message, Ping) and message.beside else _BELOW.get(self._config.tier)
            if kind is None or (config := self._emulated(kind)) is None:
                return
            # nodes that reconnect have new ids, so old ones would accumulate
            self._below = {peer: one for peer, one in self._below.items() if event.at_s - one.heard_at_s < FORGOTTEN_AFTER_S}
            link = EmulatedLink(config.down_rate, line_of(config), kind, "down", self._config.topology.telemetry_period_s)
            link.restart(*self._episode)
            self._below[event.peer] = _Below(kind, link)
        self._below[event.peer].heard_at_s = event.at_s

    def arrives_at_s(self, send: Send, at_s: float) -> float:
        """When a message that is sent now arrives; now if its link is real, and for the messages that start or resume an episode."""
        if send.target == "down":
            below = self._below.get(send.peer)
            if below is None or isinstance(send.message, EpisodeStarted):
                return at_s
            if not send.num_bytes:
                return below.link.send_control(at_s)
            return below.link.send_payload(send.request_id, send.num_bytes, at_s) + self._overheads_s[below.kind]
        link = self._link_to(send.target, send.peer)
        if link is None or isinstance(send.message, StartEpisode | ResumeEpisode):
            return at_s
        if not send.num_bytes:
            return link.send_control(at_s)
        return link.send_payload(send.request_id, send.num_bytes, at_s + self._overheads_s[self._above if link is self.up else "neighbour"])

    def _link_to(self, target: str, peer: bytes) -> EmulatedLink | None:
        return self.up if target == "up" else self._beside.get(peer) if target == "neighbour" else None

    def restart(self, start: RestartLinks) -> None:
        """A client's messages follow the traces of its new episode."""
        self._episode = (start.seed, start.zero_s)
        below = self._below.get(start.below)
        for link in (self.up, below.link if below is not None else None, *map(self._beside.get, start.neighbours)):
            if link is not None:
                link.restart(start.seed, start.zero_s, start.client)

    def moving(self, peers: Iterable[Peer], at_s: float) -> list[ConnectionChanged]:
        """What the kernel would tell before a Tick: an event for each peer that is due for one, and to which a slow payload moves."""
        return [
            ConnectionChanged(source=peer.connection.target, peer=peer.name, change="moving", at_s=at_s)
            for peer in peers
            if (link := self._link_to(peer.connection.target, peer.name)) is not None
            and peer.connection.next_tick_at_s <= at_s
            and link.is_moving(self._config.topology.silence_s, at_s)
        ]


def trace_name(kind: str, tier: Tier, node: str) -> str:
    """The name of a node's traces on a kind of link. Each node has its own."""
    return kind if node == tier else f"{kind}:{node}"


def line_of(link: LinkConfig) -> Line:
    """An unused direction of the link."""
    return Line(delay_s=link.delay_s, jitter_s=link.jitter_s, loss=link.loss)
