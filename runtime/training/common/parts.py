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
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.core.events import Received, Send, Source
from drlctl.runtime.messages import PartTaken, TensorPart, TensorSpec
from drlctl.runtime.transport.codecs.payload import IDENTITY, NO_PAYLOAD, Payload
from drlctl.runtime.transport.codecs.raw import count_raw_bytes, make_tensor_spec, write_raw
from drlctl.runtime.transport.frames import count_frame_bytes, count_sealed_bytes

WHOLE_BYTES = 2 << 20
"""Tensors up to this size stay in their message."""
PART_BYTES = 256 << 10
WINDOW_PARTS = 4
"""Most parts in flight.

They delay a request by 0.08 s at 100 Mbit/s, and carry 35 MB/s with a round trip of 30 ms.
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


def _locate_parts(specs: Sequence[TensorSpec]) -> Iterator[tuple[int, slice]]:
    """For each part, the index of its tensor and its slice of that tensor's bytes."""
    for index, spec in enumerate(specs):
        for start in range(0, count_raw_bytes(spec), PART_BYTES):
            yield index, slice(start, start + PART_BYTES)


@dataclass(slots=True)
class _Outgoing:
    transfer: int
    rest: deque[Send]
    """The parts that are not sent yet, and then the message."""
    moved_at_s: float
    num_under_way: int = 0


@dataclass(slots=True)
class _Incoming:
    transfer: int
    specs: tuple[TensorSpec, ...]
    moved_at_s: float
    number: int = 0
    """Number of the next expected part."""
    frames: list[memoryview] = field(init=False)
    rest: deque[tuple[int, slice]] = field(init=False)

    def __post_init__(self) -> None:
        self.frames = [np.empty(count_raw_bytes(spec), np.uint8).data for spec in self.specs]
        self.rest = deque(_locate_parts(self.specs))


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

        # Every message with tensors has it.
        transfer: int = send.message.request_id  # type: ignore[union-attr]
        parts = (
            self._make_part(send, transfer, number, *place)
            for number, place in enumerate(_locate_parts(send.payload.specs))
        )
        waiting = self._outgoing.setdefault(link, deque())
        waiting.append(
            _Outgoing(
                transfer, deque([*parts, replace(send, payload=NO_PAYLOAD, num_bytes=0)]), at_s
            )
        )
        if len(waiting) == 1:
            return self._release(link, at_s)
        return []

    def on_part(self, event: Received, message: TensorPart | PartTaken) -> list[Send]:
        """Store a part, or send the next one. Parts that are not the expected ones are dropped."""
        link = (event.source, event.peer)
        if isinstance(message, PartTaken):
            is_current = (
                link in self._outgoing and self._outgoing[link][0].transfer == message.transfer
            )
            if not is_current:
                return []
            self._outgoing[link][0].num_under_way -= 1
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
        ):
            return []

        index, place = incoming.rest[0]
        target = incoming.frames[index][place]
        if [len(frame) for frame in event.payload.frames] != [len(target)]:
            return []

        target[:] = memoryview(event.payload.frames[0]).cast("B")
        incoming.rest.popleft()
        incoming.number += 1
        incoming.moved_at_s = event.at_s
        return [
            Send(
                target=event.source,
                peer=event.peer,
                message=PartTaken(job=self._job, transfer=message.transfer),
            )
        ]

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

    def _make_part(self, send: Send, transfer: int, number: int, index: int, place: slice) -> Send:
        message = TensorPart(
            job=self._job,
            transfer=transfer,
            number=number,
            tensors=() if number else send.payload.specs,
        )
        payload = pack_weights([np.frombuffer(send.payload.frames[index], np.uint8)[place]])
        return replace(
            send,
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
        num_unsent_parts = len(current.rest) - 1  # the last entry is the message
        sends = [
            current.rest.popleft()
            for _ in range(min(WINDOW_PARTS - current.num_under_way, num_unsent_parts))
        ]
        current.num_under_way += len(sends)
        if current.num_under_way:
            return sends
        return [current.rest.pop(), *self._begin_next(link, at_s)]

    def _begin_next(self, link: _Link, at_s: float) -> list[Send]:
        self._outgoing[link].popleft()
        if self._outgoing[link]:
            return self._release(link, at_s)
        del self._outgoing[link]
        return []
