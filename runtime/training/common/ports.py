"""Sends the messages of training jobs, with the same links and energy model as requests.

Nodes form a tree: `up` leads towards the cloud, and `down` towards the devices. A session is the
connection of the command that runs a job. The methods do no I/O. They append `Send` instructions to
`out`, which the node carries out. A message with tensors is a transfer: its `request_id` is set
here, and the upstream node acknowledges it.
"""

from __future__ import annotations

import itertools

from msgspec.structs import replace

from drlctl.runtime.core.events import Instruction, Send
from drlctl.runtime.core.node_spec import NodeSpec
from drlctl.runtime.core.peers.downstream import Downstream
from drlctl.runtime.core.peers.table import Peers
from drlctl.runtime.energy.model import ComputePower, RadioPower
from drlctl.runtime.energy.radio import Transmission, compute_active_joules
from drlctl.runtime.messages import NUM_REQUEST_IDS, Message
from drlctl.runtime.training.common.parts import STALLED_S
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD, Payload

TRANSFER_BASE = NUM_REQUEST_IDS
"""First id of training transfers, above all ids of requests and probes."""


class Ports:
    """A node's connections to the upstream node and the downstream nodes."""

    def __init__(
        self,
        spec: NodeSpec,
        peers: Peers,
        downstream: Downstream,
        power: tuple[ComputePower, RadioPower] | None,
    ) -> None:
        self.name = spec.name
        self.downstream = downstream
        self.out: list[Instruction] = []
        self.last_transfer = -1
        """Id of the last transfer to the upstream node."""
        self.radio_joules = 0.0
        """Modelled energy of the transfers since the last `take_joules`."""
        self._sent_at_s = 0.0
        self._peers = peers
        self.power = power
        self._ids = itertools.count(TRANSFER_BASE)

    def up(self, message: Message, payload: Payload = NO_PAYLOAD, at_s: float = 0.0) -> Send | None:
        """Send to the upstream node; None if it is not reachable.

        Only a transfer needs the time.
        """
        upstream = self._peers.up
        if upstream is None or not upstream.is_reachable:
            return None
        if payload.frames:
            self.last_transfer = next(self._ids)
            self._sent_at_s = at_s
            send = upstream.send_payload(
                self.last_transfer, replace(message, request_id=self.last_transfer), payload, at_s
            )
            if self.power is not None:
                sent = Transmission(at_s=0.0, num_bytes=send.num_bytes, duration_s=send.sending_s)
                self.radio_joules += compute_active_joules(self.power[1], sent)
        else:
            send = upstream.send_control(message)

        self.out.append(send)
        return send

    def down(self, peer: bytes, message: Message, payload: Payload = NO_PAYLOAD) -> int:
        """Send to a downstream node, or to a session. Returns the size in bytes."""
        if payload.frames:
            transfer = next(self._ids)
            send = self.downstream.send_payload(
                peer, transfer, replace(message, request_id=transfer), payload
            )
        else:
            send = self.downstream.send_control(peer, message)
        self.out.append(send)
        return send.num_bytes or self.downstream.bytes_of(message, payload)

    @property
    def unacknowledged_bytes(self) -> int:
        """Bytes of the last transfer to the upstream node that are not yet acknowledged."""
        if self._peers.up is None:
            return 0
        return self._peers.up.unacknowledged_bytes(self.last_transfer)

    def is_sending(self, at_s: float) -> bool:
        """Whether the last transfer to the upstream node seems to be still on the link."""
        return self.unacknowledged_bytes > 0 and at_s < self._sent_at_s + STALLED_S

    def take_joules(self, compute_s: float) -> float:
        """Modelled energy of this computation above idle, and of the transfers since the last call.

        The result is 0 on nodes without a battery.
        """
        if self.power is None:
            return 0.0
        joules = self.radio_joules + self.power[0].compute_above_idle_joules(compute_s)
        self.radio_joules = 0.0
        return joules
