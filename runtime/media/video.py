"""Frames of video files, network streams and cameras, decoded with PyAV (the extra `video`).

`read_frames` yields every frame of a source. `follow_frames` also suits a live source, which it
opens again when it is lost.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from drlctl.runtime.errors import InvalidDataset
from drlctl.runtime.host.extras import needs_extra
from drlctl.runtime.host.logs import log_state
from drlctl.runtime.host.passwords import hide_password
from drlctl.runtime.media.images import MAX_PIXELS
from drlctl.runtime.media.video_decoder import DEFAULT_FRAMES_PER_S, TrackDecoder
from drlctl.runtime.media.video_image import VideoImage
from drlctl.runtime.media.video_packets import CodedFrame
from drlctl.runtime.media.video_source import describe_failure, is_camera, is_stream, open_source

if TYPE_CHECKING:
    import av
    from av.container import InputContainer

SUFFIXES = frozenset({
    ".264", ".265", ".3gp", ".asf", ".avi", ".dav", ".dv", ".flv", ".h264", ".h265", ".hevc",
    ".m2ts", ".m4v", ".mjpeg", ".mkv", ".mov", ".mp4", ".mpeg", ".mpg", ".mts", ".ogv", ".ts",
    ".webm", ".wmv",
})  # fmt: skip
FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.25, 5.0
"""The first and the longest pause between attempts to reopen a lost source.

The pause doubles with each attempt.
"""
TRIAL_S, RECORDED_S, TRIAL_BYTES = 1.0, 20.0, 64 << 20
"""The test that tells a recording from a live stream, for an HTTP body without a length.

The body is a recording if, within TRIAL_S, it ends or delivers more than RECORDED_S of video or
TRIAL_BYTES.
"""

_HDR_TRANSFERS = (16, 18)
"""The transfer characteristics PQ and HLG. Source: ITU-T H.273."""


class VideoFrame(NamedTuple):
    """One upright image of a video."""

    number: int
    """Number of the frame, from 0. Dropped frames are counted too."""
    at_s: float
    """Time since the start of the file, or since the first frame of a live source."""
    image: VideoImage
    is_live: bool = False
    """Whether it comes from a camera or a stream, and not from a recording."""
    is_damaged: bool = False
    """Whether data are missing of it, or of a frame since the last key frame."""
    coded: CodedFrame | None = None
    """The packets from which a server can decode it. `Client.infer` takes the whole frame."""
    read_at_s: float = 0.0
    """When it was decoded, by `time.monotonic`."""

    @property
    def pixels(self) -> np.ndarray:
        """uint8 [height, width, 3], red first. The first use converts them."""
        return self.image.pixels


def is_video(source: str) -> bool:
    """Whether the source is an address, a Linux camera such as /dev/video0, or a video file.

    A video file is recognised by its suffix.
    """
    return is_stream(source) or is_camera(source) or Path(source).suffix.lower() in SUFFIXES


def read_frames(source: str) -> Generator[VideoFrame]:
    """Every frame, until the file or the stream ends.

    Raises InvalidDataset if it cannot be read or has no frame, and MissingExtra. A recording that
    ends before its declared duration raises after its last frame.
    """
    with needs_extra("video", "reading a video"):
        import av

    name = hide_password(source)
    number = 0
    converted = None
    try:
        with ExitStack() as stack:
            container = open_source(source, stack)
            track = _prepare_track(container, name)
            decoder = TrackDecoder(container, track, name)
            is_live, packets = _judge_source(source, container, track, decoder.read_packets())
            for packet in packets:
                for image, at_s, is_damaged, coded in decoder.decode(packet):
                    read_at_s = time.monotonic()
                    if (kind := (image.decoded.format.name, image.display)) != converted:
                        _ = image.pixels  # FFmpeg cannot convert all colour spaces
                        converted = kind
                    yield VideoFrame(number, at_s, image, is_live, is_damaged, coded, read_at_s)
                    number += 1
            if number and not is_live:
                decoder.check_complete()
    except (av.FFmpegError, OSError) as exc:
        place = f"frame {number} of {name}" if number else name
        raise InvalidDataset(f"cannot read {place}: {describe_failure(source, exc)}") from None

    if not number:
        raise InvalidDataset(f"{name} has no frame that can be decoded")


def _prepare_track(container: InputContainer, name: str) -> av.VideoStream:
    """Find the best video track, and set up its decoder.

    Raises InvalidDataset if there is none that can be decoded.
    """
    import av

    track = container.streams.best("video")
    if not isinstance(track, av.VideoStream):
        raise InvalidDataset(f"{name} has no video track")
    if track.codec_context is None:
        raise InvalidDataset(f"{name} has a video track of an unknown codec")

    track.codec_context.options = {"max_pixels": str(MAX_PIXELS)}
    if track.codec_context.name == "h264":
        # With a thread for each slice, FFmpeg neither conceals nor reports a missing one.
        track.codec_context.thread_count = 1
    if track.codec_context.color_trc in _HDR_TRANSFERS:
        log_state(
            "the video is HDR, so the model gets washed-out colours; convert it to SDR",
            {"source": name},
            "warning",
        )
    return track


def follow_frames(
    source: str,
    *,
    is_live: bool | None = None,
    stopping: threading.Event | None = None,
    on_lost: Callable[[str], None] | None = None,
) -> Generator[VideoFrame]:
    """Every frame of a recording once, or the frames of a live source without end.

    If `is_live` is None, it is detected from the source. A live source that is lost is opened
    again, until the generator is closed or another thread sets `stopping`. If there is an
    `on_lost`, it gets the reason of each loss and each failed attempt, and nothing is logged.
    Raises like `read_frames`; for a live source, only before its first frame.
    """
    frames = read_frames(source)
    first = next(frames)
    if is_live is None and first.is_live:
        is_live = True
        log_state(
            "the video counts as live, so frames may be dropped; --recording processes every frame",
            {},
        )

    first = first._replace(is_live=bool(is_live))
    with closing(frames):
        yield first
        if is_live:
            yield from _read_and_reconnect(
                source, frames, first.read_at_s, stopping or threading.Event(), on_lost
            )
        else:
            yield from (frame._replace(is_live=False) for frame in frames)


def _read_and_reconnect(
    source: str,
    frames: Generator[VideoFrame],
    first_s: float,
    stopping: threading.Event,
    on_lost: Callable[[str], None] | None,
) -> Generator[VideoFrame]:
    """Yield the frames after the first, and reconnect whenever the source is lost.

    Numbers and times continue across connections.
    """
    details = {"source": hide_password(source)}
    number = 1
    pause_s = 0.0  # above 0 exactly while the source is lost
    while not stopping.wait(pause_s):
        reason = "it has ended"
        try:
            with closing(frames):
                for frame in frames:
                    if stopping.is_set():
                        return
                    if pause_s and on_lost is None:
                        log_state("the video source is back", details)
                    pause_s = 0.0
                    at_s = frame.read_at_s - first_s
                    yield frame._replace(number=number, at_s=at_s, is_live=True)
                    number += 1
        except InvalidDataset as exc:
            reason = str(exc)

        if on_lost is not None:
            on_lost(reason)
        elif not pause_s:
            log_state(
                "the video source is lost; trying again", details | {"reason": reason}, "warning"
            )

        pause_s = min(max(2 * pause_s, FIRST_PAUSE_S), LONGEST_PAUSE_S)
        frames = read_frames(source)


def _judge_source(
    source: str, container: InputContainer, track: av.VideoStream, packets: Iterator[av.Packet[Any]]
) -> tuple[bool, Iterator[av.Packet[Any]]]:
    """Whether the source is live, and all its packets, of which that may have read some."""
    if not is_stream(source):
        return is_camera(source), packets
    if container.format.name in ("hls", "dash", "rtsp") or source.lower().startswith("rtmp"):
        return not container.duration, packets
    if container.format.name == "mpjpeg" or not source.lower().startswith("http"):
        return True, packets
    if (container.size or 0) > 0 or _states_its_end(container, track):
        return False, packets
    return _judge_by_speed(packets, track)


def _judge_by_speed(
    packets: Iterator[av.Packet[Any]], track: av.VideoStream
) -> tuple[bool, Iterator[av.Packet[Any]]]:
    """As `_judge_source`. A recording arrives much faster than it plays, and a camera cannot."""
    until_s = time.monotonic() + TRIAL_S
    tried = []
    video_s, num_bytes = 0.0, 0
    for packet in packets:
        tried.append(packet)
        video_s += (packet.duration or 0) * float(track.time_base or 0)
        num_bytes += packet.size
        if video_s > RECORDED_S or num_bytes > TRIAL_BYTES:
            break
        if time.monotonic() > until_s:
            return True, itertools.chain(tried, packets)
    return False, itertools.chain(tried, packets)


def _states_its_end(container: InputContainer, track: av.VideoStream) -> bool:
    """Whether the header has a duration, which only a finished recording can know.

    Live AVI streams have a made-up one. An index of MP4 may cover only the first fragment.
    """
    if "mp4" in container.format.name:
        return track.frames > RECORDED_S * float(track.average_rate or DEFAULT_FRAMES_PER_S)
    return container.format.name in ("matroska,webm", "flv") and bool(container.duration)
