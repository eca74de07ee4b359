"""The relay: a node between clients and server that forwards messages without averaging."""

from __future__ import annotations

from drlctl.runtime.core.events import Received
from drlctl.runtime.messages import Call, Gossip, Join, PeerState, Reply
from drlctl.runtime.training.common.calls import JobNode


def start_relay(node: JobNode) -> None:
    """Forward the job's messages.

    A call to a client that has not joined here is dropped, and its caller repeats it.
    """
    peers: dict[str, bytes] = {}

    def forward(event: Received) -> None:
        match event.source, event.message:
            case "down", Join(client=name):
                peers[name] = event.peer
                node.ports.up(event.message)
            case ("up", Call(client=name)) | (_, Gossip(target=name)) if name in peers:
                node.ports.down(peers[name], event.message, event.payload)
            case "down", Reply() | Gossip() | PeerState():
                node.ports.up(event.message, event.payload, node.now_s)

    node.listener = forward
