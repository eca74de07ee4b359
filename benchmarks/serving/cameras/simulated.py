"""Cameras without a detector of their own, which share one link and one server, in virtual time.

Both serve in the order of arrival, and a message costs no CPU time. drlctl's cameras run its real
frame scheduler, but with one fixed codec and without its nodes.

The cameras begin at different frames of their loops. Otherwise all would have their cuts and key
frames at once, which unrelated cameras do not, and which handicaps a fixed frame skip.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, Protocol

from benchmarks.serving.cameras.footage import FRAMES_PER_S, NUM_FRAMES, deal_clips
from benchmarks.serving.cameras.replay import Replay
from benchmarks.serving.cameras.scores import SLO_S, Answer, Scores, combine, score
from drlctl.frontends.video.carrying import measure_drift
from drlctl.frontends.video.scheduler import FrameScheduler
from drlctl.runtime.messages import Breakdown, Outcome
from drlctl.runtime.messages.requests import MAX_CARRY_CREDITS

ROUND_TRIP_S = 0.04
HEADER_BYTES = 350
"""For a message, its encryption and TCP."""
WARM_UP_FRAMES = 100
NUM_PLAYED = WARM_UP_FRAMES + NUM_FRAMES + FRAMES_PER_S


class Limit(NamedTuple):
    """The link and the server."""

    name: str
    bytes_per_s: float
    server_s: float


class World:
    """The clock, the link and the server."""

    def __init__(self, limit: Limit) -> None:
        self.now_s = 0.0
        self._limit = limit
        self._link_free_s = 0.0
        self._server_free_s = 0.0
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()

    def call_at(self, at_s: float, function: Callable[[], None]) -> None:
        heapq.heappush(self._events, (at_s, next(self._order), function))

    def run(self) -> None:
        while self._events:
            self.now_s, _, function = heapq.heappop(self._events)
            function()

    def offload(self, num_bytes: int) -> Outcome:
        """Send a frame now. Its outcome says when it will be back."""
        num_bytes += HEADER_BYTES
        self._link_free_s = max(self.now_s, self._link_free_s) + num_bytes / self._limit.bytes_per_s
        queue_s = max(0.0, self._server_free_s - self._link_free_s)
        self._server_free_s = self._link_free_s + queue_s + self._limit.server_s

        breakdown = Breakdown(
            queue_s=(0.0, queue_s, 0.0),
            compute_s=(0.0, self._limit.server_s, 0.0),
            transfer_s=(self._link_free_s - self.now_s + ROUND_TRIP_S, 0.0),
        )
        return Outcome(
            request_id=0,
            status="ok" if breakdown.total_s() <= SLO_S else "late",
            latency_s=breakdown.total_s(),
            deadline_s=SLO_S,
            breakdown=breakdown,
            link_bytes=(num_bytes, 0),
            carry_credits=MAX_CARRY_CREDITS,
        )


class Sender(Protocol):
    """The program behind one camera."""

    def add_frame(self, frame: int) -> None: ...

    def list_answers(self) -> list[Answer]:
        """After the run."""


MakeSender = Callable[[World, Replay, int], Sender]
"""Its last argument is the camera's index."""


@dataclass(frozen=True)
class FrameSkip:
    """A rival, which sends one in `skip` frames. Its cameras take turns."""

    codec: str
    skip: int
    has_tracker: bool

    def __call__(self, world: World, replay: Replay, index: int) -> Sender:
        return _Skipper(self, world, replay, index)


class _Skipper:
    """Answers each frame from the nearest detection that is back by the frame's deadline."""

    def __init__(self, rival: FrameSkip, world: World, replay: Replay, index: int) -> None:
        self._rival = rival
        self._world = world
        self._replay = replay
        self._index = index
        self._frames_at_s: dict[int, float] = {}
        self._back_at_s: dict[int, float] = {}

    def add_frame(self, frame: int) -> None:
        now_s = self._world.now_s
        self._frames_at_s[frame] = now_s
        codec, skip = self._rival.codec, self._rival.skip
        if (len(self._frames_at_s) + self._index) % skip == 0:
            num_bytes = self._replay.list_bytes(codec, skip)[frame % NUM_FRAMES // skip]
            self._back_at_s[frame] = now_s + self._world.offload(num_bytes).latency_s

    def list_answers(self) -> list[Answer]:
        answers = []
        for frame, at_s in self._frames_at_s.items():
            back = [sent for sent, back_s in self._back_at_s.items() if back_s <= at_s + SLO_S]
            if not back:
                continue

            source = min(back, key=lambda sent: abs(sent - frame))
            target = frame if self._rival.has_tracker else source
            objects = self._replay.carry(self._rival.codec, source, target)
            answers.append(Answer(frame, max(at_s, self._back_at_s[source]), objects))
        return answers


@dataclass(frozen=True)
class Scheduled:
    """drlctl's frame scheduler with one codec."""

    codec: str

    def __call__(self, world: World, replay: Replay, _index: int) -> Sender:
        return _Scheduler(self.codec, world, replay)


class _Scheduler:
    def __init__(self, codec: str, world: World, replay: Replay) -> None:
        self._codec = codec
        self._world = world
        self._replay = replay
        self._scheduler = FrameScheduler()
        self._encode = None if codec == "camera" else replay.open_encoder(codec)
        self._last_sent: int | None = None
        self._last_detected: int | None = None
        self._answers: list[Answer] = []

    def add_frame(self, frame: int) -> None:
        now_s = self._world.now_s
        field, thumbnail = self._replay.motions[frame % NUM_FRAMES]
        if self._scheduler.add_frame(frame, now_s, thumbnail, is_cut=field is None):
            outcome = self._world.offload(self._count_bytes(frame))
            self._world.call_at(now_s + outcome.latency_s, partial(self._end, frame, outcome))
        self._answer()

    def _count_bytes(self, frame: int) -> int:
        if self._encode is not None:
            return len(self._encode(frame))

        unsent = range(frame if self._last_sent is None else self._last_sent + 1, frame + 1)
        self._last_sent = frame
        return sum(self._replay.recording.packet_bytes[each % NUM_FRAMES] for each in unsent)

    def _end(self, frame: int, outcome: Outcome) -> None:
        if self._last_detected is not None:
            carried = self._replay.carry(self._codec, self._last_detected, frame)
            detected = self._replay.get_objects(self._codec, frame)
            self._scheduler.pacer.note_drift(measure_drift(carried, detected))
        self._last_detected = frame
        self._scheduler.add_outcome(frame, outcome)
        self._answer()

    def _answer(self) -> None:
        before_s = self._scheduler.wake_at_s
        for frame, _, source in self._scheduler.take_verdicts(self._world.now_s):
            if source is not None:
                objects = self._replay.carry(self._codec, source, frame)
                self._answers.append(Answer(frame, self._world.now_s, objects))
        if self._scheduler.wake_at_s not in (before_s, math.inf):
            self._world.call_at(self._scheduler.wake_at_s, self._answer)

    def list_answers(self) -> list[Answer]:
        return self._answers


def simulate(
    limit: Limit, make_sender: MakeSender, num_cameras: int, replays: Sequence[Replay]
) -> Scores:
    """Score so many cameras, in as many runs as it takes to play every clip."""
    runs = [_run(limit, make_sender, own) for own in deal_clips(replays, num_cameras)]
    return combine([camera for run in runs for camera in run])


def _run(limit: Limit, make_sender: MakeSender, replays: Sequence[Replay]) -> list[Scores]:
    world = World(limit)
    cameras = []
    for index, replay in enumerate(replays):
        sender = make_sender(world, replay, index)
        phase = index / len(replays)
        first = int(phase * NUM_FRAMES)
        played = range(first, first + NUM_PLAYED)
        frames_at_s = [(frame - first + phase) / FRAMES_PER_S for frame in range(played.stop)]
        for frame in played:
            world.call_at(frames_at_s[frame], partial(sender.add_frame, frame))

        scored = played[WARM_UP_FRAMES:][:NUM_FRAMES]
        cameras.append((sender, replay.recording.reference, frames_at_s, scored))

    world.run()
    return [
        score(sender.list_answers(), reference, frames_at_s, scored)
        for sender, reference, frames_at_s, scored in cameras
    ]
