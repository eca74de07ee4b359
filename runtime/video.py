"""Frames of video files, network streams and cameras, decoded with PyAV (the extra `video`)."""

from __future__ import annotations

import queue
import re
import threading
import time
from collections.abc import Generator
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from drlctl.runtime.errors import InvalidDataset
from drlctl.runtime.extras import needs_extra
from drlctl.runtime.host.logs import log_state
from drlctl.runtime.pictures import MAX_PIXELS

if TYPE_CHECKING:
    import av

SUFFIXES = frozenset({".avi", ".flv", ".h264", ".h265", ".m4v", ".mjpeg", ".mkv", ".mov", ".mp4", ".mpeg", ".mpg", ".ts", ".webm"})
SILENCE_S = 10.0
"""Time without data after which a live source counts as lost."""
FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.25, 5.0
"""The pauses between attempts to open it again double from the first to the longest."""

_FILE_FORMATS = "avi,flv,h264,hevc,matroska,mjpeg,mov,mpeg,mpegts"
"""FFmpeg's names.  Playlists are left out, because they can name any other file."""
_NETWORK_PROTOCOLS = "crypto,http,https,rtmp,rtmps,rtp,rtsp,rtsps,srt,tcp,tls,udp"
_PLACE = re.compile(r"([\w.-]+|\[[\w:]+\])(:\d+)?")
"""HOST or HOST:PORT."""


class VideoFrame(NamedTuple):
    """One upright picture of a video."""

    number: int
    """From 0.  Frames that were dropped have numbers too."""
    at_s: float
    """Time since the start of the file, or since the first frame of a live source."""
    pixels: np.ndarray
    """uint8 [height, width, 3], red first."""


def is_live(source: str) -> bool:
    """Whether the source is the address of a stream, or a camera of Linux such as /dev/video0."""
    return _is_stream(source) or _is_camera(source)


def is_video(source: str) -> bool:
    """Whether the source is live, or a file with the suffix of a video."""
    return is_live(source) or Path(source).suffix.lower() in SUFFIXES


def without_password(source: str) -> str:
    """The source for messages.  Of an address only host and port are left, because cameras take passwords in paths and queries too."""
    if not _is_stream(source):
        return source
    scheme, _, rest = source.partition("://")
    place = re.split(r"[/?#]", rest)[0].rpartition("@")[2]
    return f"{scheme}://{place if _PLACE.fullmatch(place) else '...'}"


def read_frames(source: str) -> Generator[VideoFrame]:
    """Every frame, until the file or the stream ends.  Raises InvalidDataset if it cannot be read or has no frame, and MissingExtra."""
    with needs_extra("video", "reading a video"):
        import av

    name = without_password(source)
    address, kind, options = _how_to_open(source)
    number = 0
    try:
        with av.open(address, format=kind, options=options, timeout=SILENCE_S, metadata_errors="replace") as container:
            if not container.streams.video:
                raise InvalidDataset(f"{name} has no video track")
            track = container.streams.video[0]
            if track.codec_context is None:
                raise InvalidDataset(f"{name} has a video track of an unknown codec")
            track.codec_context.options = {"max_pixels": str(MAX_PIXELS)}
            first_s = None
            for packet in container.demux(track):
                try:
                    frames = packet.decode()
                except av.InvalidDataError:
                    if not is_live(source):
                        raise
                    continue  # a stream recovers at its next key frame
                for frame in frames:
                    at_s = frame.time if frame.time is not None else number / float(track.guessed_rate or 25)
                    first_s = at_s if first_s is None else first_s
                    yield VideoFrame(number, at_s - first_s, _upright(frame))
                    number += 1
    except av.FFmpegError as exc:  # its own text has the password
        raise InvalidDataset(f"cannot read {f'frame {number} of ' if number else ''}{name}: {exc.strerror}") from None
    if not number:
        raise InvalidDataset(f"{name} has no frame that can be decoded")


def newest_frames(source: str) -> Generator[VideoFrame]:
    """The frames of a live source, without end.  While the caller is busy, each new frame replaces the one before.

    A source that is lost is opened again.  Raises like `read_frames` if not even the first frame can be read.
    """
    newest: queue.Queue[VideoFrame | Exception] = queue.Queue(1)
    stopping = threading.Event()

    def replace(item: VideoFrame | Exception) -> None:
        with suppress(queue.Empty):
            newest.get_nowait()
        newest.put(item)

    def keep_reading() -> None:
        try:
            with closing(_reconnecting(source, stopping)) as frames:
                for frame in frames:
                    replace(frame)
        except Exception as exc:  # noqa: BLE001  # the caller gets it
            replace(exc)

    reader = threading.Thread(target=keep_reading, name="video", daemon=True)
    reader.start()
    try:
        while not isinstance(item := newest.get(), Exception):
            yield item
        raise item
    finally:
        stopping.set()
        reader.join(FIRST_PAUSE_S * 4)  # a silent source would hold it for SILENCE_S


def _reconnecting(source: str, stopping: threading.Event) -> Generator[VideoFrame]:
    """The frames of one connection after the other, with numbers and times that go on."""
    details = {"source": without_password(source)}
    number = 0
    first_s = 0.0
    pause_s = 0.0
    while not stopping.wait(pause_s):
        reason = "it has ended"
        try:
            with closing(read_frames(source)) as frames:
                for frame in frames:
                    if stopping.is_set():
                        return
                    if pause_s:
                        log_state("the video source is back", details)
                        pause_s = 0.0
                    first_s = first_s or time.monotonic()
                    yield VideoFrame(number, time.monotonic() - first_s, frame.pixels)
                    number += 1
        except InvalidDataset as exc:
            if not number:
                raise
            reason = str(exc)
        if not pause_s:
            log_state("the video source is lost; trying again", details | {"reason": reason}, "warning")
        pause_s = min(max(2 * pause_s, FIRST_PAUSE_S), LONGEST_PAUSE_S)


def _upright(frame: av.VideoFrame) -> np.ndarray:
    """The pixels, turned and mirrored as a player shows them.

    The display matrix moves (x, y) to (a x + c y, b x + d y).  Source: libavutil/display.h of FFmpeg.
    """
    pixels = frame.to_ndarray(format="rgb24")
    matrix = frame.side_data.get("DISPLAYMATRIX")
    if matrix is None:
        return pixels
    a, b, _, c, d = np.frombuffer(bytes(matrix), np.int32)[:5].tolist()
    across, down = a, d
    if abs(b) > abs(a):
        pixels = pixels.swapaxes(0, 1)
        across, down = c, b
    return pixels[:: -1 if down < 0 else 1, :: -1 if across < 0 else 1]


def _how_to_open(source: str) -> tuple[str, str | None, dict[str, str]]:
    """FFmpeg's address, format and options.  RTSP goes over TCP, because lost packets of UDP smear the picture."""
    if _is_camera(source):
        return source, "v4l2", {}
    if _is_stream(source):
        scheme, _, rest = source.partition("://")
        return (
            f"{scheme.lower()}://{rest}",
            None,
            {"protocol_whitelist": _NETWORK_PROTOCOLS, "rtsp_transport": "tcp", "analyzeduration": "500000"},
        )
    return f"file:{source}", None, {"protocol_whitelist": "file", "format_whitelist": _FILE_FORMATS}


def _is_stream(source: str) -> bool:
    return re.match(r"[a-z][a-z0-9]*://", source, re.IGNORECASE) is not None


def _is_camera(source: str) -> bool:
    return source.startswith(("/dev/video", "/dev/v4l/"))
