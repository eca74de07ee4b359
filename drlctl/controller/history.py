"""The recent past of a controller, for its live page: the last requests, figures over time, and events."""

from __future__ import annotations

import itertools
import time
from collections import deque
from collections.abc import Callable
from typing import Generic, NamedTuple, TypeVar

import msgspec
import numpy as np

from drlctl.envs.cost.speeds import TierSpeed
from drlctl.policy.model_policy import ModelPolicy
from drlctl.runtime.messages import ANSWERED, DecisionOrigin, Drift, Ended, Tier

RECENT_S = 10.0
STEP_S, SPAN_S = 2, 600
"""The figures have one point every STEP_S, and go back SPAN_S."""
MAX_REQUESTS = 2000
MAX_MISSED = 50
MAX_EVENTS = 50

T = TypeVar("T")


class DecisionBasis(NamedTuple):
    """The policy that had a request, with all that is needed to explain its decision."""

    policy: ModelPolicy
    speeds: dict[Tier, TierSpeed]
    drift: tuple[Drift, ...]
    """The drift of all models of the device."""


class Request(NamedTuple):
    """An ended request."""

    number: int
    at_s: float
    """When it was reported, in seconds since 1970."""
    device: str
    ended: Ended
    cost: float
    origin: DecisionOrigin | None
    """None if it had no observation."""
    basis: DecisionBasis | None
    """None if there was no observation, or if the controller does not have the device's policy."""


class Point(msgspec.Struct, frozen=True, kw_only=True):
    """The requests of one step."""

    at_s: float
    num_requests: int
    num_missed: int
    num_labelled: int
    """Answers to requests that came with a label."""
    num_wrong: int
    p50_s: float | None
    """Median latency of the answered requests; None if there are none."""
    p95_s: float | None
    cost: float
    is_drifting: bool


class Event(msgspec.Struct, frozen=True):
    """A change of the system's state."""

    at_s: float
    text: str


class FairLog(Generic[T]):
    """The last entries of several devices.  When the log is full, the device with the most loses one, so none can push out the others."""

    def __init__(self, max_entries: int) -> None:
        self._max_entries = max_entries
        self._numbers = itertools.count()
        self._by_device: dict[str, deque[tuple[int, T]]] = {}
        self._by_length: dict[int, dict[str, None]] = {}
        """Number of entries -> the devices that have so many, in the order in which they came to it."""

    def add(self, device: str, entry: T) -> None:
        """Keep an entry.  If each device has only one, the device that has waited longest makes room."""
        number = next(self._numbers)
        own = self._by_device.setdefault(device, deque())
        own.append((number, entry))
        self._move(device, len(own) - 1)
        if number >= self._max_entries:  # the log is full, and stays so
            longest = max(self._by_length)
            # Among equals the adding device loses an entry, unless that is its only one.
            most = device if len(own) == longest > 1 else next(iter(self._by_length[longest]))
            self._by_device[most].popleft()
            self._move(most, longest)

    def _move(self, device: str, length_before: int) -> None:
        """File a device in `_by_length` under its new number of entries.  A device without any is forgotten."""
        if length_before:
            del self._by_length[length_before][device]
            if not self._by_length[length_before]:
                del self._by_length[length_before]
        if length := len(self._by_device[device]):
            self._by_length.setdefault(length, {})[device] = None
        else:
            del self._by_device[device]

    def list_entries(self) -> list[T]:
        """A copy, the oldest first.  Any thread may call it."""
        numbered = [each for entries in self._by_device.copy().values() for each in entries.copy()]
        return [entry for _, entry in sorted(numbered, key=lambda each: each[0])]


class History:
    """The controller's recent requests, figures and events.  One thread adds to it, and others may read."""

    def __init__(self, clock: Callable[[], float] = time.time) -> None:
        self.clock = clock
        self._numbers = itertools.count(1)
        self.requests = FairLog[Request](MAX_REQUESTS)
        self.latest: deque[Request] = deque(maxlen=MAX_REQUESTS)
        """The latest requests of all devices, without gaps, from which figures are computed."""
        self.missed = FairLog[Request](MAX_MISSED)
        """Misses are rare, and are kept longer."""
        self.events = FairLog[Event](MAX_EVENTS)
        self._points: deque[Point] = deque(maxlen=SPAN_S // STEP_S)
        self._step: list[Request] = []

    def add(self, device: str, ended: Ended, cost: float, origin: DecisionOrigin | None = None, basis: DecisionBasis | None = None) -> None:
        """A request has ended."""
        request = Request(next(self._numbers), self.clock(), device, ended, cost, origin, basis)
        if self._step and self._step[0].at_s // STEP_S != request.at_s // STEP_S:
            step = self._step
            self._step = []
            self._points.append(compute_point(step))
        self._step.append(request)
        self.requests.add(device, request)
        self.latest.append(request)
        if ended.status != "ok":
            self.missed.add(device, request)

    def note(self, text: str, device: str = "") -> None:
        """An event has happened.  `device`: the one that has caused it, if any."""
        self.events.add(device, Event(self.clock(), text))

    def list_recent(self) -> tuple[list[Request], float]:
        """The requests of the last RECENT_S, or as many as are kept, the newest first; and the time that they cover."""
        now_s = self.clock()
        latest = self.latest.copy()
        if len(latest) == latest.maxlen:
            recent_s = min(max(now_s - latest[0].at_s, 0.1), RECENT_S)
        else:
            recent_s = RECENT_S
        return list(itertools.takewhile(lambda request: now_s - request.at_s <= recent_s, reversed(latest))), recent_s

    def list_points(self) -> list[Point]:
        """The finished steps that had requests."""
        points = list(self._points)
        step = self._step.copy()
        now_s = self.clock()
        if step and step[0].at_s // STEP_S != now_s // STEP_S:
            points.append(compute_point(step))
        return [point for point in points if 0 <= now_s - point.at_s <= SPAN_S]

    def find(self, number: int) -> Request | None:
        """The request with this number, if it is still kept."""
        return next((request for request in (*self.missed.list_entries(), *self.requests.list_entries()) if request.number == number), None)


def compute_point(requests: list[Request]) -> Point:
    """The figures of one or more requests."""
    latencies_s = [request.ended.latency_s for request in requests if request.ended.status in ANSWERED]
    p50_s, p95_s = np.quantile(latencies_s, (0.5, 0.95)).tolist() if latencies_s else (None, None)
    return Point(
        at_s=requests[0].at_s // STEP_S * STEP_S,
        num_requests=len(requests),
        num_missed=sum(request.ended.status != "ok" for request in requests),
        num_labelled=sum(request.ended.correct is not None for request in requests),
        num_wrong=sum(request.ended.correct is False for request in requests),
        p50_s=p50_s,
        p95_s=p95_s,
        cost=sum(request.cost for request in requests) / len(requests),
        is_drifting=any(request.origin is not None and request.origin.reason == "drift" for request in requests),
    )
