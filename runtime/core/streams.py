"""The video streams of a device's clients, with their latest packets and their chains.

A *chain* is the packets that one decoder of a server gets. A stream has one for each server and
codec in use, so it can return to either without a key frame.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from drlctl.runtime.core import packet_sizes as sizes
from drlctl.runtime.errors import InvalidInput, MalformedMessage
from drlctl.runtime.media.video_packets import CodedFrame, split_packets
from drlctl.runtime.messages import Submit
from drlctl.runtime.messages.video import MAX_PACKET_BYTES, MAX_PACKETS, SubmittedFrame, Track
from drlctl.runtime.transport.codecs.payload import IDENTITY, Payload

# The tuning constants are judgements, and do not come from measurements.
MAX_STREAMS = 256
MAX_BYTES = 256 << 20
"""The most streams, and the most bytes of their packets. The least recently used ones go first."""
LOAD_MEMORY = 0.99
"""The weight that a stream's traffic keeps at each request. The mean spans several key frames."""
ACTIVE_S = 5.0
"""A stream that has been silent for longer no longer adds to the traffic of all."""


class Destination(NamedTuple):
    """A server that decodes."""

    peer: bytes
    """The address of the first server on the way."""
    tier: int


class ChainName(NamedTuple):
    """The identity of a chain within its stream."""

    destination: Destination
    codec: str
    model: str = ""
    """`HostedModel.key`, for a codec that encodes the model's input."""
    is_behind: bool = False
    """Whether it is for frames that newer ones have overtaken, so that those need no new start."""


@dataclass(slots=True)
class Chain:
    """What a device has sent to one decoder."""

    number: int
    is_open: bool = False
    """Whether the server should have all packets from `first` to `end`."""
    num_starts: int = 0
    first: int = 0
    end: int = 0
    source: tuple[int, Track] | None = None
    """The reading and the track of a camera's packets."""
    last_frame: int = 0
    """The `StreamFrame.number` of its latest request."""
    used_at_s: float = -math.inf
    num_losses: int = 0
    """`Peer.num_losses` at its start."""


class Place(NamedTuple):
    """An attempt's place in a chain."""

    stream: Stream
    name: ChainName
    chain: Chain
    num_starts: int
    num_frames: int
    """The requests of the stream since the chain's previous one."""
    decoding_s: float
    """The time that was predicted for a camera's packets."""


class Pause(NamedTuple):
    """A time in which a server gets none of a stream's packets, because it could not use some."""

    until_s: float = -math.inf
    length_s: float = 0.0


class VideoLoad(NamedTuple):
    """The traffic of a stream, if all its requests go as `camera`."""

    frame_bytes: int
    """A key frame, or the usual packets of a request if those are more."""
    bytes_per_s: float
    """At the speed at which it was filmed."""


@dataclass(slots=True, eq=False)
class Stream:
    """One stream of one client. Dictionaries by `is_camera` tell that codec from the others."""

    used_at_s: float = 0.0
    num_frames: int = 0
    filmed_at_s: float | None = None
    """The `Submit.frame_at_s` of its latest frame."""
    filmed_gap_s: float = 0.0
    gap_s: float = 0.0
    """The usual time between two frames, by `Submit.frame_at_s` and by their arrivals."""
    latest: CodedFrame | None = None
    num_bytes: int = 0
    """The size of the packets in `latest`."""
    private_end: tuple[int, int] = (0, 0)
    """A source, and the end of its packets that belong to frames with a privacy limit."""
    chains: dict[ChainName, Chain] = field(default_factory=dict)
    pauses: dict[tuple[Destination, bool], Pause] = field(default_factory=dict)
    destination: Destination | None = None
    """The server that has got its latest packets."""
    camera_bytes: float = 0.0
    """The usual size of the source's packets from one request to the next."""
    recent_bytes: float = 0.0
    recent_s: float = 0.0
    """The fading sums of those sizes, and of the times between the frames."""
    key_bytes: float = 0.0
    frame_bytes: float = 0.0
    """The usual sizes of an encoded key frame and of another frame, at QP 30."""
    encoded_at_s: float = -math.inf
    coding_s: dict[bool, tuple[float, float]] = field(default_factory=dict)
    """The usual time for encoding and decoding, and when it was last measured."""

    @property
    def speed(self) -> float:
        """How many times as fast as they were filmed its frames come; at least 1."""
        return max(1.0, self.filmed_gap_s / self.gap_s) if self.gap_s else 1.0

    def measure_load(self) -> VideoLoad | None:
        """None if its latest frame cannot go as `camera`, or a server could not use that."""
        coded = self.latest
        if coded is None or self.private_end[0] == coded.source:
            return None
        if any(is_camera for _, is_camera in self.pauses):
            return None

        frame_bytes = round(max(len(coded.packets[0]), self.camera_bytes))
        return VideoLoad(frame_bytes, self.recent_bytes / self.recent_s if self.recent_s > 0 else 0)

    def count_frame(self, filmed_at_s: float | None, at_s: float) -> None:
        """Count a frame that arrives now."""
        if filmed_at_s is not None and self.filmed_at_s is not None:
            filmed_gap_s = min(max(filmed_at_s - self.filmed_at_s, -sizes.IDLE_S), sizes.IDLE_S)
            self.filmed_gap_s = sizes.smooth(self.filmed_gap_s, filmed_gap_s)
            self.gap_s = sizes.smooth(self.gap_s, at_s - self.used_at_s)
            self.recent_s = LOAD_MEMORY * self.recent_s + filmed_gap_s
            self.recent_bytes *= LOAD_MEMORY
        self.filmed_at_s = filmed_at_s
        self.used_at_s = at_s
        self.num_frames += 1


class StreamFrame(NamedTuple):
    """A request's place in its stream."""

    stream: Stream
    number: int
    """Counts the stream's requests."""
    coded: CodedFrame | None = None
    checksum: int = 0


class VideoStreams:
    """Follows the frames that clients submit."""

    def __init__(self) -> None:
        self._streams: dict[tuple[int, str], Stream] = {}
        """By client and name, from the least recently used."""

    def take(
        self, client: int, submit: Submit, payload: Payload, at_s: float, *, is_private: bool
    ) -> tuple[StreamFrame, Payload]:
        """Take in a frame, also one that will be refused. Raises InvalidInput.

        Returns:
            The frame, and the payload without its packets.
        """
        name = client, submit.stream
        stream = self._streams[name] = self._streams.pop(name, Stream())
        stream.count_frame(submit.frame_at_s, at_s)
        sent = submit.video
        if sent is None:
            self.free(at_s)
            return StreamFrame(stream, stream.num_frames), payload

        if is_private:
            source, end = stream.private_end
            stream.private_end = sent.source, max(sent.end, end if source == sent.source else 0)
        _add_packets(stream, sent, _read_packets(sent, payload))
        self.free(at_s)
        frame = StreamFrame(stream, stream.num_frames, stream.latest, sent.checksum)
        return frame, replace(payload, specs=payload.specs[:-1], frames=payload.frames[:-1])

    def measure_load(self, client: int, name: str) -> VideoLoad | None:
        """The load of a client's stream, if it is known, and can go as `camera`."""
        stream = self._streams.get((client, name))
        return None if stream is None else stream.measure_load()

    def sum_bytes_per_s(self, at_s: float) -> float:
        """The traffic of all running streams that can go as `camera`."""
        running = [each for each in self._streams.values() if at_s - each.used_at_s < ACTIVE_S]
        return sum(load.bytes_per_s for each in running if (load := each.measure_load()))

    def free(self, at_s: float) -> None:
        """Forget the streams that are idle or beyond the limits."""
        streams = self._streams
        while streams:
            name, oldest = next(iter(streams.items()))
            is_idle = at_s - oldest.used_at_s > 1.5 * sizes.IDLE_S
            num_bytes = sum([each.num_bytes for each in streams.values()])
            if not is_idle and len(streams) <= MAX_STREAMS and num_bytes <= MAX_BYTES:
                return
            del streams[name]

    def forget(self, client: int) -> None:
        """Forget the streams of a client."""
        self._streams = {name: each for name, each in self._streams.items() if name[0] != client}


def _read_packets(sent: SubmittedFrame, payload: Payload) -> list[bytes]:
    """The packets that follow a Submit's input."""
    if payload.codec != IDENTITY or not payload.frames:
        raise InvalidInput("a frame's packets must follow its input, both without a codec")
    if not len(sent.sizes) <= sent.end - sent.first <= MAX_PACKETS:
        raise InvalidInput(
            f"a frame has up to {MAX_PACKETS} packets, got {len(sent.sizes)} of the numbers"
            f" {sent.first} to {sent.end}"
        )
    try:
        return split_packets(payload.frames[-1], sent.sizes)
    except MalformedMessage as exc:
        raise InvalidInput(str(exc)) from exc


def _add_packets(stream: Stream, sent: SubmittedFrame, new: list[bytes]) -> None:
    """Make a frame the stream's latest. There is none if earlier packets of it are missing."""
    before = stream.latest
    has_source = before is not None and before.source == sent.source
    kept: tuple[bytes, ...] = ()
    if before is not None and has_source and before.first <= sent.first:
        kept = before.packets[sent.first - before.first : sent.end - len(new) - before.first]

    packets = (*kept, *new)
    stream.num_bytes = sum(map(len, packets))
    if not 0 < len(packets) == sent.end - sent.first or stream.num_bytes > MAX_PACKET_BYTES:
        stream.latest = None
        stream.num_bytes = 0
        return

    stream.latest = CodedFrame(
        sent.source, sent.track, sent.first, packets, sent.has_key, sent.shown
    )
    if before is None or not has_source:
        stream.camera_bytes = len(packets[-1]) / (sizes.KEY_FACTOR if len(packets) == 1 else 1)
    elif sent.end > before.end:
        new_bytes = sum(map(len, packets[max(0, before.end - sent.first) :]))
        stream.camera_bytes = sizes.smooth(stream.camera_bytes, new_bytes)
        stream.recent_bytes += new_bytes
