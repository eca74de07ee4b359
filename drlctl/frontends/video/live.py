"""Answers the frames of a live source, by carrying out the decisions of a FrameScheduler.

One thread reads the source, and a pool's threads each wait for a request. They only report to the
thread of the caller, which does all else.
"""

from __future__ import annotations

import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Generator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing
from operator import attrgetter
from typing import NamedTuple

from msgspec.structs import replace

from drlctl.frontends.video.carrying import Carrier, Detection, can_be_carried, is_reduced
from drlctl.frontends.video.pacer import MAX_IN_FLIGHT
from drlctl.frontends.video.results import AnsweredFrame, FrameResult
from drlctl.frontends.video.scheduler import MAX_AGE_S, FrameScheduler, FrameVerdict
from drlctl.runtime.artifacts.reading import BOXES
from drlctl.runtime.media.motion import MotionEstimator
from drlctl.runtime.media.video import VideoFrame

MAX_UNREAD = 32
"""The frames that are kept for a busy caller. Older ones are dropped, because they take memory."""
STALE_S = 0.1
"""A frame is not worth sending if one has arrived that is newer by this much."""
POLL_S = 0.1
"""The longest time until a stop is noticed."""
JOIN_S = 1.0
"""The time that the reader gets for closing the source. A silent one would take much longer."""

SendFrame = Callable[[VideoFrame, int | None, ExitStack], FrameResult]
"""Sends a frame with the option `num_carried`, and waits for its result.

Closing the stack cancels the request.
"""


class _Request(NamedTuple):
    result: Future[FrameResult]
    scope: ExitStack
    size: tuple[int, int]
    """The width and height of its frame."""


class LiveSource:
    """The state of one live source.

    Args:
        send: Is called in several threads.
        may_carry: Whether the model and the options allow it. The device has the last word.
    """

    def __init__(self, send: SendFrame, *, may_carry: bool) -> None:
        self._send = send
        self._may_carry = may_carry
        self._scheduler = FrameScheduler()
        self._estimator = MotionEstimator()
        self._carrier = Carrier()
        self._pool = ThreadPoolExecutor(MAX_IN_FLIGHT, "frame")

        self._has_news = threading.Event()
        self._unread: deque[VideoFrame] = deque(maxlen=MAX_UNREAD)
        self._reading: Future[None] = Future()
        self._requests: dict[int, _Request] = {}
        self._waiting: dict[int, VideoFrame] = {}
        """The frames without a verdict. Like the other dicts, it is by their numbers."""
        self._sent_at_s: dict[int, float] = {}
        """The time in the video of each sent frame that is still needed."""
        self._results: dict[int, FrameResult] = {}
        self._last_error = ""
        """That of the last request, if it has failed."""
        self._unshown_bytes = 0
        """The uplink bytes of the responses that no result has accounted for yet."""

    def answer(
        self, frames: Generator[VideoFrame], ending: threading.Event, stopping: threading.Event
    ) -> Generator[AnsweredFrame]:
        """Yield the answers until `stopping` is set. Then set `ending`, which ends `frames`."""
        reader = threading.Thread(target=self._read, args=(frames,), name="video", daemon=True)
        reader.start()
        try:
            while not stopping.is_set():
                self._has_news.clear()
                self._take_results()
                self._take_frames()
                for number in self._scheduler.take_overtaken(time.monotonic()):
                    self._requests[number].scope.close()
                for verdict in self._scheduler.take_verdicts(time.monotonic()):
                    frame = self._waiting.pop(verdict.number)
                    if verdict.action != "drop":
                        yield AnsweredFrame(frame, self._make_result(frame, verdict))

                self._forget()
                if self._reading.done():
                    self._reading.result()
                self._has_news.wait(min(self._scheduler.wake_at_s - time.monotonic(), POLL_S))
        finally:
            ending.set()
            for request in self._requests.values():
                request.scope.close()
            self._pool.shutdown(wait=False)
            reader.join(JOIN_S)

    def _read(self, frames: Generator[VideoFrame]) -> None:
        try:
            with closing(frames):
                for frame in frames:
                    self._unread.append(frame)
                    self._has_news.set()
        except Exception as exc:  # noqa: BLE001  # `answer` raises it
            self._reading.set_exception(exc)

    def _take_frames(self) -> None:
        frames = [self._unread.popleft() for _ in range(len(self._unread))]
        for frame in frames:
            behind_s = frames[-1].read_at_s - frame.read_at_s
            if behind_s <= max(self._scheduler.slo_s, STALE_S):
                self._add_frame(frame, is_stale=behind_s > STALE_S)

    def _add_frame(self, frame: VideoFrame, *, is_stale: bool) -> None:
        thumbnail, field = None, None
        if self._may_carry and self._scheduler.may_carry is not False:
            field, thumbnail = self._estimator.follow(frame.image)
        else:
            self._estimator.restart()
        if field is not None:
            self._carrier.add_field(frame.number, field)

        self._waiting[frame.number] = frame
        if self._scheduler.add_frame(
            frame.number, frame.read_at_s, thumbnail, is_cut=field is None, is_stale=is_stale
        ):
            num_carried = self._scheduler.get_num_carried(frame.number) if self._may_carry else None
            scope = ExitStack()
            sending = self._pool.submit(self._send, frame, num_carried, scope)
            sending.add_done_callback(lambda _: self._has_news.set())
            self._requests[frame.number] = _Request(sending, scope, frame.image.size)
            self._sent_at_s[frame.number] = frame.at_s

    def _take_results(self) -> None:
        ended = [number for number, request in self._requests.items() if request.result.done()]
        for number in ended:
            request = self._requests.pop(number)
            result = self._results[number] = request.result.result()
            self._last_error = result.error
            outcome = result.outcome
            if outcome is not None:
                self._unshown_bytes += outcome.link_bytes[0]

            is_smaller = False
            if result.response is not None and result.manifest is not None:
                is_smaller = is_reduced(result.response, result.manifest)
                if not can_be_carried(result.manifest):
                    outcome = replace(result.response.outcome, carry_credits=None)
                if self._scheduler.may_carry and result.manifest.prediction_type == BOXES:
                    self._note_drift(Detection(number, result.response), request.size)
            self._scheduler.add_outcome(number, outcome, is_reduced=is_smaller)

    def _note_drift(self, new: Detection, size: tuple[int, int]) -> None:
        """Tell the pacer how well the detection before this one has predicted it."""
        earlier = [
            Detection(number, result.response)
            for number, result in self._results.items()
            if number < new.number and result.response is not None
        ]
        if earlier:
            last = max(earlier, key=attrgetter("number"))
            self._scheduler.pacer.note_drift(self._carrier.compare(last, new, size))

    def _make_result(self, frame: VideoFrame, verdict: FrameVerdict) -> FrameResult:
        if verdict.source is None:
            return FrameResult(status="expired", error=self._explain_expiry())

        result = self._results[verdict.source]
        if result.response is None:
            return result

        response, outcome = result.response, result.response.outcome
        latency_s = time.monotonic() - frame.read_at_s
        if verdict.action == "own":
            outcome = outcome.extend_to(latency_s)
        else:
            response = self._carrier.carry(response, verdict.source, frame.number, frame.image.size)
            status = "ok" if latency_s <= outcome.deadline_s else "late"
            outcome = replace(response.outcome, status=status, latency_s=latency_s)
            result = replace(
                result,
                carried_from=verdict.source,
                age_s=frame.at_s - self._sent_at_s[verdict.source],
            )

        outcome = replace(outcome, link_bytes=(self._take_bytes(frame), outcome.link_bytes[1]))
        response = replace(response, outcome=outcome)
        return replace(result, status=outcome.status, response=response, outcome=outcome)

    def _take_bytes(self, frame: VideoFrame) -> int:
        """The bytes of the ended requests up to this frame that no earlier result has shown."""
        later = (
            result.outcome for number, result in self._results.items() if number > frame.number
        )
        later_bytes = sum(outcome.link_bytes[0] for outcome in later if outcome is not None)
        num_bytes, self._unshown_bytes = self._unshown_bytes - later_bytes, later_bytes
        return num_bytes

    def _explain_expiry(self) -> str:
        reason = "the device gives no response in time"
        if self._last_error:
            reason = f"the last request failed: {self._last_error}"
        return f"this scene has no detection from the last {MAX_AGE_S:g} s, because {reason}"

    def _forget(self) -> None:
        needed = self._scheduler.list_needed()
        self._results = {key: one for key, one in self._results.items() if key in needed}
        self._sent_at_s = {key: one for key, one in self._sent_at_s.items() if key in needed}
        self._carrier.forget_before(min(needed, default=sys.maxsize))
