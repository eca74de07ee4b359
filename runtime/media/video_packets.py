"""The packets from which another machine can decode a frame of a video."""

from __future__ import annotations

import itertools
import secrets
from collections import deque
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from drlctl.runtime.errors import MalformedMessage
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
KEPT_FRAMES = 4
"""The latest frames that a server keeps, for requests that others have overtaken."""
_MARGIN, _SCRATCH_ROWS = 128, 400
"""FFmpeg rounds the sides of a frame up, and its limit on pixels also covers a scratch buffer."""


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

    def add(self, packet: av.Packet[Any]) -> None:
        """Take in the packet that the decoder gets next."""
        if not self._is_usable or not packet.size:
            return

        _write_number(packet, self._first + len(self._packets))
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
        shown = _read_number(frame)
        if not self._first <= shown < self._first + len(self._packets):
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


class PacketDecoder:
    """Decodes the numbered packets of another machine, from the number `first` on.

    Raises ValueError for a track or packets that it cannot decode, and FFmpeg's errors.
    """

    def __init__(self, track: Track, first: int) -> None:
        import av

        if track.decoder not in DECODERS:
            raise ValueError(f"expected one of {sorted(DECODERS)}, got {track.decoder!r}")

        self.track = track
        self.end: int | None = first
        """The number of the next packet; None if it takes no more."""
        self._frames: deque[av.VideoFrame] = deque(maxlen=KEPT_FRAMES)
        context = av.CodecContext.create(track.decoder, "r")
        assert isinstance(context, av.VideoCodecContext)
        context.width = track.width
        context.height = track.height
        context.extradata = track.extradata or None
        context.thread_count = 1
        context.options = {"max_pixels": str(count_coded_pixels(track))}
        if track.tag:
            context.codec_tag = track.tag
        self._context = context

    def decode(self, content: bytes) -> None:
        """Decode the next packet."""
        import av

        assert self.end is not None
        packet = av.Packet(len(content))  # with the padding that decoders read
        packet.update(content)
        _write_number(packet, self.end)
        self.end += 1
        self._frames += self._context.decode(packet)

    def find(self, shown: int) -> av.VideoFrame | None:
        """The frame of a packet, unless it is too old.

        A recording's last frames come only when the decoder is drained, which ends it.
        """
        frame = next((each for each in self._frames if _read_number(each) == shown), None)
        if frame is not None or self.end is None:
            return frame

        self.end = None
        self._frames = deque([*self._frames, *self._context.decode(None)])
        return self.find(shown)


def _write_number(packet: av.Packet[Any], number: int) -> None:
    """Put a packet's number into its duration, which a decoder passes on to its frame.

    `opaque` is meant for that, but PyAV fails if it frees one while an exception propagates.
    """
    packet.duration = number + 1


def _read_number(frame: av.VideoFrame) -> int:
    return (frame.duration or 0) - 1


def count_coded_pixels(track: Track) -> int:
    """The most pixels that a decoder needs for a frame, with its margins."""
    return (track.width + _MARGIN) * max(track.height + _MARGIN, _SCRATCH_ROWS)


def split_packets(content: bytes | memoryview, sizes: Sequence[int]) -> list[bytes]:
    """The packets of these sizes. Raises MalformedMessage unless they fill `content`."""
    if sum(sizes) != len(content):
        raise MalformedMessage(f"expected packets of {sum(sizes)} bytes, got {len(content)}")
    ends = itertools.accumulate(sizes)
    return [bytes(content[end - size : end]) for size, end in zip(sizes, ends, strict=True)]
