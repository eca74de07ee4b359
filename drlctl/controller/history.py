"""A controller's recent past, for its dashboard: the last requests, figures and events."""

from __future__ import annotations

import itertools
import time
from collections import Counter, deque
from collections.abc import Callable, Collection
from statistics import median
from typing import Generic, NamedTuple, TypeVar

import msgspec
import numpy as np

from drlctl.controller.candidate import LoadedRelease
from drlctl.controller.decision_text import DecisionText, describe_reported
from drlctl.controller.roster import ReportingDevice
from drlctl.envs.cost.speeds import TierSpeed
from drlctl.policy.model_policy import ModelPolicy
from drlctl.runtime.messages import ANSWERED, DecisionOrigin, DeviceReport, Drift, Ended, Tier

RECENT_S = 10.0
STEP_S, SPAN_S = 2, 600
"""The figures have one point every STEP_S, and go back SPAN_S."""
MAX_REQUESTS = 2000
MAX_MISSED = 50
MAX_REPORTS = 10_000
MAX_EVENTS = 50
MAX_ACTIONS = 6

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


class Attainment(NamedTuple):
    """Numbers of requests that have met and missed their SLO."""

    num_on_time: int
    num_missed: int


class Point(msgspec.Struct, frozen=True, kw_only=True):
    """A point of the timeline: the site's state, and the requests reported shortly before."""

    at_s: float
    rate_per_s: float
    """The load that the devices have last reported.

    It is complete even if they report only a sample of their requests.
    """
    uplink_bytes_per_s: float
    """The median of the devices' bandwidth estimates, with 0 for one that reaches no server."""
    slo_s: float
    policies: dict[str, str]
    """Model -> the name of its policy."""
    actions: list[tuple[DecisionText, int]]
    """The most frequent decisions, each with its count."""
    num_requests: int
    num_on_time: int
    num_missed: int
    """Unlike `num_requests`, these two include overdue requests, and those in no report."""
    num_labelled: int
    """Responses to requests that came with a label."""
    num_wrong: int
    latencies_s: list[float]
    """p50 and p99 of the responses; empty if there are none."""


class Event(msgspec.Struct, frozen=True):
    """A change of the system's state."""

    at_s: float
    text: str


class FairLog(Generic[T]):
    """The last entries of several devices.

    When the log is full, the device with the most loses one, so none can push out the others.
    """

    def __init__(self, max_entries: int) -> None:
        self._max_entries = max_entries
        self._numbers = itertools.count()
        self._by_device: dict[str, deque[tuple[int, T]]] = {}
        self._by_length: dict[int, dict[str, None]] = {}
        """Number of entries -> the devices that have so many, in the order of reaching it."""

    def add(self, device: str, entry: T) -> None:
        """Keep an entry.

        If each device has only one, the device that has waited longest makes room.
        """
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
        """File a device in `_by_length` under its new number of entries.

        A device without any is forgotten.
        """
        if length_before:
            del self._by_length[length_before][device]
            if not self._by_length[length_before]:
                del self._by_length[length_before]
        if length := len(self._by_device[device]):
            self._by_length.setdefault(length, {})[device] = None
        else:
            del self._by_device[device]

    def list_entries(self) -> list[T]:
        """A copy, the oldest first. Any thread may call it."""
        numbered = [each for entries in self._by_device.copy().values() for each in entries.copy()]
        return [entry for _, entry in sorted(numbered, key=lambda each: each[0])]


class History:
    """The controller's recent requests, figures and events.

    One thread adds to it, and others may read.
    """

    def __init__(self, clock: Callable[[], float] = time.time) -> None:
        self.clock = clock
        self._numbers = itertools.count(1)
        self.requests = FairLog[Request](MAX_REQUESTS)
        self.latest: deque[Request] = deque(maxlen=MAX_REQUESTS)
        """The latest requests of all devices, without gaps, from which figures are computed."""
        self.missed = FairLog[Request](MAX_MISSED)
        """Misses are rare, and are kept longer."""
        self.events = FairLog[Event](MAX_EVENTS)
        self.points: deque[Point] = deque(maxlen=SPAN_S // STEP_S)
        self._attainments: deque[tuple[float, Attainment]] = deque(maxlen=MAX_REPORTS)
        """The time of each recent report, and what it has added."""

    def add(
        self,
        device: str,
        ended: Ended,
        cost: float,
        origin: DecisionOrigin | None = None,
        basis: DecisionBasis | None = None,
    ) -> None:
        """A request has ended."""
        request = Request(next(self._numbers), self.clock(), device, ended, cost, origin, basis)
        self.requests.add(device, request)
        self.latest.append(request)
        if ended.status != "ok":
            self.missed.add(device, request)

    def count_attainment(self, report: DeviceReport, before: DeviceReport | None) -> None:
        """Add the requests that a device has counted since its report `before`."""
        earlier_totals = None
        if before is not None and before.condition.instance == report.condition.instance:
            earlier_totals = before.slo_totals

        if report.slo_totals and earlier_totals:
            pairs = zip(report.slo_totals, earlier_totals, strict=True)
            added = Attainment(*(max(0, now - earlier) for now, earlier in pairs))
        else:  # the first report of a process, or a version without totals
            num_on_time = sum(each.status == "ok" for each in report.ended)
            added = Attainment(num_on_time, len(report.ended) - num_on_time)
        self._attainments.append((self.clock(), added))

    def sum_attainment(self, since_s: float) -> Attainment:
        """The counts of all devices that were reported after this time."""
        added = [each for at_s, each in self._attainments.copy() if at_s > since_s]
        return Attainment(
            num_on_time=sum(each.num_on_time for each in added),
            num_missed=sum(each.num_missed for each in added),
        )

    def note(self, text: str, device: str = "") -> None:
        """An event has happened. `device`: the one that has caused it, if any."""
        self.events.add(device, Event(self.clock(), text))

    def list_recent(self) -> tuple[list[Request], float]:
        """The recent requests, the newest first, and the time that they cover.

        They are those of the last RECENT_S, or as many of these as are kept.
        """
        now_s = self.clock()
        latest = self.latest.copy()
        if len(latest) == latest.maxlen:
            recent_s = min(max(now_s - latest[0].at_s, 0.1), RECENT_S)
        else:
            recent_s = RECENT_S
        recent = itertools.takewhile(
            lambda request: now_s - request.at_s <= recent_s, reversed(latest)
        )
        return list(recent), recent_s

    def extend_timeline(self, devices: Collection[ReportingDevice], loaded: LoadedRelease) -> None:
        """Add a point, if one is due and any device reports."""
        now_s = self.clock()
        last_s = self.points[-1].at_s if self.points else 0
        if devices and now_s // STEP_S != last_s // STEP_S:
            requests = [request for request in self.latest if request.at_s > last_s]
            attainment = self.sum_attainment(last_s)
            self.points.append(compute_point(now_s, requests, attainment, devices, loaded))

    def find(self, number: str) -> Request | None:
        """The request with this decimal number, if it is still kept."""
        kept = (*self.missed.list_entries(), *self.requests.list_entries())
        return next((request for request in kept if str(request.number) == number), None)


def compute_point(
    at_s: float,
    requests: list[Request],
    attainment: Attainment,
    devices: Collection[ReportingDevice],
    loaded: LoadedRelease,
) -> Point:
    """Summarise some requests, and the last report of each device."""
    reports = [device.report for device in devices]
    ended = [request.ended for request in requests]
    latencies_s = [each.latency_s for each in ended if each.status in ANSWERED]
    uplinks = [
        report.links[0].rate_bytes_per_s if report.links and report.nodes[1:] else 0
        for report in reports
    ]
    decisions = Counter(each.decision for each in ended).most_common(MAX_ACTIONS)
    return Point(
        at_s=at_s,
        rate_per_s=sum(report.rate_per_s for report in reports),
        uplink_bytes_per_s=median(uplinks or [0]),
        slo_s=loaded.scenario.workload.deadline_s,
        policies={model: policy.name for model, policy in loaded.policies.items()},
        actions=[
            (describe_reported(decision, loaded.policies), number) for decision, number in decisions
        ],
        num_requests=len(ended),
        num_on_time=attainment.num_on_time,
        num_missed=attainment.num_missed,
        num_labelled=sum(each.correct is not None for each in ended),
        num_wrong=sum(each.correct is False for each in ended),
        latencies_s=latencies_s and np.quantile(latencies_s, (0.5, 0.99)).tolist(),
    )
