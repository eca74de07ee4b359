"""The thread that gets the results of one camera, whatever happens to it or to the device."""

from __future__ import annotations

import logging
import math
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import closing
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import NamedTuple

import msgspec

from drlctl.client.client import Client
from drlctl.client.submitter import RequestOptions
from drlctl.frontends.cameras.backlog import ResultLine
from drlctl.frontends.cameras.config import CameraConfig
from drlctl.frontends.cameras.reports import CameraReport, PartState, StateKeeper
from drlctl.frontends.video.pipeline import answer_frames
from drlctl.frontends.video.results import AnsweredFrame
from drlctl.runtime.errors import DrlctlError, InvalidDataset
from drlctl.runtime.host.passwords import hide_password, hide_passwords
from drlctl.runtime.host.safe_text import make_printable
from drlctl.runtime.media.video import FIRST_PAUSE_S, LONGEST_PAUSE_S
from drlctl.runtime.media.video_source import SILENCE_S

log = logging.getLogger(__name__)

PATIENCE_S = 3.0
"""A fault is a problem only after this time without a response, beside the camera's own period.

So single failed frames, and cameras that end their stream after each image, raise no alarm.
"""
RATE_WINDOW_S = 5.0
"""The time over which the rate of responses is measured."""
NO_DEVICE = "the device is unreachable"


class _Fault(NamedTuple):
    state: PartState
    reason: str
    at_s: float


class Camera:
    """Reads one source until `stopping` is set, or to the end of a recording.

    Args:
        name: The camera's name in results.
        config: Its source and options.
        address: The device's address; empty for the one on this host.
        publish: Takes each result, in the camera's thread.
        stopping: Shared by all cameras.
    """

    def __init__(
        self,
        name: str,
        config: CameraConfig,
        address: str,
        publish: Callable[[ResultLine], None],
        stopping: threading.Event,
    ) -> None:
        self.name = name
        self.newest: tuple[int, AnsweredFrame] | None = None
        """The last frame, after the number of results up to it."""
        self._config = config
        self._address = address
        self._publish = publish
        self._stopping = stopping
        self._thread = threading.Thread(target=self._run, name=f"camera {name}", daemon=True)
        self._num_answered = self._num_failed = 0
        self._answered_at_s = time.monotonic()
        self._fault: _Fault | None = None
        """The last thing that went wrong since the frame of the last response was read."""
        self._reading_since_s = self._read_at_s = -math.inf
        """When the source gave the first frame since its last loss or pause, and its latest."""
        self._client: Client | None = None
        self._down_at_s = 0.0
        """When a check last found the camera newly down."""
        self._has_ended = False
        """Whether it is a recording that has no more frames."""

        self._state = StateKeeper("camera", name)
        self._counts: deque[tuple[float, int]] = deque()
        """The time and `_num_answered` at the checks within RATE_WINDOW_S."""

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    @property
    def is_running(self) -> bool:
        """Whether more results may come."""
        return self._thread.is_alive()

    def join(self, limit_s: float) -> None:
        """Wait for the thread, which a silent source may hold for SILENCE_S."""
        self._thread.join(limit_s)

    def _run(self) -> None:
        pause_s = 0.0
        while not self._stopping.wait(pause_s):
            num_before = self._num_answered
            try:
                self._answer_frames()
            except Exception as exc:  # noqa: BLE001  # it becomes the camera's state
                self._note_error(exc)
                would_repeat = self.newest is not None or isinstance(exc, InvalidDataset)
                self._has_ended = would_repeat and not self._config.is_live
            else:
                self._has_ended = not self._stopping.is_set()
            if self._has_ended:
                return

            has_worked = self._num_answered > num_before
            pause_s = (
                FIRST_PAUSE_S if has_worked else min(2 * pause_s + FIRST_PAUSE_S, LONGEST_PAUSE_S)
            )

    def _answer_frames(self) -> None:
        """Each call has a new client, because a client keeps to the model that it has met first."""
        config = self._config
        options = RequestOptions(
            model=config.model,
            tenant=config.tenant,
            exact=config.exact,
            max_similarity=config.max_similarity,
        )
        with Client(self._address) as client:
            self._client = client
            answers = answer_frames(
                client,
                config.source,
                options,
                stream=self.name,
                frames_per_s=config.fps,
                is_live=config.is_live,
                stopping=self._stopping,
                on_lost=partial(self._note_fault, "down"),
                on_read=self._note_frame,
            )
            with closing(answers):
                for answered in answers:
                    self._take(answered)

    @property
    def _has_device(self) -> bool:
        return self._client is not None and self._client.is_connected

    def _take(self, answered: AnsweredFrame) -> None:
        result = answered.result
        if result.response is None:
            self._num_failed += 1
            reason = result.error if self._has_device else NO_DEVICE
            self._note_fault("failing", reason or result.status)
        else:
            self._note_response(answered.frame.read_at_s)
        self.newest = (self._num_answered + self._num_failed, answered)

        read_at = _to_datetime(answered.frame.read_at_s)
        about = {"camera": self.name, "time": read_at.isoformat(timespec="milliseconds")}
        text = make_printable(msgspec.json.encode(about | answered.to_line()).decode())
        self._publish(ResultLine(self.name, text.encode(), self._config.is_live))

    def _note_frame(self) -> None:
        now_s = time.monotonic()
        fault = self._fault
        was_lost = fault is not None and fault.state == "down" and fault.at_s >= self._read_at_s
        if was_lost or now_s - self._read_at_s > PATIENCE_S:
            self._reading_since_s = now_s
        self._read_at_s = now_s

    def _note_response(self, read_at_s: float) -> None:
        """A decoder yields its last frames when the source is lost. They do not revive it."""
        self._num_answered += 1
        if read_at_s > self._down_at_s:
            self._answered_at_s = time.monotonic()
        if (fault := self._fault) and (fault.state == "failing" or read_at_s > fault.at_s):
            self._fault = None

    def _note_fault(self, state: PartState, reason: str) -> None:
        self._fault = _Fault(state, reason, time.monotonic())

    def _note_error(self, error: Exception) -> None:
        if isinstance(error, DrlctlError):
            self._note_fault("down" if isinstance(error, InvalidDataset) else "failing", str(error))
        else:
            log.error("a bug in drlctl has interrupted camera %s", self.name, exc_info=error)
            self._note_fault("failing", f"a bug in drlctl: {type(error).__name__}; see the log")

    def check(self) -> CameraReport:
        """Judge the camera, and log a change. Only one thread may call it."""
        state, reason = self._judge()
        reason = hide_passwords(reason)
        if state == "down" and self._state.state != "down":
            self._down_at_s = time.monotonic()
        self._state.update(state, reason, _to_datetime(self._answered_at_s))
        return CameraReport(
            name=self.name,
            place=hide_password(self._config.source),
            state=state,
            since=self._state.since,
            reason=reason,
            fps=self._measure_fps(),
            answered=self._num_answered,
            failed=self._num_failed,
        )

    def _judge(self) -> tuple[PartState, str]:
        has_ended = self._has_ended
        fault = self._fault
        if has_ended:
            return ("ended", "") if fault is None else (fault.state, fault.reason)

        period_s = 1 / self._config.fps if self._config.fps and self._num_answered else 0.0
        overdue_s = time.monotonic() - self._answered_at_s - period_s - PATIENCE_S
        problem = self._explain_silence(overdue_s) if overdue_s > 0 else None
        return problem or ("ok" if self._num_answered else "starting", "")

    def _explain_silence(self, overdue_s: float) -> tuple[PartState, str] | None:
        """The problem of a camera whose response is overdue, unless it is too early to tell.

        A request fails only at its timeout, so a source that gives frames may have no fault yet.
        """
        now_s = time.monotonic()
        fault = self._fault
        has_frames = now_s - self._read_at_s < PATIENCE_S
        is_steady = has_frames and now_s - self._reading_since_s > PATIENCE_S
        is_missed = overdue_s > SILENCE_S and self._config.is_live
        if has_frames and not self._has_device:
            return "failing", NO_DEVICE
        if is_steady and (fault.state == "down" if fault else is_missed):
            return "failing", "its frames get no response from the device"

        if fault is not None:
            return fault.state, fault.reason
        if is_missed:
            return "down", f"{hide_password(self._config.source)} gives no frames"
        return None

    def _measure_fps(self) -> float:
        now_s = time.monotonic()
        self._counts.append((now_s, self._num_answered))
        while self._counts[0][0] < now_s - RATE_WINDOW_S:
            self._counts.popleft()

        first_s, num_first = self._counts[0]
        return round((self._counts[-1][1] - num_first) / max(now_s - first_s, 1.0), 1)


def _to_datetime(monotonic_s: float) -> datetime:
    return datetime.now(UTC) - timedelta(seconds=time.monotonic() - monotonic_s)
