"""The results for the frames of one video file, stream or camera."""

from __future__ import annotations

import itertools
import queue
import threading
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing

from drlctl.client.client import Client
from drlctl.client.submitter import RequestOptions
from drlctl.frontends.video.results import AnsweredFrame, request_result
from drlctl.frontends.video.window import MAX_FRAMES, FrameWindow
from drlctl.runtime.media.video import VideoFrame, follow_frames
from drlctl.runtime.messages import Outcome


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
) -> Generator[AnsweredFrame]:
    """Yield the frames of a source with their results, in order.

    Args:
        client: Several sources may share it, each in its own thread.
        source: A file, an address or a camera.
        options: The options of each request.
        stream: The name of the source, which no other source of the client may have.
        frames_per_s: The highest rate of frames to answer. The others are left out.
        is_live: Whether frames may be dropped. None detects it.
        stopping: Ends the frames when another thread sets it. It is only read.
        on_lost: Gets the reason, in place of the log, whenever a live source cannot be read.

    Raises what `read_frames` raises, InvalidInput if the model takes no images, and PeerLost if the
    device is not reached at first.
    """
    client.describe(options.get("model", ""))

    def answer(frame: VideoFrame) -> AnsweredFrame:
        timed = options | {"stream": stream, "frame_at_s": frame.at_s}
        return AnsweredFrame(frame, request_result(client, frame.pixels, timed))

    ending = threading.Event()
    frames = follow_frames(source, is_live=is_live, stopping=ending, on_lost=on_lost)
    frames = _limit_rate(frames, frames_per_s)
    first = next(frames)
    if first.is_live:
        answers = _LiveSender(answer, ending).run(first, frames, stopping or ending)
        yield from answers
        return

    with closing(frames):
        for frame in itertools.chain([first], frames):
            if stopping is not None and stopping.is_set():
                return
            yield answer(frame)


def _limit_rate(frames: Generator[VideoFrame], frames_per_s: float | None) -> Generator[VideoFrame]:
    """The frames that come no sooner than the rate allows, on average."""
    period_s = 1 / frames_per_s if frames_per_s else 0.0
    due_s = 0.0
    with closing(frames):
        for frame in frames:
            if frame.at_s >= due_s - period_s / 4:
                due_s = max(due_s, frame.at_s - period_s / 2) + period_s
                yield frame


class _LiveSender:
    """Sends the newest frame of a live source whenever its window has room.

    Args:
        answer: Sends a frame, and waits for its response.
        stopping: Ends the source's frames. It is set when `run` ends.
    """

    def __init__(
        self, answer: Callable[[VideoFrame], AnsweredFrame], stopping: threading.Event
    ) -> None:
        self._answer = answer
        self._stopping = stopping
        self._window = FrameWindow()
        self._num_in_flight = 0
        """The frames that have been sent, and whose lines the caller has not taken."""
        self._changed = threading.Condition()
        self._sent: queue.SimpleQueue[tuple[Future[AnsweredFrame], int] | Exception] = (
            queue.SimpleQueue()
        )
        """Each frame's answer, with `_num_in_flight` when it was sent."""

    def run(
        self, first: VideoFrame, rest: Generator[VideoFrame], stopping: threading.Event
    ) -> Iterator[AnsweredFrame]:
        """Yield the answers until `stopping` is set. A thread reads `rest`, and closes it."""
        threading.Thread(target=self._send, args=(first, rest), name="frames", daemon=True).start()
        try:
            while not stopping.is_set():
                try:
                    sent = self._sent.get(timeout=0.1)
                except queue.Empty:
                    continue
                if isinstance(sent, Exception):
                    raise sent
                answering, num_in_flight = sent
                answered = answering.result()
                yield answered
                response = answered.result.response
                self._make_room(response.outcome if response else None, num_in_flight)
        finally:
            self._stopping.set()
            with self._changed:
                self._changed.notify()

    def _make_room(self, outcome: Outcome | None, num_in_flight: int) -> None:
        with self._changed:
            if outcome is None:
                self._window.shrink()
            else:
                self._window.follow(outcome, num_in_flight)
            self._num_in_flight -= 1
            self._changed.notify()

    def _send(self, first: VideoFrame, rest: Generator[VideoFrame]) -> None:
        try:
            with closing(rest), ThreadPoolExecutor(MAX_FRAMES, "frame") as pool:
                for frame in itertools.chain([first], rest):
                    with self._changed:
                        self._num_in_flight += 1
                        self._sent.put((pool.submit(self._answer, frame), self._num_in_flight))
                        self._changed.wait_for(self._may_go_on)
                    if self._stopping.is_set():
                        return
        except Exception as exc:  # noqa: BLE001  # `run` raises it
            self._sent.put(exc)

    def _may_go_on(self) -> bool:
        return self._num_in_flight < self._window.size or self._stopping.is_set()
