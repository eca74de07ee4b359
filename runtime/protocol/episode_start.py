"""The start of clients' episodes on one node and on the nodes above it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import msgspec

from drlctl.runtime.messages import EpisodeStarted, StartEpisode
from drlctl.runtime.protocol.clients import Client
from drlctl.runtime.protocol.events import DropHeld, Instruction, Send
from drlctl.runtime.protocol.peers.connection import Connection
from drlctl.runtime.protocol.peers.downstream import Downstream
from drlctl.runtime.transport.frames import to_frames

ABOVE = b""
"""The name of the node above in the set of awaited nodes. Neighbours have their own names."""


@dataclass(slots=True)
class _Start:
    client: Client
    seed: int
    awaited: set[bytes]
    """Nodes that have not started the episode yet."""


class EpisodeStarts:
    """Episodes that are being started, at most one per client. A later start replaces an earlier one."""

    def __init__(self, upstream: Connection | None, downstream: Downstream) -> None:
        self._up, self._down = upstream, downstream
        self._starts: dict[int, _Start] = {}

    def begin(self, client: Client, start: StartEpisode, others: Mapping[bytes, Connection], at_s: float) -> list[Instruction]:
        """Restart the client's emulated links, and forward the start to the node above and to `others`, the neighbours by name."""
        client.epoch_s = at_s + start.starts_in_s
        self._down.restart_link(client, start.seed)
        nodes = {**({ABOVE: self._up} if self._up is not None else {}), **others}
        self._starts[client.number] = _Start(client, start.seed, set(nodes))
        passed_on = msgspec.structs.replace(start, client=client.number)
        out: list[Instruction] = [DropHeld(client=client.number)]
        for connection in nodes.values():
            connection.restart_link(client, start.seed)
            out += [connection.control(passed_on, at_s, past_emulation=True), connection.probe(at_s)]
        return out

    def started(self, node: bytes, message: EpisodeStarted) -> None:
        """The node and all nodes above it have started the episode."""
        start = self._starts.get(message.client)
        if start is not None and start.seed == message.seed:
            start.awaited.discard(node)

    def lost(self, node: bytes) -> None:
        """The node is unreachable: stop waiting for it."""
        for start in self._starts.values():
            start.awaited.discard(node)

    def answer(self) -> list[Instruction]:
        """EpisodeStarted for each client whose episode all nodes have started, once the upward link has been measured again."""
        if not self._starts or (self._up is not None and not self._up.estimator.is_current):
            return []
        ready = [start for start in self._starts.values() if not start.awaited]
        for start in ready:
            del self._starts[start.client.number]
        return [
            Send(target="down", peer=start.client.peer, frames=to_frames(EpisodeStarted(seed=start.seed, client=start.client.peer_number)))
            for start in ready
        ]
