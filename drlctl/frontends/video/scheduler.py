"""The decisions for the frames of one live source: send, wait, carry or expire.

A frame is sent if the pacer has room. If the device allows carrying, the scene must also have
changed, and every frame is answered before its SLO ends. It gets the *detection*, which is the
response to a sent frame, that is nearest in time. It waits as long as a nearer one may still come,
which may be its own or that of a later frame.

If the device allows no carrying, or responses always take longer than MAX_AGE_S, each sent frame
waits for its own response, and the others are dropped.

There is no I/O and no clock here. All times are on the caller's clock.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass
from typing import Literal, NamedTuple

import numpy as np

from drlctl.frontends.video.pacer import FramePacer
from drlctl.runtime.inference.filter import compute_difference
from drlctl.runtime.messages import ANSWERED, Outcome
from drlctl.runtime.messages.requests import MAX_CARRY_CREDITS

MAX_AGE_S = 3.0
"""The longest time over which a detection is carried, because carrying finds no new object."""
REFRESH_S = 1.0
"""A still scene is detected again after this time, as with the frame filter's default."""
MIN_CHANGE = 2.0
"""The difference in grey levels from which a scene has changed. Sensor noise stays below it."""
REDUCED_AGE_S = 0.3
"""A smaller variant's boxes were about as good as the full model's after carrying for this long."""
OVERDUE_S = 1.0
"""A request that has missed its SLO by this much is given up, if a later one has a response."""
WAIT_SHARE = 0.75
"""The share of the SLO for which a frame may wait. The rest is for decoding and delivering it."""


class FrameVerdict(NamedTuple):
    """The way to answer a frame."""

    number: int
    action: Literal["own", "carry", "expire", "drop"]
    """`own`: with the end of its own request, which may be a failure. `drop`: not at all."""
    source: int | None = None
    """The frame whose detection is carried, or whose own result it is."""


@dataclass(slots=True)
class _Frame:
    number: int
    at_s: float
    scene: int
    state: Literal["unchanged", "refused", "sent", "detected", "failed"]
    handicap_s: float = 0.0
    """The time that is added to the age of its detection, if that is of a smaller variant."""
    is_given_up: bool = False
    num_reported: int = 0
    """The carried frames that its request reports."""


class FrameScheduler:
    """Decides for one live source.

    Call `add_frame` for each frame, and `add_outcome` when a request ends. After either, and at
    `wake_at_s`, call `take_overtaken` and `take_verdicts`.
    """

    def __init__(self) -> None:
        self.pacer = FramePacer()
        self.may_carry: bool | None = None
        """Whether the device allows carrying, up to its cap. None until it has said so."""
        self.wake_at_s = math.inf
        """The time at which a waiting frame gets its verdict, unless something happens before."""
        self._num_credits = 0
        """The frames that may still be carried."""
        self._num_unreported = 0
        self.slo_s = MAX_AGE_S
        """The deadline of the last request, or a guess before the first."""
        self._waiting: deque[_Frame] = deque()
        self._sent: dict[int, _Frame] = {}
        """The frames that are in flight, or whose detections may still be needed."""
        self._last_detected = -1
        """The number of the latest frame with a detection."""
        self._full_at_s = -math.inf
        """The time of the last frame for which a server has run the full model."""
        self._scene = 0
        self._reference: tuple[_Frame, np.ndarray | None] | None = None
        """The last frame that was sent, and its thumbnail."""
        self._handicap_s = 0.0
        """That of the last detection, and so probably of the next."""

    def list_needed(self) -> set[int]:
        """The numbers of the frames so far that a future verdict may name."""
        return {*self._sent, *(frame.number for frame in self._waiting)}

    @property
    def _can_carry(self) -> bool:
        """Whether there are credits, and a detection can come before it is too old to carry."""
        return self._num_credits > 0 and self.pacer.service_s < MAX_AGE_S

    def add_frame(
        self,
        number: int,
        at_s: float,
        thumbnail: np.ndarray | None = None,
        *,
        is_cut: bool = False,
        is_stale: bool = False,
    ) -> bool:
        """Take in the next frame, and return whether to send it now.

        Args:
            number: It rises from frame to frame.
            at_s: The time of its arrival, at which its SLO begins.
            thumbnail: Its grey levels, for `compute_difference`. Without one, it counts as changed.
            is_cut: Whether it begins a new scene, into which nothing can be carried.
            is_stale: Whether a much newer frame has arrived, which should be sent instead.
        """
        self._scene += is_cut
        frame = _Frame(number, at_s, self._scene, "refused")
        has_reference = self._reference is not None and self._reference[0].scene == self._scene
        can_carry = self._can_carry and len(self._waiting) < self._num_credits

        if can_carry and has_reference and self._is_unchanged(at_s, thumbnail):
            frame.state = "unchanged"
        elif not is_stale and self.pacer.admit(
            number, at_s, is_urgent=can_carry and not has_reference
        ):
            frame.state = "sent"
            frame.num_reported = min(self._num_unreported, MAX_CARRY_CREDITS)
            self._num_unreported -= frame.num_reported
            self._sent[number] = frame
            self._reference = frame, thumbnail

        self._waiting.append(frame)
        return frame.state == "sent"

    def get_num_carried(self, number: int) -> int:
        """The option `num_carried` for the request of a frame that is to be sent."""
        return self._sent[number].num_reported

    def _is_unchanged(self, at_s: float, thumbnail: np.ndarray | None) -> bool:
        assert self._reference is not None
        last, last_thumbnail = self._reference
        if thumbnail is None or last_thumbnail is None:
            return False
        if last.state == "failed" or at_s - last.at_s >= REFRESH_S:
            return False
        return compute_difference(thumbnail, last_thumbnail, "blocked") < MIN_CHANGE

    def add_outcome(
        self, number: int, outcome: Outcome | None, *, is_reduced: bool = False
    ) -> None:
        """Take in the end of a frame's request.

        Args:
            number: The frame.
            outcome: None if the device is unreachable. Its `carry_credits` allows carrying.
            is_reduced: Whether the response is of a smaller variant than the full model.
        """
        frame = self._sent[number]
        is_remote = outcome is not None and any(outcome.breakdown.transfer_s)
        had_full = frame.at_s - self._full_at_s < MAX_AGE_S
        self.pacer.follow(number, outcome, is_squeezed=is_reduced and is_remote and had_full)
        if is_remote and not is_reduced:
            self._full_at_s = frame.at_s

        frame.state = "refused" if frame.is_given_up else "failed"
        if outcome is not None and outcome.carry_credits is not None:
            self.may_carry = True
            self._num_credits = min(self._num_credits + outcome.carry_credits, MAX_CARRY_CREDITS)
        elif outcome is not None and outcome.status in ANSWERED:
            self.may_carry = False
            self._num_credits = self._num_unreported = 0
        else:  # the device has not taken the report
            self._num_unreported += frame.num_reported

        if outcome is not None:
            self.slo_s = outcome.deadline_s
        if outcome is not None and outcome.status in ANSWERED:
            frame.state = "detected"
            self._last_detected = max(self._last_detected, number)
            frame.handicap_s = self._handicap_s = REDUCED_AGE_S if is_reduced else 0.0

    def take_overtaken(self, now_s: float) -> list[int]:
        """The frames whose requests should be cancelled. Their ends still go to `add_outcome`."""
        overtaken = [
            frame
            for frame in self._sent.values()
            if frame.state == "sent"
            and not frame.is_given_up
            and frame.number < self._last_detected
            and now_s - frame.at_s > self.slo_s + OVERDUE_S
        ]
        for frame in overtaken:
            frame.is_given_up = True
        return [frame.number for frame in overtaken]

    def take_verdicts(self, now_s: float) -> list[FrameVerdict]:
        """The verdicts that are ready, in the order of the frames. Each frame gets one."""
        verdicts = []
        self.wake_at_s = math.inf
        while self._waiting:
            verdict = self._judge(self._waiting[0], now_s)
            if not isinstance(verdict, FrameVerdict):
                self.wake_at_s = verdict
                break

            verdicts.append(verdict)
            if verdict.action == "carry":
                self._num_credits -= 1
                self._num_unreported += 1
            self._forget_before(self._waiting.popleft())

        if self._waiting and self._waiting[0].state == "sent":
            self._drop_hopeless(now_s, verdicts)
        return verdicts

    def _judge(self, frame: _Frame, now_s: float) -> FrameVerdict | float:
        """The frame's verdict, or else the time until which it waits."""
        if not self._can_carry:
            return self._judge_alone(frame)

        detections = [one for one in self._list_sources(frame) if one.state == "detected"]
        best = min(detections, key=lambda one: _rate(one, frame), default=None)
        until_s = self._find_last_hope_s(frame, math.inf if best is None else _rate(best, frame))
        if now_s < until_s:
            return until_s

        if best is not None:
            return FrameVerdict(frame.number, "own" if best is frame else "carry", best.number)
        if frame.state == "failed":
            return FrameVerdict(frame.number, "own", frame.number)
        if frame.state == "sent":  # a late response is better than none, unless it delays others
            following_s = self._waiting[1].at_s if len(self._waiting) > 1 else math.inf
            if now_s < (until_s := following_s + WAIT_SHARE * self.slo_s):
                return until_s
        return FrameVerdict(frame.number, "expire")

    def _judge_alone(self, frame: _Frame) -> FrameVerdict | float:
        if frame.state == "sent":
            return math.inf
        if frame.state in ("detected", "failed"):
            return FrameVerdict(frame.number, "own", frame.number)
        return FrameVerdict(frame.number, "drop")

    def _list_sources(self, frame: _Frame) -> list[_Frame]:
        """The sent frames from which a detection may be carried to this one, and itself."""
        return [
            one
            for one in self._sent.values()
            if one.scene == frame.scene and abs(one.at_s - frame.at_s) <= MAX_AGE_S
        ]

    def _find_last_hope_s(self, frame: _Frame, best_s: float) -> float:
        """The time until which a detection may come in time that rates better than `best_s`."""
        due_s = frame.at_s + WAIT_SHARE * self.slo_s
        reach_s = best_s - self._handicap_s
        for one in self._list_sources(frame):
            if one.state == "sent" and abs(one.at_s - frame.at_s) < reach_s:
                return due_s

        if frame.state == "unchanged" or frame.scene != self._scene or reach_s <= 0:
            return -math.inf
        return min(frame.at_s + reach_s, due_s - self.pacer.service_s)  # for a frame yet to come

    def _drop_hopeless(self, now_s: float, verdicts: list[FrameVerdict]) -> None:
        """Drop the unsent frames behind one that waits for its response, so that they free memory.

        Until the device has said whether they may be carried, they stay for MAX_AGE_S.
        """
        if self._can_carry:
            return

        until_s = now_s - MAX_AGE_S if self.may_carry is None else math.inf
        for frame in list(self._waiting):
            if frame.number not in self._sent and frame.at_s < until_s:
                self._waiting.remove(frame)
                verdicts.append(FrameVerdict(frame.number, "drop"))

    def _forget_before(self, answered: _Frame) -> None:
        """Forget the ended requests that cannot be the best source for any later frame."""
        ended = [
            one
            for one in self._sent.values()
            if one.number <= answered.number and one.state != "sent"
        ]
        usable = [one for one in ended if one.state == "detected" and self.may_carry]
        best = max(usable, key=lambda one: (one.scene, one.at_s - one.handicap_s), default=None)
        for one in ended:
            if one is not best or answered.at_s - one.at_s > MAX_AGE_S:
                del self._sent[one.number]


def _rate(source: _Frame, frame: _Frame) -> float:
    """The age that a detection counts as for a frame. Less is better."""
    return abs(frame.at_s - source.at_s) + source.handicap_s
