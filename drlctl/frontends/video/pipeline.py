"""The results for the frames of one video file, stream or camera."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Generator
from contextlib import ExitStack, closing

from drlctl.client.client import Client
from drlctl.client.submitter import RequestOptions
from drlctl.frontends.video.carrying import can_be_carried
from drlctl.frontends.video.live import LiveSource
from drlctl.frontends.video.recording import answer_recording
from drlctl.frontends.video.results import AnsweredFrame, FrameResult, request_result
from drlctl.runtime.media.video import VideoFrame, follow_frames

NOT_CARRIED = ("exact", "fresh", "tensors", "outputs")
"""The options that ask for what only a frame's own response has."""


def answer_frames(
    client: Client,
    source: str,
    options: RequestOptions,
    *,
    stream: str = "video",
    frames_per_s: float | None = None,
    is_live: bool | None = None,
    stopping: threading.Event | None = None,
    on_lost: Callable[[str], None] | None = None,
    on_read: Callable[[], None] = lambda: None,
) -> Generator[AnsweredFrame]:
    """Yield the frames of a source with their results, in order.

    Every frame of a recording is sent. Of a live source, frames are sent as far as there is room.
    The others get a carried response if the site has `--degrade`, and are left out otherwise.

    Args:
        client: Several sources may share it, each in its own thread.
        source: A file, an address or a camera.
        options: The options of each request.
        stream: The name of the source, which no other source of the client may have.
        frames_per_s: The highest rate of frames to answer. The others are left out.
        is_live: Whether frames may be dropped. None detects it.
        stopping: Ends the frames when another thread sets it. It is only read.
        on_lost: Gets the reason, in place of the log, whenever a live source cannot be read.
        on_read: Is called for each frame that is read, whether it gets a result or not.

    Raises what `read_frames` raises, InvalidInput if the model takes no images, and PeerLost if the
    device is not reached at first.
    """
    manifest = client.describe(options.get("model", ""))

    def send(
        frame: VideoFrame, num_carried: int | None = None, scope: ExitStack | None = None
    ) -> FrameResult:
        timed = options | {"stream": stream, "frame_at_s": frame.at_s}
        if num_carried is not None:
            timed["num_carried"] = num_carried
        return request_result(client, frame, timed, scope)

    stopping = stopping or threading.Event()
    ending = threading.Event()
    rest = follow_frames(source, is_live=is_live, stopping=ending, on_lost=on_lost)
    first = next(rest)
    frames = _limit_rate(first, rest, frames_per_s, on_read)
    if first.is_live:
        may_carry = can_be_carried(manifest) and not any(map(options.get, NOT_CARRIED))
        yield from LiveSource(send, may_carry=may_carry).answer(frames, ending, stopping)
        return

    with closing(frames):
        wanted = itertools.takewhile(lambda _: not stopping.is_set(), frames)
        yield from answer_recording(wanted, send)


def _limit_rate(
    first: VideoFrame,
    rest: Generator[VideoFrame],
    frames_per_s: float | None,
    on_read: Callable[[], None],
) -> Generator[VideoFrame]:
    """The frames that keep to the rate. One may be early if those before were late."""
    period_s = 1 / frames_per_s if frames_per_s else 0.0
    due_s = first.at_s
    with closing(rest):
        for frame in itertools.chain([first], rest):
            on_read()
            if frame.at_s >= due_s - period_s / 8:
                due_s = max(due_s, frame.at_s - period_s / 2) + period_s
                yield frame
