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
from drlctl.controller.figures import (
    Counts,
    build_histograms,
    count_ended,
    find_percentiles_s,
    read_totals,
    subtract_counts,
    sum_counts,
)
from drlctl.controller.roster import ReportingDevice
from drlctl.envs.cost.speeds import TierSpeed
from drlctl.policy.model_policy import ModelPolicy
from drlctl.runtime.messages import DecisionOrigin, DeviceReport, Drift, Ended, Tier

RECENT_S = 10.0
STEP_S, SPAN_S = 2, 600
"""The figures have one point every STEP_S, and go back SPAN_S."""
MAX_REQUESTS = 2000
MAX_MISSED = 50
MAX_REPORTS = 10_000
MAX_TOTALS = 10_000
"""Most devices whose last totals are kept: five times as many as may report at once."""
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
    """The requests that reports have listed, which may be a sample."""
    counts: Counts
    num_labelled: int
    """Responses to requests that came with a label."""
    num_wrong: int
    latencies_s: list[float]
    """p50 and p99, as from `find_percentiles_s`. JSON has null for infinity."""


class RangeFigures(msgspec.Struct, frozen=True, kw_only=True):
    """The figures of the last points that have the present SLO and policies."""

    since_s: float
    """They cover the points after this time."""
    is_cut_short: bool
    """Whether the range has earlier points, with another SLO or policy."""
    started_at_s: float
    """When the controller started. It knows almost nothing of the requests before that."""
    counts: Counts
    latencies_s: list[float]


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
        self._started_at_s = clock()
        self._numbers = itertools.count(1)
        self.requests = FairLog[Request](MAX_REQUESTS)
        self.latest: deque[Request] = deque(maxlen=MAX_REQUESTS)
        """The latest requests of all devices, without gaps, from which figures are computed."""
        self.missed = FairLog[Request](MAX_MISSED)
        """Misses are rare, and are kept longer."""
        self.events = FairLog[Event](MAX_EVENTS)
        self._steps: deque[tuple[Point, np.ndarray]] = deque(maxlen=SPAN_S // STEP_S)
        """The points of the timeline, each with its latency histograms."""
        self._counts: deque[tuple[float, Counts]] = deque(maxlen=MAX_REPORTS)
        """The time of each recent report, and what it has added."""
        self._totals: dict[str, tuple[str, Counts | None]] = {}
        """Device id -> the process and the totals of its last report, the oldest first.

        They outlast a silent device, so that the requests of an outage count when it is back.
        """

    @property
    def points(self) -> list[Point]:
        """The timeline."""
        return [point for point, _ in self._steps.copy()]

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

    def count(self, device_id: str, report: DeviceReport) -> None:
        """Add the requests that a device has counted since its last report."""
        totals = read_totals(report)
        instance, earlier = self._totals.pop(device_id, ("", None))
        self._totals[device_id] = report.condition.instance, totals
        if len(self._totals) > MAX_TOTALS:
            del self._totals[next(iter(self._totals))]

        if totals is not None and earlier is not None and instance == report.condition.instance:
            added = subtract_counts(totals, earlier)
        else:  # the first report of a process, or a version without totals
            added = count_ended(report.ended)
        self._counts.append((self.clock(), added))

    def sum_counts(self, since_s: float) -> Counts:
        """The counts of all devices that were reported after this time."""
        return sum_counts(each for at_s, each in self._counts.copy() if at_s > since_s)

    def summarise(self, range_s: float) -> RangeFigures:
        """The figures of the last `range_s`. A new SLO or policy starts a new count."""
        since_s = self.clock() - range_s
        steps = [(point, each) for point, each in self._steps.copy() if point.at_s > since_s]
        settings = [(point.slo_s, point.policies) for point, _ in steps]
        outdated = [index for index, each in enumerate(settings) if each != settings[-1]]
        if outdated:
            # The point of the change has requests from before it.
            since_s = steps[outdated[-1] + 1][0].at_s
            steps = steps[outdated[-1] + 2 :]

        counts = sum_counts(point.counts for point, _ in steps)
        histograms = sum((each for _, each in steps), start=build_histograms((), Counts()))
        return RangeFigures(
            since_s=since_s,
            is_cut_short=bool(outdated),
            started_at_s=self._started_at_s,
            counts=counts,
            latencies_s=find_percentiles_s(histograms, counts),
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
        last_s = self._steps[-1][0].at_s if self._steps else 0
        if devices and now_s // STEP_S != last_s // STEP_S:
            requests = [request for request in self.latest if request.at_s > last_s]
            counts = self.sum_counts(last_s)
            point = compute_point(now_s, requests, counts, devices, loaded)
            histograms = build_histograms([each.ended for each in requests], counts)
            self._steps.append((point, histograms))

    def find(self, number: str) -> Request | None:
        """The request with this decimal number, if it is still kept."""
        kept = (*self.missed.list_entries(), *self.requests.list_entries())
        return next((request for request in kept if str(request.number) == number), None)


def compute_point(
    at_s: float,
    requests: list[Request],
    counts: Counts,
    devices: Collection[ReportingDevice],
    loaded: LoadedRelease,
) -> Point:
    """Summarise some requests, and the last report of each device."""
    reports = [device.report for device in devices]
    ended = [request.ended for request in requests]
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
        counts=counts,
        num_labelled=sum(each.correct is not None for each in ended),
        num_wrong=sum(each.correct is False for each in ended),
        latencies_s=find_percentiles_s(build_histograms(ended, counts), counts),
    )
