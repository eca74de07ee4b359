"""Adds to a client's Submit those packets of its frame that the device does not have yet."""

from __future__ import annotations

import zlib
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.media.video_packets import CodedFrame
from drlctl.runtime.messages import Submit, TensorSpec
from drlctl.runtime.messages.video import SubmittedFrame
from drlctl.runtime.transport.codecs.payload import Payload

KEPT_S = 20.0
"""The time for which a device certainly keeps the packets of a silent stream."""


class FramePackets(NamedTuple):
    """The packets of a request's frame."""

    coded: CodedFrame
    checksum: int
    """The CRC-32 of the model's input."""

    @classmethod
    def of(cls, coded: CodedFrame, tensor: np.ndarray) -> FramePackets:
        """The packets from which a server must arrive at this input."""
        return cls(coded, zlib.crc32(tensor.data))


class _Held(NamedTuple):
    source: int
    first: int
    end: int
    since_s: float


class HeldPackets:
    """Mirrors what a device holds for one connection: the packets of each stream's last frame.

    So it must see the frames in the order in which they are sent.
    """

    def __init__(self) -> None:
        self._held: dict[str, _Held] = {}

    def attach(
        self, submit: Submit, payload: Payload, frame: FramePackets, at_s: float
    ) -> tuple[Submit, Payload]:
        """The message with the missing packets. Call `note_sent` if it is sent."""
        coded = frame.coded
        held = self._held.get(submit.stream)
        new = coded.packets
        is_current = held is not None and at_s - held.since_s < KEPT_S
        if held and is_current and held.source == coded.source and held.first <= coded.first:
            new = new[max(0, held.end - coded.first) :]

        sent = SubmittedFrame(
            source=coded.source,
            track=coded.track,
            first=coded.first,
            end=coded.end,
            has_key=coded.has_key,
            shown=coded.shown,
            checksum=frame.checksum,
            sizes=tuple(map(len, new)),
        )
        content = b"".join(new)
        specs = (*payload.specs, TensorSpec(shape=(len(content),), dtype="uint8"))
        longer = replace(payload, specs=specs, frames=(*payload.frames, content))
        return replace(submit, video=sent), longer

    def note_sent(self, stream: str, coded: CodedFrame, at_s: float) -> None:
        """The device now holds the packets of this frame."""
        if stream not in self._held:
            held = self._held.items()
            self._held = {name: each for name, each in held if at_s - each.since_s < KEPT_S}
        self._held[stream] = _Held(coded.source, coded.first, coded.end, at_s)
