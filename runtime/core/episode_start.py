"""The start of clients' episodes on one node and on the upstream nodes.

    StartEpisode      goes up from the client. Each node restarts its emulated links, and probes the
                      rates of its links up (`begin`)
    EpisodeStarted    comes back down. A node sends it when the upstream nodes have sent theirs, and
                      the rates are measured (`answer`)

NodeMachine calls these methods. A client is here a sender of requests, and its `epoch_s` is the
time zero of its episode. A guest is a client whose episode must not reset what it shares with other
clients.
"""

from __future__ import annotations

from dataclasses import dataclass

from msgspec.structs import replace

from drlctl.runtime.core.clients import KnownClient
from drlctl.runtime.core.events import Instruction, RestartLinks, Send
from drlctl.runtime.core.peers.connection import Connection
from drlctl.runtime.core.peers.downstream import Downstream
from drlctl.runtime.core.peers.table import Peers
from drlctl.runtime.messages import EpisodeStarted, ResumeEpisode, StartEpisode


@dataclass(slots=True)
class _Start:
    client: KnownClient
    message: StartEpisode
    """The start message as it is forwarded, with this node's number of the client."""
    awaited: set[bytes]
    """Nodes that have not started the episode yet."""


class EpisodeStarts:
    """Episodes that are being started, at most one per client.

    A later start replaces an earlier one.
    """

    def __init__(self, peers: Peers, downstream: Downstream) -> None:
        self._peers = peers
        self._down = downstream
        self._starts: dict[int, _Start] = {}

    def begin(self, client: KnownClient, start: StartEpisode, at_s: float) -> list[Instruction]:
        """Restart the client's emulated links, and forward the start to the peers.

        It goes to the upstream node, and to all further edges that are reachable.

        Devices that start the same episode together share one measurement of the links, so that a
        fleet does not fill them with probes.
        """
        client.epoch_s = at_s + start.starts_in_s
        connections = self._list_onward()
        is_started_by_other = any(
            other.message.seed == start.seed
            for number, other in self._starts.items()
            if number != client.number
        )
        passed_on = replace(start, client=client.number)
        self._starts[client.number] = _Start(
            client, passed_on, {connection.name for connection in connections}
        )
        if not start.is_guest:
            self._down.forget_jobs()  # the statistics of the recent jobs from the downstream nodes

        out: list[Instruction] = [_restart_links(client, start.seed)]
        for connection in connections:
            # The other client's probe is still under way.
            if is_started_by_other and not connection.estimate.is_current:
                connection.forget_transfers(client.number)
                out.append(connection.send_control(passed_on))
            else:
                connection.restart(client.number, is_guest=start.is_guest)
                out += [connection.send_control(passed_on), connection.probe(at_s)]
        return out

    def resume(self, client: KnownClient, resume: ResumeEpisode, at_s: float) -> list[Instruction]:
        """Set the client's emulated links to the time at which its episode goes on.

        The message is forwarded like a start.
        """
        client.epoch_s = at_s - resume.elapsed_s
        connections = self._list_onward()
        passed_on = replace(resume, client=client.number)
        return [
            _restart_links(client, resume.seed),
            *(connection.send_control(passed_on) for connection in connections),
        ]

    def _list_onward(self) -> list[Connection]:
        connections = [self._peers.up] if self._peers.up is not None else []
        connections += [
            peer.connection for peer in self._peers.further if peer.connection.is_reachable
        ]
        return connections

    def note_started(self, node: bytes, message: EpisodeStarted) -> None:
        """Record that a node and all upstream nodes have started the episode."""
        start = self._starts.get(message.client)
        if start is not None and start.message.seed == message.seed:
            start.awaited.discard(node)

    def change_edge(self, former: bytes, at_s: float) -> list[Instruction]:
        """Send the pending starts to the device's new edge, and await it in place of the former."""
        up = self._peers.up
        assert up is not None, "a device with edges has a connection"
        out: list[Instruction] = []
        for start in self._starts.values():
            start.awaited = start.awaited - {former} | {up.name}
            starts_in_s = max(0.0, start.client.epoch_s - at_s)
            out.append(up.send_control(replace(start.message, starts_in_s=starts_in_s)))
        return out

    def note_lost(self, node: bytes) -> None:
        """The node is unreachable: stop waiting for it."""
        for start in self._starts.values():
            start.awaited.discard(node)

    def answer(self) -> list[Instruction]:
        """Send EpisodeStarted to each client whose episode all nodes have started.

        Nothing is sent until the upstream links have been measured again.
        """
        up = self._peers.up
        if not self._starts or (up is not None and not up.estimate.is_current):
            return []
        if any(
            peer.connection.is_reachable and not peer.connection.estimate.is_current
            for peer in self._peers.further
        ):
            return []

        ready = [start for start in self._starts.values() if not start.awaited]
        for start in ready:
            del self._starts[start.client.number]

        return [
            Send(
                target="down",
                peer=start.client.peer,
                message=EpisodeStarted(seed=start.message.seed, client=start.client.peer_number),
            )
            for start in ready
        ]


def _restart_links(client: KnownClient, seed: int) -> RestartLinks:
    return RestartLinks(
        client=client.number, seed=seed, zero_s=client.epoch_s, downstream=client.peer
    )
