"""The Python iterator over the frames of a video, with their results."""

from __future__ import annotations

import itertools
import math
import os
import threading
from collections.abc import Generator
from contextlib import closing, nullcontext
from typing import Unpack

import numpy as np
from PIL import Image

from drlctl.client.client import Client
from drlctl.client.responses import FoundObject, InferenceResponse
from drlctl.client.submitter import RequestOptions, check_options
from drlctl.frontends.cameras.drawing import draw_result
from drlctl.frontends.video.pipeline import answer_frames
from drlctl.frontends.video.results import AnsweredFrame
from drlctl.runtime.errors import InvalidInput

CLOSING_S = 2.0
"""Longest wait for the requests in flight when the caller leaves the loop."""

_STREAM_NUMBERS = itertools.count(1)
"""Sources that share a client need different names."""


class InferredFrame:
    """A frame of a video with its result, as `infer_video` yields it.

    Example:
        >>> with drlctl.Client() as client:
        ...     for frame in drlctl.infer_video("seven.mkv", client=client):
        ...         frame.draw().save(f"{frame.number}.jpg")
        >>> frame.number, frame.status, frame.is_carried
        (1, 'ok', False)
    """

    def __init__(self, answered: AnsweredFrame, num_dropped: int = 0) -> None:
        self._frame, self._result = self._answered = answered
        self._num_dropped = num_dropped

    @property
    def number(self) -> int:
        """The frame's number in the source, from 0. Frames that were left out count too."""
        return self._frame.number

    @property
    def at_s(self) -> float:
        """The time since the start of the file, or since the first frame of a live source."""
        return self._frame.at_s

    @property
    def pixels(self) -> np.ndarray:
        """The upright image as uint8 [height, width, 3], red first. Change only a copy."""
        return self._frame.pixels

    @property
    def status(self) -> str:
        """`ok`, `late`, or the kind of failure, such as `peer_lost`."""
        return self._result.status

    @property
    def error(self) -> str:
        """The reason of a failure; otherwise empty."""
        return self._result.error

    @property
    def response(self) -> InferenceResponse | None:
        """The prediction, with where and how it was computed. None after a failure."""
        return self._result.response

    @property
    def objects(self) -> tuple[FoundObject, ...]:
        """A detector's objects, in pixels of this frame. After a failure there are none."""
        return self._result.objects

    @property
    def is_carried(self) -> bool:
        """Whether the objects were detected in another frame, and moved to this one."""
        return self._result.is_carried

    @property
    def age_s(self) -> float:
        """The time from that frame to this one, negative if it is later. 0 if not carried."""
        return self._result.age_s

    @property
    def is_damaged(self) -> bool:
        """Whether data of the stream were lost since its last key frame."""
        return self._frame.is_damaged

    @property
    def num_dropped(self) -> int:
        """The number of results that were dropped before this one, because your loop was busy."""
        return self._num_dropped

    def draw(self) -> Image.Image:
        """Return a new image of the frame, with its boxes or its prediction drawn on it."""
        return draw_result(self._answered)

    def __repr__(self) -> str:
        return f"<InferredFrame {self.number} at {self.at_s:.2f} s: {self.response or self.error}>"


def infer_video(
    source: str | os.PathLike[str],
    *,
    fps: float | None = None,
    live: bool | None = None,
    client: Client | None = None,
    **options: Unpack[RequestOptions],
) -> Generator[InferredFrame]:
    """Yield the frames of a camera, a stream or a video file, each with its result.

    From a live source, each step gives the newest frame that has a result, however slow your loop
    is. If the source is lost, the loop waits until it is back. From a recording, it gives every
    frame. It needs the extra `video`.

    Args:
        source: A URL such as `rtsp://HOST/PATH`, a camera such as `/dev/video0`, or a file.
        fps: The most frames to answer in a second of video. The default is all.
        live: Whether frames may be dropped. By default, that is detected from the source.
        client: The client to use. The default is a new one, for the device on this host.
        **options: See `RequestOptions`.

    Yields:
        Each frame with its result. A frame whose request has failed has an `error`.

    Raises:
        InvalidInput: The source cannot be opened, the model takes no images, or an option is
            invalid.
        PeerLost: The device is unreachable at the start.

    Example:
        >>> with drlctl.Client() as client:
        ...     for frame in drlctl.infer_video("seven.mkv", client=client):
        ...         print(frame.at_s, frame.response.prediction)
        0.0 7
        0.1 7
    """
    if fps is not None and not 0 < fps < math.inf:
        raise InvalidInput(f"fps must be a positive number, got {fps!r}")
    options = check_options(options)

    stopping = threading.Event()
    with nullcontext(client) if client is not None else Client() as used:
        answers = answer_frames(
            used,
            os.fspath(source),
            options,
            stream=options.get("stream") or f"video-{next(_STREAM_NUMBERS)}",
            frames_per_s=fps,
            is_live=live,
            stopping=stopping,
        )
        first = next(answers)
        if first.frame.is_live:
            yield from _NewestAnswer(first).follow(answers, stopping)
            return

        with closing(answers):
            yield InferredFrame(first)
            yield from map(InferredFrame, answers)


class _NewestAnswer:
    """Holds one answer, which each new one replaces."""

    def __init__(self, first: AnsweredFrame) -> None:
        self._held: AnsweredFrame | Exception | None = first
        self._num_dropped = 0
        self._changed = threading.Condition()

    def follow(
        self, answers: Generator[AnsweredFrame], stopping: threading.Event
    ) -> Generator[InferredFrame]:
        """Yield the newest of the answers, which a thread reads until `stopping` ends them."""
        thread = threading.Thread(target=self._read, args=(answers,), name="results", daemon=True)
        thread.start()
        try:
            while True:
                yield self._take()
        finally:
            stopping.set()
            thread.join(CLOSING_S)

    def _read(self, answers: Generator[AnsweredFrame]) -> None:
        try:
            for answered in answers:
                self._replace(answered)
        except Exception as exc:  # noqa: BLE001  # the caller gets it
            self._replace(exc)

    def _replace(self, item: AnsweredFrame | Exception) -> None:
        with self._changed:
            self._num_dropped += self._held is not None
            self._held = item
            self._changed.notify()

    def _take(self) -> InferredFrame:
        with self._changed:
            while self._held is None:
                self._changed.wait()
            item, self._held = self._held, None
            num_dropped, self._num_dropped = self._num_dropped, 0

        if isinstance(item, Exception):
            raise item
        return InferredFrame(item, num_dropped)
