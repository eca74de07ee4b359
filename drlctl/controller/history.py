"""A controller's recent past, for its dashboard: the last requests, figures and events.

Each request counts under the *setup* that it arrived in: the SLO, and the policies of its release.
That holds however late it ends or is reported.

Times named `at_s` are those of the monotonic clock, so that setting the host's clock changes no
figure. Times named `unix_s` are seconds since 1970, and serve only as labels.
"""

from __future__ import annotations

import itertools
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection
from statistics import median
from typing import NamedTuple

import msgspec

from drlctl.agents.device.model_policy import ModelPolicy
from drlctl.controller.decision_text import DecisionText, describe_reported
from drlctl.controller.figures import (
    Counts,
    Tally,
    Terms,
    build_tally,
    count_ended,
    find_percentiles_s,
    read_totals,
    subtract_counts,
    sum_counts,
    sum_tallies,
)
from drlctl.controller.roster import ReportingDevice
from drlctl.envs.cost.speeds import TierSpeed
from drlctl.releases.candidate import LoadedRelease
from drlctl.runtime.messages import DecisionOrigin, DeviceReport, Drift, Ended, Tier

RECENT_S = 10.0
STEP_S, SPAN_S = 2, 600
"""The figures have one point every STEP_S, and go back SPAN_S."""
MAX_REQUESTS = 2000
MAX_MISSED = 50
MAX_REPORTS = 10_000
MAX_COUNTED_DEVICES = 10_000
"""Most devices whose last totals are kept: five times as many as may report at once."""
MAX_RELEASES = 8
"""Most releases that are kept for the requests that they have decided."""
MAX_EVENTS = 50
MAX_ACTIONS = 6


class DecisionBasis(NamedTuple):
    """The policy that had a request, with all that is needed to explain its decision."""

    policy: ModelPolicy
    speeds: dict[Tier, TierSpeed]
    drift: tuple[Drift, ...]
    """The drift of all models of the device."""


class Setup(NamedTuple):
    """The SLO and the policies. Figures of different setups do not belong together."""

    slo_s: float
    policies: tuple[tuple[str, str, str], ...]
    """Each model, the name of its policy, and when that was trained, if it was."""

    @property
    def policy_names(self) -> dict[str, str]:
        """Model -> the name of its policy."""
        return {model: name for model, name, _ in self.policies}


class Period(NamedTuple):
    """The time since the setup last changed."""

    setup: Setup
    began_at_s: float
    began_unix_s: float
    is_first: bool
    """Whether it began with the controller, which knows almost nothing of earlier requests."""


class Request(NamedTuple):
    """An ended request."""

    number: int
    at_s: float
    """When it was reported."""
    unix_s: float
    """When it arrived; without an origin, as if it had ended when it was reported."""
    device: str
    setup: Setup | None
    """None if the controller does not have its release."""
    ended: Ended
    cost: float
    origin: DecisionOrigin | None
    """None if it had no observation."""
    basis: DecisionBasis | None
    """None if there was no observation, or if the controller does not have the device's policy."""
    neighbours: frozenset[str] = frozenset()
    """The names of its device's neighbours."""

    @property
    def is_on_neighbour(self) -> bool:
        """Whether its last attempt went to another device."""
        return self.ended.route in self.neighbours

    @property
    def has_seen_neighbour(self) -> bool:
        """Whether its policy was shown a neighbour in place of the edge."""
        return self.origin is not None and self.origin.observation.route in self.neighbours

    def find_policy_name(self, model: str) -> str:
        """The name of its release's policy for a model; empty if that is unknown."""
        if self.basis is not None:
            return self.basis.policy.name
        return "" if self.setup is None else self.setup.policy_names.get(model, "")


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
    """The figures of the requests in a time range that had the present setup."""

    slo_s: float
    policies: dict[str, str]
    """Model -> the name of its policy."""
    since_unix_s: float | None
    """When the setup began; None if that was before the range."""
    is_since_start: bool
    """Whether it began with the controller."""
    counts: Counts
    num_left_out: int
    """The requests of other setups that were counted since then, such as those of a canary."""
    num_labelled: int
    num_wrong: int
    latencies_s: list[float]


class Event(msgspec.Struct, frozen=True):
    """A change of the system's state."""

    unix_s: float
    text: str
    details: str


class FairLog[T]:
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

    def __init__(
        self, loaded: LoadedRelease, slo_s: float, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.clock = clock
        self.period = Period(_find_setup(loaded, slo_s), clock(), time.time(), is_first=True)
        self.releases = {loaded.release.number: loaded}
        """The last releases that devices may have used, by number."""
        self._numbers = itertools.count(1)
        self.requests = FairLog[Request](MAX_REQUESTS)
        self.latest: deque[Request] = deque(maxlen=MAX_REQUESTS)
        """The latest requests of all devices, without gaps, from which figures are computed."""
        self.missed = FairLog[Request](MAX_MISSED)
        """Misses are rare, and are kept longer."""
        self.events = FairLog[Event](MAX_EVENTS)
        self._steps: deque[tuple[Point, dict[Setup | None, Tally]]] = deque(maxlen=SPAN_S // STEP_S)
        """The points of the timeline, each with the figures of each setup."""
        self._new_requests: deque[Request] = deque(maxlen=MAX_REQUESTS)
        self._new_counts = defaultdict[Setup | None, Counts](Counts)
        """With `_new_requests`, all that was reported since the last point."""
        self._counts: deque[tuple[float, Counts]] = deque(maxlen=MAX_REPORTS)
        """The time of each recent report, and what it has added."""
        self._totals: dict[str, tuple[str, dict[Terms, Counts] | None]] = {}
        """Device id -> the process and the totals of its last report, the oldest first.

        They outlast a silent device, so that the requests of an outage count when it is back.
        """

    @property
    def points(self) -> list[Point]:
        """The timeline."""
        return [point for point, _ in self._steps.copy()]

    def keep(self, loaded: LoadedRelease) -> None:
        """Remember a release that devices may use from now on."""
        number = loaded.release.number
        others = [each for each in self.releases.items() if each[0] != number]
        self.releases = dict([*others, (number, loaded)][-MAX_RELEASES:])

    def follow(self, loaded: LoadedRelease, slo_s: float) -> None:
        """This release and this SLO are in use. If that is another setup, the figures restart."""
        self.keep(loaded)
        setup = _find_setup(loaded, slo_s)
        if setup != self.period.setup:
            self.period = Period(setup, self.clock(), time.time(), is_first=False)

    def add(
        self,
        device: str,
        ended: Ended,
        cost: float,
        origin: DecisionOrigin | None = None,
        basis: DecisionBasis | None = None,
        *,
        neighbours: frozenset[str] = frozenset(),
    ) -> None:
        """A request has ended."""
        request = Request(
            number=next(self._numbers),
            at_s=self.clock(),
            unix_s=time.time() - (ended.latency_s if origin is None else origin.age_s),
            device=device,
            setup=self._get_setup(Terms(ended.release, ended.slo_s)),
            ended=ended,
            cost=cost,
            origin=origin,
            basis=basis,
            neighbours=neighbours,
        )
        self.requests.add(device, request)
        self.latest.append(request)
        self._new_requests.append(request)
        if ended.status != "ok":
            self.missed.add(device, request)

    def count(self, device_id: str, report: DeviceReport) -> None:
        """Add the requests that a device has counted since its last report."""
        totals = read_totals(report)
        instance, earlier = self._totals.pop(device_id, ("", None))
        self._totals[device_id] = report.condition.instance, totals
        if len(self._totals) > MAX_COUNTED_DEVICES:
            del self._totals[next(iter(self._totals))]

        if totals is not None and earlier is not None and instance == report.condition.instance:
            for terms, counts in totals.items():
                self._add_counts(terms, subtract_counts(counts, earlier.get(terms, Counts())))
        else:  # the first report of a process, or a version without totals
            for ended in report.ended:
                self._add_counts(Terms(ended.release, ended.slo_s), count_ended([ended]))

    def _add_counts(self, terms: Terms, added: Counts) -> None:
        if added != Counts():
            setup = self._get_setup(terms)
            self._counts.append((self.clock(), added))
            self._new_counts[setup] = sum_counts([self._new_counts[setup], added])

    def _get_setup(self, terms: Terms) -> Setup | None:
        """The setup of some requests; the present one if an older device does not tell it."""
        present = self.period.setup
        if not terms.release:
            return present
        loaded = self.releases.get(terms.release)
        if loaded is None:
            return None

        setup = _find_setup(loaded, terms.slo_s)
        return present if setup == present else setup  # the requests share one object

    def sum_recent_counts(self) -> Counts:
        """What all devices have reported in the last RECENT_S."""
        since_s = self.clock() - RECENT_S
        return sum_counts(counts for at_s, counts in self._counts.copy() if at_s > since_s)

    def summarise(self, range_s: float) -> RangeFigures:
        """The figures of the present setup over the last `range_s`, or since it began."""
        period = self.period
        range_began_at_s = self.clock() - range_s
        since_s = max(range_began_at_s, period.began_at_s)
        steps = [tallies for point, tallies in self._steps.copy() if point.at_s > since_s]

        own = sum_tallies([tallies[period.setup] for tallies in steps if period.setup in tallies])
        others = sum_counts(
            tally.counts
            for tallies in steps
            for setup, tally in tallies.items()
            if setup != period.setup
        )
        return RangeFigures(
            slo_s=period.setup.slo_s,
            policies=period.setup.policy_names,
            since_unix_s=period.began_unix_s if period.began_at_s > range_began_at_s else None,
            is_since_start=period.is_first,
            counts=own.counts,
            num_left_out=others.num_on_time + others.num_missed,
            num_labelled=own.num_labelled,
            num_wrong=own.num_wrong,
            latencies_s=find_percentiles_s(own),
        )

    def note(self, text: str, device: str = "", details: str = "") -> None:
        """An event has happened. `device`: the one that has caused it, if any."""
        self.events.add(device, Event(time.time(), text, details))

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
        is_due = not self._steps or now_s // STEP_S != self._steps[-1][0].at_s // STEP_S
        if not devices or not is_due:
            return

        requests = list(self._new_requests)
        tallies = {
            setup: build_tally(
                [each.ended for each in requests if each.setup == setup], self._new_counts[setup]
            )
            for setup in {*self._new_counts, *(each.setup for each in requests)}
        }
        counts = sum_counts(self._new_counts.values())
        self._steps.append((self.compute_point(requests, counts, devices, loaded), tallies))
        self._new_requests.clear()
        self._new_counts.clear()

    def compute_point(
        self,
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
        decisions = Counter((each.ended.decision, each.is_on_neighbour) for each in requests)
        setup = self.period.setup
        tally = build_tally(ended, counts)
        return Point(
            at_s=self.clock(),
            rate_per_s=sum(report.rate_per_s for report in reports),
            uplink_bytes_per_s=median(uplinks or [0]),
            slo_s=setup.slo_s,
            policies=setup.policy_names,
            actions=[
                (describe_reported(decision, loaded.policies, is_on_neighbour=is_lent), number)
                for (decision, is_lent), number in decisions.most_common(MAX_ACTIONS)
            ],
            num_requests=len(ended),
            counts=counts,
            num_labelled=tally.num_labelled,
            num_wrong=tally.num_wrong,
            latencies_s=find_percentiles_s(tally),
        )

    def find(self, number: str) -> Request | None:
        """The request with this decimal number, if it is still kept."""
        kept = (*self.missed.list_entries(), *self.requests.list_entries())
        return next((request for request in kept if str(request.number) == number), None)


def _find_setup(loaded: LoadedRelease, slo_s: float) -> Setup:
    policies = [(model, each.name, each.trained_at) for model, each in loaded.policies.items()]
    return Setup(slo_s, tuple(policies))
