"""Sending messages of training jobs, over the same links and with the same energy model as requests.

Nodes form a tree: `up` leads towards the cloud, and `down` towards the devices. A session is the connection of the command that runs a job.
The methods do no I/O. They return `Send` instructions, which the node carries out.
A payload is the tensors of a message. Each message with a payload is a transfer: it gets an id, and the receiver acknowledges it.
"""

from __future__ import annotations

import itertools
from typing import NamedTuple

import msgspec

from drlctl.runtime.energy.model import ComputePower, RadioPower
from drlctl.runtime.energy.radio import Transmission, compute_active_joules
from drlctl.runtime.messages import NUM_REQUEST_IDS, Ack, Contribution, Gossip, Message, PeerState, Round, SplitStep, Upload
from drlctl.runtime.protocol.events import Instruction, Received, Send
from drlctl.runtime.protocol.identity import Identity
from drlctl.runtime.protocol.peers.downstream import Downstream
from drlctl.runtime.protocol.peers.table import Peers
from drlctl.runtime.transport.codecs.payload import Payload

TRANSFER_BASE = NUM_REQUEST_IDS
"""First id of training transfers, above all ids of requests and probes."""

WithPayload = Round | Contribution | Upload | Gossip | PeerState | SplitStep
"""Messages that carry tensors. `Ports` sets their `request_id` to the id of the transfer."""


class Sending(NamedTuple):
    """A payload being sent."""

    send: Send
    transfer_id: int
    num_bytes: int
    sending_s: float
    """Transmission time to the node above, estimated if the link does not report it; 0 to nodes below."""


class Ports:
    """A node's connections to the node above and the nodes below."""

    def __init__(self, identity: Identity, peers: Peers, downstream: Downstream, power: tuple[ComputePower, RadioPower] | None) -> None:
        self.name = identity.name
        self._peers = peers
        self._down = downstream
        self._power = power
        self._ids = itertools.count(TRANSFER_BASE)

    def up(self, message: WithPayload, payload: Payload, at_s: float) -> Sending | None:
        """Send a payload to the node above; None if it is not reachable."""
        if self._peers.up is None or not self._peers.up.is_reachable:
            return None
        transfer_id = next(self._ids)
        send = self._peers.up.send_payload(transfer_id, msgspec.structs.replace(message, request_id=transfer_id), payload, at_s)
        return Sending(send=send, transfer_id=transfer_id, num_bytes=send.num_bytes, sending_s=send.sending_s)

    def up_control(self, message: Message) -> list[Instruction]:
        """Send a small message to the node above; empty if it is not reachable."""
        if self._peers.up is not None and self._peers.up.is_reachable:
            return [self._peers.up.send_control(message)]
        return []

    def down(self, peer: bytes, message: WithPayload, payload: Payload) -> Sending:
        """Send a payload to a node below."""
        transfer_id = next(self._ids)
        send = self._down.send_payload(peer, transfer_id, msgspec.structs.replace(message, request_id=transfer_id), payload)
        return Sending(send=send, transfer_id=transfer_id, num_bytes=send.num_bytes, sending_s=0.0)

    def down_control(self, peer: bytes, message: Message) -> Send:
        """Send a small message to a node below, or to a session."""
        return self._down.send_control(peer, message)

    @property
    def below(self) -> list[bytes]:
        """The nodes below. Some may have gone."""
        return self._down.below

    def acknowledge(self, event: Received) -> list[Instruction]:
        """Tell the sender of a payload that it has arrived."""
        assert isinstance(event.message, WithPayload)
        ack = Ack(request_id=event.message.request_id)
        if event.source == "down":
            return [self.down_control(event.peer, ack)]
        return self.up_control(ack)

    def unacknowledged_bytes(self, transfer_id: int) -> int:
        """Bytes of a payload to the node above that are not yet acknowledged."""
        if self._peers.up is None:
            return 0
        return self._peers.up.unacknowledged_bytes(transfer_id)

    def joules(self, compute_s: float, sent_bytes: int, sending_s: float) -> float:
        """Modelled energy of computing above idle and of sending; 0 on nodes without a battery."""
        if self._power is None:
            return 0.0
        compute, radio = self._power
        sent = Transmission(at_s=0.0, num_bytes=sent_bytes, duration_s=sending_s)
        return compute.compute_above_idle_joules(compute_s) + (compute_active_joules(radio, sent) if sent_bytes else 0.0)
