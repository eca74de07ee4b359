"""The hand-written fallbacks: send each request, and after a timeout also compute a variant.

Both abort an upload as soon as it is needless, which neither drlctl nor a real HTTP client can do
once the kernel has its bytes.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from benchmarks.serving.outages.ladder import FILE, Ladder, find_decoding_time
from benchmarks.serving.outages.physics import CLIENT_S, OutagePhysics
from benchmarks.serving.outages.situations import MODEL, Situation
from benchmarks.serving.sites.physics import HANDLING_S, Computation

DELIVERY_SHARE = 0.05
"""A patient fallback delivers its own prediction when this share of the SLO is left."""


class Fallback(NamedTuple):
    """The settings of a fallback."""

    variant: str
    timeout_share: float
    """The timeout, as a share of the time that the variant leaves of the SLO."""
    is_patient: bool = False
    """Whether it waits for the server once it has its own prediction. Otherwise the first wins."""
    codec: str = FILE
    max_uploads: int = 1000
    """With this many unfinished uploads, a request stays on the device."""


def list_fallbacks(ladder: Ladder) -> list[Fallback]:
    """The settings among which tuning chooses. The plain ones are those of `drlctl evaluate`."""
    variants = [each.name for each in ladder.variants]
    codecs = [FILE, *(each.name for each in ladder.codecs)]
    plain = itertools.product(variants, (0.1, 0.3, 0.5, 0.7, 0.9))
    patient = itertools.product(variants, (0.3, 0.75), [True], codecs, (1, 3))
    return [*itertools.starmap(Fallback, plain), *itertools.starmap(Fallback, patient)]


class _Task(NamedTuple):
    request: int
    find_end_s: Callable[[float], float]
    """Gets the time at which the task starts."""
    on_done: Callable[[], None]


class _Line:
    """A link or a core. It serves its tasks in their order, and can abort each."""

    def __init__(self, physics: OutagePhysics) -> None:
        self.tasks: deque[_Task] = deque()
        self._clock = physics.clock

    def add(self, task: _Task) -> None:
        self.tasks.append(task)
        if len(self.tasks) == 1:
            self._start_first()

    def abort(self, request: int) -> None:
        was_first = bool(self.tasks) and self.tasks[0].request == request
        self.tasks = deque(each for each in self.tasks if each.request != request)
        if was_first:
            self._start_first()

    def _start_first(self) -> None:
        if self.tasks:
            self._clock.at(self.tasks[0].find_end_s(self._clock.now_s), self._finish, self.tasks[0])

    def _finish(self, task: _Task) -> None:
        if self.tasks and self.tasks[0] is task:
            self.tasks.popleft()
            self._start_first()
            task.on_done()


class FallbackRun:
    """One run of a fallback. Requests are known by their index in the physics's list."""

    def __init__(self, physics: OutagePhysics, fallback: Fallback) -> None:
        self._physics = physics
        self._clock = physics.clock
        self._fallback = fallback
        self._variant = physics.situation.ladder.find(fallback.variant)
        self._codec = physics.situation.ladder.find(fallback.codec)
        self._core = _Line(physics)
        self._uplink = _Line(physics)
        self._due_at_s: dict[int, float] = {}
        """Of the unfinished requests."""

    def submit(self, index: int) -> None:
        fallback = self._fallback
        now_s = self._clock.now_s
        slo_s = self._physics.site.slo_s
        due_at_s = self._due_at_s[index] = now_s + slo_s - CLIENT_S
        timeout_s = fallback.timeout_share * max(0.0, slo_s - self._expect_variant_s(index))
        deliver_at_s = due_at_s - DELIVERY_SHARE * slo_s if fallback.is_patient else now_s

        if len(self._uplink.tasks) >= fallback.max_uploads:
            timeout_s, deliver_at_s = 0.0, now_s
        elif fallback.codec == FILE:
            self._upload(index)
        else:
            self._compute(index, self._codec.time, partial(self._upload, index))
        self._clock.at(now_s + timeout_s, self._back_up, index, deliver_at_s)
        self._clock.at(due_at_s, self._end, index, None)

    def _find_decoding_time(self, index: int) -> float:
        physics = self._physics
        return find_decoding_time(physics.situation.ladder.file_bytes[physics.images[index]])

    def _expect_variant_s(self, index: int) -> float:
        time = self._variant.time + self._find_decoding_time(index)
        return self._physics.situation.compute_s(self._physics.site.device, time)

    def _compute(self, index: int, time: float, on_done: Callable[[], None]) -> None:
        reference_s = (time + self._find_decoding_time(index)) * MODEL.reference_s
        took_s = self._physics.processors[self._physics.device].draw_s(reference_s)
        self._core.add(_Task(index, lambda start_s: start_s + took_s, on_done))

    def _back_up(self, index: int, deliver_at_s: float) -> None:
        """Compute the variant, unless it would be late."""
        if index not in self._due_at_s:
            return
        num_ahead = len(self._core.tasks) or 0.5
        if self._clock.now_s + num_ahead * self._expect_variant_s(index) <= self._due_at_s[index]:
            deliver = partial(self._clock.at, deliver_at_s, self._end, index, self._variant.name)
            self._compute(index, self._variant.time, deliver)

    def _upload(self, index: int) -> None:
        uplink = self._physics.uplink
        num_bytes = self._codec.sizes_bytes[self._physics.images[index]]

        def arrive() -> None:
            self._clock.at(self._clock.now_s + uplink.delay_s + HANDLING_S, self._serve, index)

        self._uplink.add(_Task(index, partial(uplink.find_sent_at_s, num_bytes=num_bytes), arrive))

    def _serve(self, index: int) -> None:
        physics = self._physics
        edge = physics.processors["edge"]
        decoding_time = self._find_decoding_time(index) if self._codec.name == FILE else 0.0
        end = partial(self._end, index, self._codec.name)
        respond = partial(physics.send, "edge", physics.device, MODEL.response_bytes, end)
        edge.start(Computation(edge.draw_s((1 + decoding_time) * MODEL.reference_s), 1, respond))

    def _end(self, index: int, option: str | None) -> None:
        if self._due_at_s.pop(index, None) is None:
            return
        if option is not None:
            self._physics.record_response(index)
            self._physics.options[index] = option
        self._core.abort(index)
        self._uplink.abort(index)


def play_fallback(situation: Situation, fallback: Fallback, seed: int) -> OutagePhysics:
    physics = OutagePhysics(situation, seed)
    physics.run(FallbackRun(physics, fallback).submit)
    return physics
