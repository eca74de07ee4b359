"""The packets from which another machine can decode a frame of a video."""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING, Any, NamedTuple

from drlctl.runtime.messages.video import (
    MAX_EXTRADATA_BYTES,
    MAX_PACKET_BYTES,
    MAX_PACKETS,
    Display,
    Track,
)

if TYPE_CHECKING:
    import av

DECODERS = frozenset({"h264", "hevc", "mjpeg", "mpeg4", "msmpeg4", "vp8", "vp9"})
"""FFmpeg's names of the only decoders that a server runs on a device's packets."""


class CodedFrame(NamedTuple):
    """A frame as its source has encoded it. It does not depend on any other `CodedFrame`."""

    source: int
    """A random number for one reading of a source. Its packets are numbered from 0."""
    track: Track
    first: int
    """The number of `packets[0]`."""
    packets: tuple[bytes, ...]
    """All packets from the last key frame until the one after which the decoder gave this frame."""
    has_key: bool
    """False if the key frame is too long ago, so that `packets` has only the latest ones."""
    shown: int
    """The number of the packet with this frame. With B-frames, it may not be the last one."""

    @property
    def end(self) -> int:
        """The number of the next packet."""
        return self.first + len(self.packets)


class PacketLog:
    """Numbers the packets on their way into a decoder, and keeps those since the last key frame."""

    def __init__(self, decoder: av.VideoCodecContext) -> None:
        self._decoder = decoder
        self._source = secrets.randbits(32)
        self._first = 0
        self._packets: list[bytes] = []
        self._num_bytes = 0
        self._has_key = False
        extradata = decoder.extradata or b""
        self._is_usable = decoder.name in DECODERS and len(extradata) <= MAX_EXTRADATA_BYTES
        decoder.copy_opaque = True

    def add(self, packet: av.Packet[Any]) -> None:
        """Take in the packet that the decoder gets next."""
        if not self._is_usable or not packet.size:
            return

        # PyAV keeps the value by its identity, which equal small numbers share.
        packet.opaque = [self._first + len(self._packets)]
        self._packets.append(bytes(packet))
        self._num_bytes += packet.size
        while len(self._packets) > MAX_PACKETS or self._num_bytes > MAX_PACKET_BYTES:
            self._drop(1)
            self._has_key = False

    def describe(self, frame: av.VideoFrame, display: Display) -> CodedFrame | None:
        """The packets of the decoder's next frame; None if no server could decode them.

        A key frame counts from when it is shown, because B-frames that follow it in the stream may
        be shown before it, and need earlier packets.
        """
        if not isinstance(frame.opaque, list):
            return None
        (shown,) = frame.opaque
        if shown < self._first:
            return None
        if frame.key_frame:
            self._drop(shown - self._first)
            self._has_key = True

        decoder = self._decoder
        tag = decoder.codec_tag if decoder.name == "mpeg4" else ""
        extradata = decoder.extradata or b""
        track = Track(decoder.name, frame.width, frame.height, extradata, tag, display)
        packets = tuple(self._packets)
        return CodedFrame(self._source, track, self._first, packets, self._has_key, shown)

    def _drop(self, count: int) -> None:
        self._num_bytes -= sum(map(len, self._packets[:count]))
        del self._packets[:count]
        self._first += count
