"""Answers every frame of a recording, with several in flight.

With one, a long round trip leaves the server idle. With too many, frames wait behind each other,
and become late or degraded. So the window grows only while no frame waits in a queue, and while one
more would be on time even if the frames had to take turns.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import Future, ThreadPoolExecutor

from drlctl.frontends.video.pacer import MAX_IN_FLIGHT
from drlctl.frontends.video.results import AnsweredFrame, FrameResult
from drlctl.runtime.errors import InvalidDataset
from drlctl.runtime.media.video import VideoFrame
from drlctl.runtime.messages import Outcome

# The tuning constants are judgements, and do not come from measurements.
QUEUED_SHARE = 0.2
"""A frame has waited behind others if queues took more than this share of its latency."""
DEADLINE_SHARE = 0.9
"""The share of the deadline that a larger window may use, which leaves room for jitter."""
PAUSE_FRAMES = 30
"""After the window has shrunk, it stays for this many frames, so that few wait for its trials."""


class FrameWindow:
    """The number of a recording's frames that may be in flight."""

    def __init__(self) -> None:
        self.size = 1
        self._num_paused = 0
        self._lone_losses = ""
        """The lossy techniques of the last frame that was alone in flight."""

    def follow(self, outcome: Outcome | None, num_in_flight: int) -> None:
        """Take in a frame's outcome, if any. `num_in_flight` counted it, when it was sent."""
        if outcome is not None and outcome.reused == "filter-unchanged":
            self._shrink_to(1)  # the filter can only reuse a response that has arrived
        elif outcome is None or self._is_crowded(outcome, num_in_flight):
            self._shrink_to(self.size - 1)
        elif self._num_paused:
            self._num_paused -= 1
        elif num_in_flight >= self.size and outcome.reused == "no":
            in_turns_s = outcome.latency_s * (self.size + 1) / self.size
            if in_turns_s <= DEADLINE_SHARE * outcome.deadline_s:
                self.size = min(self.size + 1, MAX_IN_FLIGHT)

        if outcome is not None and num_in_flight == 1:
            self._lone_losses = outcome.losses

    def _is_crowded(self, outcome: Outcome, num_in_flight: int) -> bool:
        has_waited = sum(outcome.breakdown.queue_s) > QUEUED_SHARE * outcome.latency_s
        is_degraded = outcome.losses not in ("", self._lone_losses)
        return outcome.status != "ok" or (num_in_flight > 1 and (has_waited or is_degraded))

    def _shrink_to(self, size: int) -> None:
        self.size = max(1, size)
        self._num_paused = PAUSE_FRAMES


def answer_recording(
    frames: Iterator[VideoFrame], send: Callable[[VideoFrame], FrameResult]
) -> Generator[AnsweredFrame]:
    """Yield each frame with its result, in order. `send` is called in several threads.

    If the file is damaged, the frames before that are answered before InvalidDataset is raised.
    """
    window = FrameWindow()
    in_flight: deque[tuple[VideoFrame, Future[FrameResult], int]] = deque()

    def take_oldest() -> AnsweredFrame:
        frame, request, num_in_flight = in_flight.popleft()
        result = request.result()
        window.follow(result.outcome, num_in_flight)
        return AnsweredFrame(frame, result)

    damage = None
    pool = ThreadPoolExecutor(MAX_IN_FLIGHT, "frame")
    try:
        try:
            for frame in frames:
                in_flight.append((frame, pool.submit(send, frame), len(in_flight) + 1))
                while len(in_flight) >= window.size:
                    yield take_oldest()
        except InvalidDataset as exc:
            damage = exc

        while in_flight:
            yield take_oldest()
    finally:
        pool.shutdown(wait=False)

    if damage is not None:
        raise damage
