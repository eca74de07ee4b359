"""Counts each request of a device once: as on time, or as a miss as soon as its deadline passes.

The ledger has the count for the present SLO. The node's counters have the totals since its start:

    slo_on_time, slo_missed    the requests that met or missed their deadline
    unanswered                 the misses without an Outcome: still waiting, or given up by clients

For the dashboard, a request also counts under its release and the SLO at its arrival, whenever it
ends. Those totals include the estimates for the baselines without drlctl (baselines.py).
"""

from __future__ import annotations

import math
from copy import copy
from typing import NamedTuple

from drlctl.runtime.core import accounts
from drlctl.runtime.core.clients import KnownClient
from drlctl.runtime.core.device.baselines import BaselineEstimator, BaselinesOnTime
from drlctl.runtime.core.device.ledger import Ledger
from drlctl.runtime.core.device.request import DeviceRequest
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.streams import VideoLoad, VideoStreams
from drlctl.runtime.messages import ANSWERED, Outcome, Status
from drlctl.runtime.messages.feedback import MAX_AMOUNT, MAX_TOTALS, ReleaseTotals
from drlctl.runtime.messages.offers import CodecOffer

# This value is a judgement, and does not come from a measurement.
SHORTEST_SHARE = 0.9
"""A caller's deadline or timeout down to this share of the SLO stands for the SLO.

Frontends subtract their own time, and a client's timer starts before the device's, so a share of 1
would hide real misses. A deadline that is shorter by more than a tenth is the caller's own choice.
"""
OUT_OF_TIME = ("late", "deadline", "overload")
"""The statuses that too short a deadline can cause."""
NEITHER_ON_TIME = BaselinesOnTime(device_only=False, server_only=False)
"""A request that drlctl refuses on arrival counts as a miss for the baselines too."""


class InputSize(NamedTuple):
    """The properties of a request on which its times and bytes depend."""

    num_bytes: int
    is_file: bool
    scale: float
    wants_objects: bool
    video: VideoLoad | None = None
    """That of its stream, if it is a frame that can go as its source's packets."""
    is_paced: bool = False
    """Whether it is a frame from drlctl's reader, which sends only as many as find room."""
    wants_map: bool = False
    offers: tuple[CodecOffer, ...] = ()
    """Those of its observation."""


class SloCounter:
    """Counts the requests of applications, but neither bad inputs nor experiments on a site."""

    def __init__(self, node: NodeMachine, ledger: Ledger, streams: VideoStreams) -> None:
        self.fastest_s: dict[str, float] = {}
        """Model version -> the lowest latency of a response that was on time."""
        self.last_inputs: dict[str, InputSize] = {}
        """Model -> the size of the last request that has ended, unless its input was bad."""
        self._node = node
        self._ledger = ledger
        self._streams = streams
        self._baselines = BaselineEstimator(node)
        self._totals: dict[tuple[int, float], ReleaseTotals] = {}
        """By release and SLO. Those that have last counted a request come last."""
        self._uncounted: dict[DeviceRequest, BaselinesOnTime] = {}
        """Unfinished request -> how the baselines would have done."""
        self._last_baselines = NEITHER_ON_TIME
        self._overdue: set[DeviceRequest] = set()
        """The unfinished requests that have been counted as misses."""

    @property
    def totals(self) -> tuple[ReleaseTotals, ...]:
        """A copy of the totals of the releases that last had requests."""
        return tuple(map(copy, self._totals.values()))

    def watch(self, request: DeviceRequest) -> None:
        """Follow a request that the device has accepted."""
        if self._is_experiment(request.caller):
            return

        # Only a site has a dashboard, so simulators need not spend time on the baselines.
        baselines = self._baselines.judge(request) if self._node.is_on_site else NEITHER_ON_TIME
        self._uncounted[request] = self._last_baselines = baselines

    def count_overdue(self, at_s: float) -> None:
        """Count the unfinished requests whose deadline has passed."""
        unfinished = (each for each in self._uncounted if each.flow is not None)
        overdue = [each for each in unfinished if each.measure_age_s(at_s) > each.deadline_s]
        for request in overdue:
            self._count_unanswered(request)
            self._overdue.add(request)

    def count_end(self, request: DeviceRequest, outcome: Outcome) -> None:
        """Count a request whose client has its outcome, unless it was counted as overdue."""
        if outcome.status != "bad_input":
            self._note_input(request)

        if request in self._uncounted:
            self._count_accepted(request, outcome.status)
        elif request in self._overdue:
            self._overdue.remove(request)
            self._node.counters["unanswered"] -= 1

        if outcome.status in ANSWERED and not self._is_experiment(request.caller):
            totals = self._find_totals(request.release, request.slo_s)
            totals.num_responses += 1
            totals.num_exact += 0 if outcome.losses else 1

        version = request.hosted.version
        if outcome.status == "ok" and outcome.latency_s < self.fastest_s.get(version, math.inf):
            self.fastest_s[version] = outcome.latency_s

    def count_cancellation(self, request: DeviceRequest, at_s: float) -> None:
        """Count a miss if the client has waited until the deadline. Otherwise nothing is known."""
        self._note_input(request)

        has_waited = request.measure_age_s(at_s) >= SHORTEST_SHARE * request.deadline_s
        if has_waited and request in self._uncounted:
            self._count_unanswered(request)

        self._uncounted.pop(request, None)
        self._overdue.discard(request)

    def count_refusal(self, caller: KnownClient, outcome: Outcome) -> None:
        """Count a request that the device has refused on arrival."""
        if not self._is_experiment(caller):
            self._count_refused(outcome.status, outcome.deadline_s)

    def count_shed(self, outcome: Outcome) -> None:
        """Count a request that was shed unread.

        A baseline needs no event loop, so it is taken to do as it did for the last request.
        """
        node = self._node
        baselines = self._last_baselines if outcome.status == "overload" else NEITHER_ON_TIME
        slo_s = node.limits.deadline_s
        self._count(outcome.status, outcome.deadline_s, node.release_number, slo_s, baselines)

    def count_frontend_refusal(self, status: Status) -> None:
        """Count a request that a frontend has refused, and so never reaches the device."""
        self._node.counters[f"failed_{status}"] += 1
        self._count_refused(status, self._node.limits.deadline_s)

    def count_frontend_cancellation(self, waited_s: float) -> None:
        """Count a miss if a client hangs up after the SLO, while a frontend reads its input."""
        if waited_s >= SHORTEST_SHARE * self._node.limits.deadline_s > 0:
            self.count_frontend_refusal("deadline")

    def _note_input(self, request: DeviceRequest) -> None:
        if self._is_experiment(request.caller):
            return

        submit = request.submit
        has_packets = submit.video is not None
        self.last_inputs[submit.model] = InputSize(
            request.input_bytes,
            request.is_file,
            request.scale,
            bool(request.wants_objects),
            video=self._streams.measure_load(request.caller.number, submit.stream)
            if has_packets
            else None,
            is_paced=has_packets or submit.num_carried is not None,
            wants_map=request.wants_map,
            offers=() if request.observation is None else request.observation.offers,
        )

    def _is_experiment(self, caller: KnownClient) -> bool:
        return caller.has_episode and self._node.is_on_site

    def _count_unanswered(self, request: DeviceRequest) -> None:
        self._node.counters["unanswered"] += 1
        self._count_accepted(request, "late")

    def _count_accepted(self, request: DeviceRequest, status: Status) -> None:
        baselines = self._uncounted.pop(request)
        self._count(status, request.deadline_s, request.release, request.slo_s, baselines)

    def _count_refused(self, status: Status, deadline_s: float) -> None:
        """No policy has seen the request, so it counts under the release in use."""
        node = self._node
        self._count(
            status, deadline_s, node.release_number, node.limits.deadline_s, NEITHER_ON_TIME
        )

    def _find_totals(self, release: int, slo_s: float) -> ReleaseTotals:
        """The totals of a release and an SLO. New ones replace those that were unused longest."""
        totals = self._totals.pop((release, slo_s), None)
        if totals is None:
            totals = ReleaseTotals(release, min(slo_s, MAX_AMOUNT))
            if len(self._totals) == MAX_TOTALS:
                del self._totals[next(iter(self._totals))]

        self._totals[release, slo_s] = totals
        return totals

    def _count(
        self,
        status: Status,
        deadline_s: float,
        release: int,
        slo_s: float,
        baselines: BaselinesOnTime,
    ) -> None:
        """Count a request in the node's totals, and in the ledger if it tests the present SLO.

        Args:
            status: How the request has ended.
            deadline_s: Its own deadline.
            release: The number of its release.
            slo_s: The SLO at its arrival.
            baselines: Whether it would have been on time without drlctl.
        """
        if status == "bad_input":
            return
        is_missed = status != "ok"
        self._node.counters["slo_missed" if is_missed else "slo_on_time"] += 1

        totals = self._find_totals(release, slo_s)
        totals.num_on_time += 0 if is_missed else 1
        totals.num_missed += 1 if is_missed else 0
        totals.num_device_only += 1 if baselines.device_only else 0
        totals.num_server_only += 1 if baselines.server_only else 0

        is_present_slo = slo_s == self._node.limits.deadline_s
        had_too_little_time = status in OUT_OF_TIME and deadline_s < SHORTEST_SHARE * slo_s
        if is_present_slo and not had_too_little_time:
            accounts.count_request(self._ledger.balance, is_missed=is_missed)
