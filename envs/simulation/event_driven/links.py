"""Simulated connections, which compute arrival times of messages without encoding them."""

from __future__ import annotations

from collections.abc import Callable

from drlctl.runtime.messages import Message
from drlctl.runtime.protocol.events import Send, Source
from drlctl.runtime.protocol.peers.connection import Connection
from drlctl.runtime.protocol.peers.downstream import Downstream
from drlctl.runtime.transport.codecs.payload import Payload
from drlctl.runtime.transport.links import EmulatedLink

NO_PAYLOAD = Payload()

BytesOf = Callable[[Message, Payload], int]
"""Returns the size of a message on the wire."""


class SimulatedSend(Send, frozen=True, kw_only=True):
    """A Send with the message itself in place of frames."""

    message: Message
    payload: Payload = NO_PAYLOAD
    num_bytes: int = 0


class LocalMessage(Send, frozen=True, kw_only=True):
    """A message from a device to its client or controller, without frames."""

    message: Message


class VirtualConnection(Connection):
    """A Connection over a simulated link.  `hop_s`: the runtime's overhead before a payload is sent."""

    def __init__(
        self,
        link: EmulatedLink,
        period_s: float,
        timeout_s: float,
        bytes_of: BytesOf,
        hop_s: float,
        target: Source = "up",
        name: bytes = b"",
    ) -> None:
        super().__init__(link, period_s, timeout_s, target, name)
        self._line, self._bytes_of, self._hop_s = link, bytes_of, hop_s

    def payload(self, request_id: int, message: Message, payload: Payload, at_s: float) -> tuple[Send, int, float | None]:
        """See Connection."""
        size = self._bytes_of(message, payload)
        transfer = self._line.transfer(request_id, size, at_s + self._hop_s)
        self._set_out(request_id, size, at_s, transfer)
        send = SimulatedSend(
            target=self._target,
            peer=self.name,
            frames=[],
            release_at_s=transfer.arrives_at_s,
            request_id=request_id,
            message=message,
            payload=payload,
            num_bytes=size,
        )
        return send, size, transfer.sending_s

    def wait_s(self, at_s: float) -> float:
        """See Connection."""
        return self._hop_s + super().wait_s(at_s + self._hop_s)

    def control(self, message: Message, at_s: float, *, past_emulation: bool = False) -> Send:
        """See Connection."""
        release_at_s = at_s if past_emulation else self._line.control_arrives_at_s(at_s)
        return SimulatedSend(target=self._target, peer=self.name, frames=[], release_at_s=release_at_s, message=message)

    def send_update(self, transfer_id: int, num_bytes: int, at_s: float) -> float:
        """Send a training job's update, which no simulated node receives.  Returns its arrival time without jitter."""
        self._set_out(transfer_id, num_bytes, at_s, self._line.transfer(transfer_id, num_bytes, at_s))
        return self._line.free_at_s + self._line.delay_s


class VirtualDownstream(Downstream):
    """A Downstream over simulated links.  `hop_s`, and `hop_beside_s` between edges: the runtime's overhead after a payload arrives."""

    def __init__(
        self,
        make_link: Callable[[], EmulatedLink],
        bytes_of: BytesOf,
        hop_s: float,
        make_beside: Callable[[], EmulatedLink] | None = None,
        hop_beside_s: float = 0.0,
    ) -> None:
        super().__init__(make_link, make_beside)
        self._bytes_of, self._hop_s, self._hop_beside_s = bytes_of, hop_s, hop_beside_s

    def payload(self, peer: bytes, transfer_id: int, message: Message, payload: Payload, at_s: float) -> tuple[Send, int]:
        """See Downstream."""
        size, link = self._bytes_of(message, payload), self.link_to(peer)
        release_at_s = at_s
        if link is not None:
            hop_s = self._hop_beside_s if self.is_beside(peer) else self._hop_s
            release_at_s = link.transfer(transfer_id, size, at_s).arrives_at_s + hop_s
        send = SimulatedSend(
            target="down", peer=peer, frames=[], release_at_s=release_at_s, message=message, payload=payload, num_bytes=size
        )
        return send, size

    def control(self, peer: bytes, message: Message, at_s: float, request_id: int = -1) -> Send:
        """See Downstream."""
        link = self.link_to(peer)
        release_at_s = link.control_arrives_at_s(at_s) if link is not None else at_s
        return SimulatedSend(target="down", peer=peer, frames=[], release_at_s=release_at_s, message=message)
