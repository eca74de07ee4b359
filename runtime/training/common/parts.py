"""Sends the large tensors of training jobs in parts.

Requests and heartbeats can pass between the parts.

The parts go first, and then the message without its tensors. So the receiver checks its sender like
that of any other message. Each connection moves one such message at a time in each direction.

    1. The sender's `send` sends the first TensorParts.
    2. The receiver's `on_part` replies to each with PartTaken.
    3. The sender's `on_part` sends the next part, and at last the message.
    4. The receiver's `complete` puts the tensors back into the message.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.core.events import Received, Send, Source
from drlctl.runtime.messages import PartTaken, TensorPart, TensorSpec
from drlctl.runtime.transport.codecs.payload import IDENTITY, NO_PAYLOAD, Payload
from drlctl.runtime.transport.codecs.raw import Frame, count_raw_bytes, make_tensor_spec, write_raw
from drlctl.runtime.transport.frames import count_frame_bytes, count_sealed_bytes

WHOLE_BYTES = 2 << 20
"""Tensors up to this size stay in their message."""
PART_BYTES = 256 << 10
WINDOW_PARTS = 4
"""Most parts in flight.

They delay a request by 0.08 s at 100 Mbit/s, and carry 35 MB/s with a round trip of 30 ms.
"""
FAST_BYTES_PER_S = 50e6
LARGE_PART_BYTES = 960 << 10
LARGE_WINDOW_PARTS = 2
"""The parts on a link that delivers FAST_BYTES_PER_S, which delay a request by at most 0.04 s.

There, handling a part costs more than moving its bytes. A socket does not divide one of this size.
"""
MAX_WEIGHTS_BYTES = 2 << 30
"""Limit for all tensors of one message. Memory is used only as the parts arrive."""
STALLED_S = 60.0
"""A transfer without progress is dropped after this time.

A window of parts takes this long at 0.14 Mbit/s.
"""

_Link = tuple[Source, bytes]
"""One connection: whether it leads up or down, and the peer."""


def pack_weights(tensors: Sequence[np.ndarray]) -> Payload:
    """The tensors as a payload that may be too large for one message."""
    return Payload(
        specs=tuple(map(make_tensor_spec, tensors)),
        frames=tuple(write_raw(np.asarray(tensor, order="C")) for tensor in tensors),
    )


def _list_bytes(frames: Sequence[Frame]) -> deque[np.ndarray]:
    """The frames that are not empty, as views of uint8."""
    return deque(np.frombuffer(frame, np.uint8) for frame in frames if len(frame))


def _take_bytes(rest: deque[np.ndarray], max_bytes: int) -> np.ndarray:
    """Remove and return the next bytes of the first tensor. No part spans two tensors."""
    first = rest.popleft()
    if len(first) > max_bytes:
        rest.appendleft(first[max_bytes:])
    return first[:max_bytes]


class _PartInFlight(NamedTuple):
    num_bytes: int
    sent_at_s: float
    queued_bytes: int
    """The bytes in flight with it and before it."""


@dataclass(slots=True)
class _Outgoing:
    send: Send
    """The whole message."""
    rest: deque[np.ndarray]
    """The bytes of its tensors that are not sent yet."""
    moved_at_s: float
    number: int = 0
    """Number of the next part."""
    in_flight: deque[_PartInFlight] = field(default_factory=deque)
    is_fast: bool = False

    @property
    def transfer(self) -> int:
        # Every message with tensors has it.
        return self.send.message.request_id  # type: ignore[union-attr]

    @property
    def bytes_in_flight(self) -> int:
        return sum(part.num_bytes for part in self.in_flight)

    def note_taken(self, taken: PartTaken, at_s: float) -> None:
        """Free the oldest part's room in the window, and judge the link by its round trip."""
        part = self.in_flight.popleft()
        is_quick = part.queued_bytes >= FAST_BYTES_PER_S * (at_s - part.sent_at_s)
        self.is_fast = is_quick and taken.takes_large_parts


@dataclass(slots=True)
class _Incoming:
    transfer: int
    specs: tuple[TensorSpec, ...]
    moved_at_s: float
    number: int = 0
    """Number of the next expected part."""
    frames: list[memoryview] = field(init=False)
    rest: deque[np.ndarray] = field(init=False)
    """The bytes of the frames that have not arrived yet."""

    def __post_init__(self) -> None:
        self.frames = [np.empty(count_raw_bytes(spec), np.uint8).data for spec in self.specs]
        self.rest = _list_bytes(self.frames)

    def fits(self, frames: Sequence[Frame]) -> bool:
        """Whether these are the frames of a possible next part."""
        left_bytes = len(self.rest[0])
        return len(frames) == 1 and min(PART_BYTES, left_bytes) <= len(frames[0]) <= left_bytes


class Parts:
    """The transfers in parts of one job, at a node or a session. Callers pass the time in."""

    def __init__(self, job: str) -> None:
        self._job = job
        self._outgoing: dict[_Link, deque[_Outgoing]] = {}
        self._incoming: dict[_Link, _Incoming] = {}

    @property
    def is_busy(self) -> bool:
        """Whether a transfer is under way."""
        return bool(self._outgoing or self._incoming)

    def send(self, send: Send, at_s: float) -> list[Send]:
        """Return what to send now.

        That is a small message itself, or the first parts of a large one if its connection is free.
        """
        if count_frame_bytes(send.payload.frames) <= WHOLE_BYTES or send.payload.codec != IDENTITY:
            return [send]
        link = (send.target, send.peer)
        waiting = self._outgoing.setdefault(link, deque())
        waiting.append(_Outgoing(send, _list_bytes(send.payload.frames), at_s))
        if len(waiting) == 1:
            return self._release(link, at_s)
        return []

    def on_part(self, event: Received, message: TensorPart | PartTaken) -> list[Send]:
        """Store a part, or send the next one. Parts that are not the expected ones are dropped."""
        link = (event.source, event.peer)
        if isinstance(message, PartTaken):
            waiting = self._outgoing.get(link)
            if not waiting or waiting[0].transfer != message.transfer:
                return []
            waiting[0].note_taken(message, event.at_s)
            return self._release(link, event.at_s)

        # Only the first part has the specifications of the tensors. It replaces an unfinished
        # transfer on this connection.
        if message.number == 0 and sum(map(count_raw_bytes, message.tensors)) <= MAX_WEIGHTS_BYTES:
            self._incoming[link] = _Incoming(message.transfer, message.tensors, event.at_s)

        incoming = self._incoming.get(link)
        if (
            incoming is None
            or not incoming.rest
            or (incoming.transfer, incoming.number) != (message.transfer, message.number)
            or not incoming.fits(event.payload.frames)
        ):
            return []

        arrived = np.frombuffer(event.payload.frames[0], np.uint8)
        _take_bytes(incoming.rest, len(arrived))[:] = arrived
        incoming.number += 1
        incoming.moved_at_s = event.at_s
        taken = PartTaken(job=self._job, transfer=message.transfer, takes_large_parts=True)
        return [Send(target=event.source, peer=event.peer, message=taken)]

    def complete(self, event: Received) -> Received:
        """The message with the tensors that have arrived for it in parts, if there are any."""
        link = (event.source, event.peer)
        incoming = self._incoming.get(link)
        if (
            incoming is None
            or incoming.rest
            or incoming.transfer != getattr(event.message, "request_id", None)
        ):
            return event

        del self._incoming[link]
        payload = Payload(specs=incoming.specs, frames=tuple(incoming.frames))
        return replace(
            event, payload=payload, num_bytes=event.num_bytes + count_frame_bytes(payload.frames)
        )

    def drop_stalled(self, at_s: float) -> list[Send]:
        """Drop the transfers whose other side has gone, and begin those that waited for them."""
        self._incoming = {
            link: one for link, one in self._incoming.items() if at_s - one.moved_at_s < STALLED_S
        }
        stalled = [
            link
            for link, waiting in self._outgoing.items()
            if at_s - waiting[0].moved_at_s >= STALLED_S
        ]
        return [send for link in stalled for send in self._begin_next(link, at_s)]

    def _make_part(self, outgoing: _Outgoing, max_bytes: int, at_s: float) -> Send:
        message = TensorPart(
            job=self._job,
            transfer=outgoing.transfer,
            number=outgoing.number,
            tensors=() if outgoing.number else outgoing.send.payload.specs,
        )
        content = _take_bytes(outgoing.rest, max_bytes)
        queued_bytes = outgoing.bytes_in_flight + len(content)
        outgoing.in_flight.append(_PartInFlight(len(content), at_s, queued_bytes))
        outgoing.number += 1

        payload = pack_weights([content])
        return replace(
            outgoing.send,
            message=message,
            payload=payload,
            num_bytes=count_sealed_bytes(message, payload),
            sending_s=0.0,
        )

    def _release(self, link: _Link, at_s: float) -> list[Send]:
        """The next messages of the link's first transfer.

        The final message waits until all parts are taken, because it has no tensors and could
        overtake them.
        """
        current = self._outgoing[link][0]
        current.moved_at_s = at_s
        part_bytes = LARGE_PART_BYTES if current.is_fast else PART_BYTES
        window_bytes = part_bytes * (LARGE_WINDOW_PARTS if current.is_fast else WINDOW_PARTS)
        sends = []
        while current.rest and current.bytes_in_flight + part_bytes <= window_bytes:
            sends.append(self._make_part(current, part_bytes, at_s))
        if current.in_flight:
            return sends

        bare = replace(current.send, payload=NO_PAYLOAD, num_bytes=0)
        return [bare, *self._begin_next(link, at_s)]

    def _begin_next(self, link: _Link, at_s: float) -> list[Send]:
        self._outgoing[link].popleft()
        if self._outgoing[link]:
            return self._release(link, at_s)
        del self._outgoing[link]
        return []
