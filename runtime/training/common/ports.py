"""Sending messages of training jobs, over the same links and with the same energy model as requests."""

from __future__ import annotations

from typing import NamedTuple

from drlctl.runtime.energy.model import ComputePower, RadioPower
from drlctl.runtime.energy.radio import Transmission, active_joules
from drlctl.runtime.messages import Message
from drlctl.runtime.protocol.events import Instruction, Send
from drlctl.runtime.protocol.identity import Identity
from drlctl.runtime.protocol.peers.connection import Connection
from drlctl.runtime.protocol.peers.downstream import Downstream
from drlctl.runtime.transport.codecs.payload import Payload


class Sent(NamedTuple):
    """A payload being sent."""

    send: Send
    num_bytes: int
    sending_s: float
    """Transmission time to the node above, estimated if the link does not report it; 0 to nodes below."""


class Ports:
    """A node's connections to the node above and the nodes below."""

    def __init__(
        self, identity: Identity, upstream: Connection | None, downstream: Downstream, power: tuple[ComputePower, RadioPower] | None
    ) -> None:
        self.name = identity.name
        self._up, self._down, self._power = upstream, downstream, power

    def up(self, transfer_id: int, message: Message, payload: Payload, at_s: float) -> Sent | None:
        """Send a payload to the node above; None if it is not reachable."""
        if self._up is None or not self._up.reachable(at_s):
            return None
        send, size, sending_s = self._up.payload(transfer_id, message, payload, at_s)
        known_s = sending_s if sending_s is not None else size / self._up.estimator.rate_bytes_per_s
        return Sent(send=send, num_bytes=size, sending_s=known_s)

    def up_control(self, message: Message, at_s: float) -> list[Instruction]:
        """Send a small message to the node above; empty if it is not reachable."""
        return [self._up.control(message, at_s)] if self._up is not None and self._up.reachable(at_s) else []

    def down(self, peer: bytes, transfer_id: int, message: Message, payload: Payload, at_s: float) -> Sent:
        """Send a payload to a node below."""
        send, size = self._down.payload(peer, transfer_id, message, payload, at_s)
        return Sent(send=send, num_bytes=size, sending_s=0.0)

    def down_control(self, peer: bytes, message: Message, at_s: float) -> Send:
        """Send a small message to a node below, or to a session."""
        return self._down.control(peer, message, at_s)

    def unacknowledged_bytes(self, transfer_id: int) -> int:
        """Bytes of a payload to the node above that are not yet acknowledged."""
        return self._up.unacknowledged_bytes(transfer_id) if self._up is not None else 0

    def joules(self, compute_s: float, sent_bytes: int, sending_s: float) -> float:
        """Modelled energy of computing above idle and of sending; 0 on nodes without a battery."""
        if self._power is None:
            return 0.0
        compute, radio = self._power
        sent = Transmission(at_s=0.0, num_bytes=sent_bytes, duration_s=sending_s)
        return compute.above_idle_joules(compute_s) + (active_joules(radio, sent) if sent_bytes else 0.0)
