"""A device's side of the video codecs: the next message of a chain, and its size.

A chain begins with a key frame: at first, after a lost connection, and after a server has reported
a gap. It goes on only with packets that are sent, so a frame that goes elsewhere breaks nothing.
"""

from __future__ import annotations

import itertools
import math
from typing import NamedTuple

from msgspec.structs import replace

from drlctl.runtime.core import packet_sizes as sizes
from drlctl.runtime.core.events import Coded, Encode
from drlctl.runtime.core.peers.table import Peer
from drlctl.runtime.core.request import Attempt, Request
from drlctl.runtime.core.streams import Chain, ChainName, Destination, Pause, Place, Stream
from drlctl.runtime.media.video_packets import KEPT_FRAMES, CodedFrame
from drlctl.runtime.messages import TIERS
from drlctl.runtime.messages.video import Packets, VideoFault
from drlctl.runtime.transport.codecs.payload import IDENTITY, Payload
from drlctl.runtime.transport.codecs.raw import TensorHeader
from drlctl.runtime.transport.codecs.video import CAMERA, QUANTISERS
from drlctl.runtime.transport.frames import HEADER_BYTES

# The tuning constants are judgements, and do not come from measurements, unless they say so.
DECODING_S_PER_PIXEL = 2.5e-9
"""Source: 1.1 ms for 768 x 576 pixels, on one core of a server."""
MAX_CATCH_UP_S = 0.5
"""A message has no more of a camera's packets than a server decodes in about this time."""
FIRST_PAUSE_S, LONG_PAUSE_S, LONGEST_PAUSE_S = 1.0, 4.0, 600.0
"""The pause of a server that cannot use a stream's packets. It doubles with each failure."""


class Forecast(NamedTuple):
    """The next message of a chain. Both sizes include the header."""

    next_bytes: float
    usual_bytes: float
    coding_s: float


class _Step(NamedTuple):
    """The way in which a frame continues a chain, or begins it."""

    name: ChainName
    restarts: bool
    packets: tuple[bytes, ...] = ()
    """A camera's packets that the server lacks."""


def forecast(request: Request, codec: str, peer: Peer, tier: int, at_s: float) -> Forecast | None:
    """Predict a frame's message to a tier of a route; None if the codec cannot take it there."""
    step = _find_step(request, codec, peer, tier, at_s)
    if step is None:
        return None

    assert request.video is not None
    stream = request.video.stream
    coding_s = _get_coding_s(stream, at_s, is_camera=codec == CAMERA)
    if codec == CAMERA:
        assert request.video.coded is not None
        next_bytes: float = sum(map(len, step.packets))
        usual_bytes = stream.camera_bytes
        coding_s += _estimate_decoding_s(request.video.coded, len(step.packets))
    else:
        key_bytes, frame_bytes = _get_encoded_bytes(stream, request, at_s)
        gap = 0
        if not step.restarts:
            gap = max(1, request.video.number - stream.chains[step.name].last_frame)
        next_bytes = sizes.estimate_encoded_bytes(key_bytes, frame_bytes, QUANTISERS[codec], gap)
        usual_bytes = frame_bytes * sizes.scale_to_quantiser(QUANTISERS[codec])
    return Forecast(next_bytes + HEADER_BYTES, usual_bytes + HEADER_BYTES, coding_s)


def _find_step(request: Request, codec: str, peer: Peer, tier: int, at_s: float) -> _Step | None:
    frame = request.video
    server = peer.connection.servers.get(TIERS[tier])
    if frame is None or server is None or not server.has_video:
        return None

    destination = Destination(peer.name, tier)
    if at_s < frame.stream.pauses.get((destination, codec == CAMERA), Pause()).until_s:
        return None

    name = ChainName(destination, codec)
    if codec != CAMERA:
        name = name._replace(model=request.hosted.key)
        return _Step(name, restarts=_find_open(frame.stream, name, peer, at_s) is None)
    if frame.coded is None:
        return None

    # The packets of a frame also show the frames before it, back to its key frame.
    private_source, private_end = frame.stream.private_end
    if private_source == frame.coded.source and frame.coded.first < private_end:
        return None

    step = _find_camera_step(frame.stream, frame.coded, name, peer, at_s)
    is_too_long = _estimate_decoding_s(frame.coded, len(step.packets)) > MAX_CATCH_UP_S
    if is_too_long or (step.restarts and not frame.coded.has_key):
        return None
    return step


def _find_camera_step(
    stream: Stream, coded: CodedFrame, name: ChainName, peer: Peer, at_s: float
) -> _Step:
    chain = _find_open(stream, name, peer, at_s)
    if chain is None or chain.source != (coded.source, coded.track) or chain.end < coded.first:
        return _Step(name, restarts=True, packets=coded.packets)

    is_kept = chain.first <= coded.first and chain.end - coded.end < KEPT_FRAMES
    if is_kept:
        return _Step(name, restarts=False, packets=coded.packets[chain.end - coded.first :])
    if name.is_behind:
        return _Step(name, restarts=True, packets=coded.packets)
    return _find_camera_step(stream, coded, name._replace(is_behind=True), peer, at_s)


def _find_open(stream: Stream, name: ChainName, peer: Peer, at_s: float) -> Chain | None:
    """The chain of this name, if its server should still have the decoder."""
    chain = stream.chains.get(name)
    if chain is None or not chain.is_open or chain.num_losses != peer.num_losses:
        return None
    return chain if at_s - chain.used_at_s < sizes.IDLE_S else None


def _estimate_decoding_s(coded: CodedFrame, num_packets: int) -> float:
    return num_packets * coded.track.width * coded.track.height * DECODING_S_PER_PIXEL


def _get_coding_s(stream: Stream, at_s: float, *, is_camera: bool) -> float:
    """The usual time of a codec. An old one does not count, or it might never be measured again."""
    coding_s, measured_at_s = stream.coding_s.get(is_camera, (0.0, -math.inf))
    return coding_s if at_s - measured_at_s < sizes.IDLE_S else 0.0


def _get_encoded_bytes(stream: Stream, request: Request, at_s: float) -> tuple[float, float]:
    """The usual sizes of a key frame and of another frame, at QP 30."""
    if at_s - stream.encoded_at_s < sizes.IDLE_S:
        return stream.key_bytes, stream.frame_bytes
    key_bytes = sizes.KEY_BYTES_PER_PIXEL * math.prod(request.hosted.manifest.input.shape[2:])
    return key_bytes, key_bytes / sizes.KEY_FACTOR


class VideoSender:
    """Continues the chains of a device's streams.

    Before `pack` or `encode`, `forecast` must have found the attempt possible.
    """

    def __init__(self) -> None:
        self._numbers = itertools.count()
        """For chains and jobs."""
        self._encoding: dict[int, Attempt] = {}
        """By the ticket of their jobs."""

    def pack(self, attempt: Attempt, peer: Peer, at_s: float) -> Payload:
        """The camera's packets that the server lacks, which must then be sent."""
        frame = attempt.request.video
        assert frame is not None
        assert frame.coded is not None
        coded = frame.coded
        step, chain = self._advance(attempt, peer, at_s)
        if step.restarts:
            chain.source = coded.source, coded.track
            chain.first = chain.end = coded.first

        packets = Packets(
            chain=chain.number,
            first=chain.end,
            sizes=tuple(map(len, step.packets)),
            shown=coded.shown,
            checksum=frame.checksum,
            track=coded.track if step.restarts else None,
        )
        chain.end += len(step.packets)
        return replace(
            attempt.request.payload,
            codec=CAMERA,
            headers=(TensorHeader(parameters=packets),),
            frames=(b"".join(step.packets),),
        )

    def encode(self, attempt: Attempt, peer: Peer, slowdown: float, at_s: float) -> Encode:
        """The job that makes the input the next packet of its chain."""
        assert attempt.request.payload.codec == IDENTITY
        step, chain = self._advance(attempt, peer, at_s)
        ticket = next(self._numbers)
        self._encoding[ticket] = attempt
        chain.end += 1
        return Encode(
            ticket=ticket,
            request_id=attempt.request.request_id,
            chain=str(chain.number),
            payload=attempt.request.payload,
            slowdown=slowdown,
            codec=step.name.codec,
            packets=Packets(chain=chain.number, first=chain.end - 1, shown=chain.end - 1),
            restarts=step.restarts,
        )

    def _advance(self, attempt: Attempt, peer: Peer, at_s: float) -> tuple[_Step, Chain]:
        """Give an attempt its place in a chain, which begins anew if it must."""
        request = attempt.request
        frame = request.video
        step = _find_step(request, attempt.plan.decision.codec, peer, attempt.plan.top, at_s)
        assert frame is not None
        assert step is not None
        stream = frame.stream
        if step.name not in stream.chains:
            in_use = stream.chains.items()
            stream.chains = {
                name: one for name, one in in_use if at_s - one.used_at_s < sizes.IDLE_S
            }
            stream.chains[step.name] = Chain(next(self._numbers))

        chain = stream.chains[step.name]
        if step.restarts:
            chain.is_open = True
            chain.num_starts += 1
            chain.num_losses = peer.num_losses

        decoding_s = _estimate_decoding_s(frame.coded, len(step.packets)) if frame.coded else 0.0
        num_frames = frame.number - chain.last_frame
        attempt.video = Place(stream, step.name, chain, chain.num_starts, num_frames, decoding_s)
        chain.last_frame = frame.number
        chain.used_at_s = at_s
        if not step.name.is_behind:
            stream.destination = step.name.destination
        return step, chain

    def take_encoded(self, event: Coded) -> Attempt:
        """Learn the size of a packet, and return its attempt, which may have ended."""
        attempt = self._encoding.pop(event.ticket)
        if event.fault:
            return attempt

        place, stream = _get_place(attempt)
        packets = event.payload.headers[0].parameters
        assert isinstance(packets, Packets)
        num_bytes = packets.sizes[0] / sizes.scale_to_quantiser(QUANTISERS[place.name.codec])
        stream.key_bytes, stream.frame_bytes = _get_encoded_bytes(
            stream, attempt.request, event.at_s
        )
        stream.encoded_at_s = event.at_s
        if packets.track is not None:
            stream.key_bytes = num_bytes
        else:
            usual_bytes = num_bytes / sizes.scale_to_gap(place.num_frames)
            stream.frame_bytes = sizes.smooth(stream.frame_bytes, usual_bytes)
        return attempt


def note_fault(attempt: Attempt, fault: VideoFault, at_s: float) -> bool:
    """End an attempt's chain, and pause its server after unusable packets.

    All messages in flight share a fault, so only the first report counts. Returns whether the
    pauses have just become long, which the owner should know.
    """
    place, stream = _get_place(attempt)
    if not place.chain.is_open or place.chain.num_starts != place.num_starts:
        return False

    place.chain.is_open = False
    if fault != "unusable":
        return False

    key = place.name.destination, place.name.codec == CAMERA
    length_s = 2 * stream.pauses.get(key, Pause()).length_s
    length_s = min(max(FIRST_PAUSE_S, length_s), LONGEST_PAUSE_S)
    stream.pauses[key] = Pause(at_s + length_s, length_s)
    return length_s == LONG_PAUSE_S


def note_response(attempt: Attempt, at_s: float) -> None:
    """Learn the time for encoding and decoding from an attempt that has been answered."""
    place, stream = _get_place(attempt)
    is_camera = place.name.codec == CAMERA
    took_s = attempt.codec_s + sum([span.codec_s for span in attempt.upstream_spans[-1:]])
    usual_s = _get_coding_s(stream, at_s, is_camera=is_camera)
    stream.coding_s[is_camera] = sizes.smooth(usual_s, max(0.0, took_s - place.decoding_s)), at_s

    pause = stream.pauses.get((place.name.destination, is_camera))
    if pause is not None and at_s > pause.until_s + pause.length_s:  # it has worked for as long
        del stream.pauses[place.name.destination, is_camera]


def _get_place(attempt: Attempt) -> tuple[Place, Stream]:
    assert attempt.video is not None, "it has joined a chain"
    return attempt.video, attempt.video.stream
