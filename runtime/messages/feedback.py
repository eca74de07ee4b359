"""Feedback on decisions: reports of ended requests, and the drift of measured times.

The drift is relative to the times that the policy has predicted.

A device decides and serves its requests itself. Afterwards it sends a `DeviceReport` to the site's
controller, which watches the devices and gives them their models and policies. A report has an
`Ended` for each request, and a `DecisionOrigin` with what the policy saw. Triples are in the order
device, edge, cloud. Pairs are for the two links: the uplink to the edge, and the wan from there to
the cloud.
"""

from __future__ import annotations

from typing import Annotated, Literal, get_args

import msgspec

from drlctl.runtime.messages.common import (
    MAX_NAME_CHARS,
    Count,
    DecidedBy,
    Name,
    Reason,
    Software,
    Status,
    Tagged,
)
from drlctl.runtime.messages.goals import GoalViews
from drlctl.runtime.messages.health import Condition
from drlctl.runtime.messages.releases import Digest, PolicyView, ReleaseView
from drlctl.runtime.messages.requests import Decision
from drlctl.runtime.messages.route_map import RouteReports
from drlctl.runtime.messages.telemetry import LinkView, NodeTelemetry, Observation
from drlctl.runtime.messages.verdict import SloVerdicts

MAX_ENDED = 32
"""Most requests in a report. The controller answers nobody while it reads one."""
MAX_DRIFTS = 32
MAX_TOTALS = 4
"""Most ReleaseTotals in a report. A canary needs two, and the others are for requests in flight."""
MAX_ATTEMPTS = 8
"""Most attempts in a Course. Three in time and three as late work is the usual limit."""
MAX_CAUSE_CHARS = 120
NOTABLE_SHARE = 0.05
"""A wait is worth telling if it takes this share of a request's deadline."""
IDLE_PERIOD_S = 60.0
"""Time between two heartbeats, and two reports, of an idle device.

Mobile networks forget silent connections after some minutes.
"""
MAX_AMOUNT = 1e6
Amount = Annotated[float, msgspec.Meta(ge=0.0, le=MAX_AMOUNT)]
"""Seconds or joules. The limit keeps sums finite."""

Part = Literal["device", "uplink", "edge", "wan", "cloud", "latency", "load"]
"""A part of a request's path, for which a time is measured.

These are the tiers and links in the order of the path, the whole path (`latency`), and the time
between two requests (`load`).
"""
PARTS: tuple[Part, ...] = get_args(Part)
PATH = PARTS[:5]


Cause = Annotated[str, msgspec.Meta(max_length=MAX_CAUSE_CHARS)]
"""The message of a failure; empty if there is none, or if it may reveal the input."""


class DecisionReport(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """A decision in a Course."""

    at_s: Amount
    decision: Decision
    decided_by: DecidedBy
    reason: Reason
    is_late: bool = False
    """Whether the request could no longer meet its SLO by then."""


class AttemptReport(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """An attempt in a Course."""

    began_s: Amount
    ended_s: Amount
    decision: Decision
    route: Annotated[str, msgspec.Meta(max_length=MAX_NAME_CHARS)] = ""
    is_failover: bool = False
    """Whether the device has added it to the decided one, or put it in that one's place."""
    status: Status | None = None
    """`ok` if it had a response, at whatever time; None if it was cancelled."""
    cause: Cause = ""
    is_delivered: bool = False
    """Whether the client got its response."""
    is_late: bool = False
    """Whether it follows the decision for late work."""


class Course(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """All that has happened to a request. Times are since its client sent it."""

    client_s: Amount = 0.0
    """When the device took it."""
    cause: Cause = ""
    decisions: Annotated[tuple[DecisionReport, ...], msgspec.Meta(max_length=2)] = ()
    """Late work is decided once more."""
    attempts: Annotated[tuple[AttemptReport, ...], msgspec.Meta(max_length=MAX_ATTEMPTS)] = ()
    """Those that have started or were refused."""


class Ended(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """A short form of an Outcome.

    It omits the response, because it may share a slow link with the requests.
    """

    request_id: int
    """The id that the request has in its Observation."""
    status: Status
    decision: Decision | None
    decided_by: DecidedBy
    exit: Count | None
    latency_s: Amount
    deadline_s: Amount
    queue_s: tuple[Amount, Amount, Amount]
    """Waiting for the processor, per tier."""
    busy_s: tuple[Amount, Amount, Amount]
    """Computing, encoding and decoding, per tier."""
    transfer_s: tuple[Amount, Amount]
    energy_joules: Amount
    link_bytes: tuple[Count, Count]
    is_comparable: bool
    """Whether it ran as predictions assume: decided once, and without cache or batch."""
    correct: bool | None = None
    """Whether the prediction is correct; None without a label."""
    route: Annotated[str, msgspec.Meta(max_length=MAX_NAME_CHARS)] = ""
    is_first_step: bool = False
    """Whether `decision` is the first step of a cascade, and has passed the test of its risk."""
    release: Count = 0
    """The number of the release that had the request; 0 outside a site, and up to version 0.4."""
    slo_s: Amount = 0.0
    """The device's SLO at its arrival. Its client may have given it another deadline."""
    course: Course | None = None
    """None if the other fields tell it all, and up to version 0.4."""

    @property
    def parts_s(self) -> tuple[float, float, float, float, float]:
        """Time on device, uplink, edge, wan and cloud, waiting included."""
        device_s, edge_s, cloud_s = (
            queue_s + busy_s for queue_s, busy_s in zip(self.queue_s, self.busy_s, strict=True)
        )
        return device_s, self.transfer_s[0], edge_s, self.transfer_s[1], cloud_s


class DecisionOrigin(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """How a request got its decision."""

    observation: Observation
    """The observation for the decision; the last one if the request was decided again."""
    reason: Reason
    digest: Digest = ""
    """Digest of the policy that was responsible for the request; empty for none."""
    turn: Count | None = None
    """In a canary, a new release and the present one take turns.

    This is the number of the request's turn; None outside a canary.
    """
    age_s: Amount = 0.0
    """Time from the observation to the report."""
    is_unfit: bool = False
    """Whether the release in use served the request in the candidate's turn.

    That happens if the input does not fit the candidate.
    """


class Drift(msgspec.Struct, frozen=True, kw_only=True):
    """The time that a part currently takes, and the time that the policy expects of it.

    See agents/device/drift.py.
    """

    part: Part
    expected_s: Annotated[float, msgspec.Meta(ge=1e-9, le=MAX_AMOUNT)]
    measured_s: Annotated[float, msgspec.Meta(ge=1e-9, le=MAX_AMOUNT)]
    is_beyond_limit: bool = False
    model: Annotated[str, msgspec.Meta(max_length=MAX_NAME_CHARS)] = ""

    @property
    def ratio(self) -> float:
        """Measured time over expected time."""
        return self.measured_s / self.expected_s

    @property
    def severity(self) -> tuple[bool, float]:
        """A sort key: whether it is beyond the limit, and the factor between the two times."""
        return self.is_beyond_limit, max(self.ratio, 1 / self.ratio)

    def describe(self) -> str:
        """The drift in words."""
        if self.part == "load":
            return (
                f"a request comes every {self.measured_s * 1e3:.1f} ms instead of"
                f" {self.expected_s * 1e3:.1f} ms for {self.model}"
            )
        subject = "a request" if self.part == "latency" else f"the {self.part}"
        return (
            f"{subject} takes {self.measured_s * 1e3:.1f} ms instead of {self.expected_s * 1e3:.1f}"
            f" ms for {self.model}"
        )


class ComparisonTotals(msgspec.Struct, frozen=True, array_like=True):
    """What a device of version 0.4 reports in place of ReleaseTotals, for all releases together."""

    num_device_only: Count = 0
    num_server_only: Count = 0
    num_responses: Count = 0
    num_exact: Count = 0


class ReleaseTotals(msgspec.Struct, array_like=True):
    """What a device has counted of the requests that arrived for one release, under one SLO.

    Limits apply before their release does, so a release can have several SLOs.
    """

    release: Count
    slo_s: Amount
    num_on_time: Count = 0
    num_missed: Count = 0
    num_device_only: Count = 0
    """The requests of both kinds that are estimated to be on time on the device alone."""
    num_server_only: Count = 0
    """Those that are estimated to be on time on its server alone."""
    num_responses: Count = 0
    num_exact: Count = 0
    """The responses of the full model, without a lossy technique."""


class DeviceReport(Tagged, kw_only=True):
    """A device's report to its controller, which replies with a Rollout.

    It has the requests that have ended since the last report, and the present state.
    """

    name: Name
    emulated: bool
    nodes: Annotated[tuple[NodeTelemetry, ...], msgspec.Meta(max_length=3)]
    """The device, then the upstream tiers that it reaches."""
    links: Annotated[tuple[LinkView, ...], msgspec.Meta(max_length=2)]
    ended: Annotated[tuple[Ended, ...], msgspec.Meta(max_length=MAX_ENDED)]
    origins: Annotated[tuple[DecisionOrigin, ...], msgspec.Meta(max_length=MAX_ENDED)] = ()
    """The origins of the decisions, for the ended requests that had an observation."""
    policy: PolicyView = PolicyView()
    is_idle: bool = False
    """Whether the next report may take IDLE_PERIOD_S."""
    software: Software = ""
    release: ReleaseView = ReleaseView()
    routes: RouteReports = ()
    drift: Annotated[tuple[Drift, ...], msgspec.Meta(max_length=MAX_DRIFTS)] = ()
    """From the policies in use, the worst first."""
    goals: GoalViews = ()
    num_omitted: Count = 0
    """Number of requests that were left out since the last report with any, to save traffic."""
    condition: Condition = Condition()
    rate_per_s: Amount = 0.0
    """The recent arrival rate, including requests that reports leave out."""
    num_in_flight: Count = 0
    slo_totals: tuple[Count, Count] | None = None
    """The requests on time and the misses since the device's start, also those in no report."""
    verdicts: SloVerdicts = ()
    comparison_totals: ComparisonTotals | msgspec.UnsetType = msgspec.UNSET
    """Only version 0.4 sets it."""
    release_totals: (
        Annotated[tuple[ReleaseTotals, ...], msgspec.Meta(max_length=MAX_TOTALS)]
        | msgspec.UnsetType
    ) = msgspec.UNSET
    """For the releases that last had requests. Unset outside a site, and up to version 0.4."""
    neighbours: RouteReports | msgspec.UnsetType = msgspec.UNSET
    """Unset unless the device shares with others."""
    compressed: bytes | msgspec.UnsetType = msgspec.UNSET
    """If set, it has `ended` and `origins` (runtime/transport/compressed_reports.py)."""

    @property
    def neighbour_names(self) -> frozenset[str]:
        """The routes that lead to other devices."""
        return frozenset(neighbour.edge for neighbour in self.neighbours or ())

    @property
    def origins_by_id(self) -> dict[int, DecisionOrigin]:
        """Request id -> the origin of its decision."""
        return {origin.observation.request_id: origin for origin in self.origins}
