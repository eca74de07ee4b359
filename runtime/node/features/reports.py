"""The reports of a node to its controller. A device's policies read them too, to notice drift.

A request that ends is only appended to a list. DeviceReports turns a batch of them into a report,
with these parts:

    summarise_outcome    shortens a request's Outcome to an `Ended`
    take_records         takes the requests of one report, each with its origin: the observation and
                         the reason behind its decision
    Outbox               holds the reports while the controller does not answer, and sends them
                         later

The fallback, a rule on the device, compares the reported times with its predictions.
"""

from __future__ import annotations

import math
import operator
from collections import deque
from collections.abc import Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from drlctl.runtime.artifacts.losses import CASCADE
from drlctl.runtime.core import accounts
from drlctl.runtime.core.clients import KnownClient
from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.device.request import DeviceRequest
from drlctl.runtime.core.device.verdict import judge_device
from drlctl.runtime.core.events import (
    ConnectionChanged,
    Instruction,
    Received,
    ReleaseLoaded,
    Send,
    Tick,
)
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.peers.connection import Connection
from drlctl.runtime.core.peers.heartbeat import find_next_multiple, hurry
from drlctl.runtime.core.peers.link_estimate import JITTER_S
from drlctl.runtime.core.peers.neighbours import report_neighbours
from drlctl.runtime.core.plugins import Extension, Notice, RequestHook, RestChanged
from drlctl.runtime.core.queue.late_queue import SLACK_SHARE
from drlctl.runtime.host.software import SOFTWARE_VERSION
from drlctl.runtime.messages import (
    IDLE_PERIOD_S,
    MAX_NAME_CHARS,
    DecisionOrigin,
    DeviceReport,
    Drift,
    Ended,
    NodeReport,
    Observation,
    Outcome,
    PolicyView,
    Rollout,
    StatusReport,
    make_local_id,
)
from drlctl.runtime.messages.feedback import MAX_AMOUNT, MAX_DRIFTS, MAX_ENDED, Course
from drlctl.runtime.messages.goals import GoalViews
from drlctl.runtime.messages.route_map import RouteReport
from drlctl.runtime.messages.verdict import SloVerdicts
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.features.audits import Auditor
from drlctl.runtime.node.features.canary import Policies
from drlctl.runtime.node.features.course import trace_course
from drlctl.runtime.node.features.releases import Releases
from drlctl.runtime.transport.codecs import is_for_video
from drlctl.runtime.transport.compressed_reports import compress_requests

REPORT_PERIOD_S, ROLLOUT_PERIOD_S = 2.0, 0.25
"""Time between two reports: usually, and during a rollout if requests have ended.

Each report costs a device as much as a decision.
"""
VERDICT_PERIOD_S = 1.0
"""The reports that go early, because they are full, repeat the SLO verdicts for this long."""
PINGS_PER_REPORT = 3
"""Pings per report on a device whose connection rests."""
MAX_ORIGINS_BYTES = 32 * 1024
"""For origins and courses: half of a message's largest header. A usual origin has 800 bytes."""
MAX_HELD, MAX_AT_ONCE = 256, 4
"""How many reports a device holds while its controller is away, and then sends at once."""
FREE_DEBT = 0.05
"""While the traffic's debt is below this limit, reports include all requests.

The debt, 0..1, grows while traffic exceeds its goal.
"""
SCARCE_S = 30.0
"""How long the uplink counts as scarce after it was congested, or a request had to wait for it."""
SCARCE_SHARE = 0.01
"""The share of a scarce uplink that reports of all requests may take.

Beyond it, they have a sample.
"""
FLEET_PERIOD_S = 6.0
"""The time between two reports on a scarce uplink that other devices may share.

With the usual period,
24 devices took 14 % of 3 Mbit/s. The controller forgets a device after 10 s.
"""
SLOW_BYTES_PER_S = 2.5e6
"""From this rate on, such a fleet needs only 2 % of its link for the usual period."""
RECORD_BYTES = 1100
"""The usual size of one request in a report, before compression."""
REPLY_TIMEOUT_S = 0.9
"""The controller is away if it has not answered a report for this time."""
ASK_SPEEDS_S = 20.0
"""How long after a release a resting device pings at each tick for the speeds of its servers.

Servers measure a model within seconds. The limit saves traffic if one never does.
"""


class Record(msgspec.Struct):
    """An ended request that waits for the next report."""

    request_id: int
    outcome: Outcome
    release: int
    slo_s: float
    course: Course | None = None
    origin: DecisionOrigin | None = None
    """None if the request had no observation."""
    arrived_at_s: float = 0.0
    is_decided_once: bool = False


def take_records(
    records: list[Record], at_s: float
) -> tuple[tuple[Ended, ...], tuple[DecisionOrigin, ...]]:
    """Remove as many records as fit into a report, and return their requests and origins."""
    taken = records[:MAX_ENDED]
    while len(taken) > 1 and _count_origins_bytes(taken) > MAX_ORIGINS_BYTES:
        del taken[len(taken) * 3 // 4 :]

    ended: list[Ended] = []
    origins: list[DecisionOrigin] = []
    for one in taken:
        short = summarise_outcome(one.request_id, one.outcome, is_decided_once=one.is_decided_once)
        slo_s = min(one.slo_s, MAX_AMOUNT)
        ended.append(replace(short, release=one.release, slo_s=slo_s, course=one.course))
        if one.origin is not None:
            origins.append(replace(one.origin, age_s=min(at_s - one.arrived_at_s, MAX_AMOUNT)))

    del records[: len(ended)]
    return tuple(ended), tuple(origins)


def _count_origins_bytes(records: list[Record]) -> int:
    return len(msgspec.msgpack.encode([(one.origin, one.course) for one in records]))


class Outbox:
    """Keeps the reports of ended requests while the controller is away.

    The controller's counts and records thus include the outage.
    """

    def __init__(self) -> None:
        self.held: deque[tuple[float, DeviceReport]] = deque(maxlen=MAX_HELD)
        self._asked_at_s = math.inf
        """When the first unanswered report was sent.

        It is inf if all are answered. It is -inf if the connection has ended, so that the
        controller is away.
        """
        self._may_compress = False

    def on_response(self, rollout: Rollout) -> None:
        """The controller has answered."""
        self._asked_at_s = math.inf
        self._may_compress = rollout.reads_compressed

    def on_closed(self) -> None:
        """The connection has ended."""
        self._asked_at_s = -math.inf

    def pass_on(self, report: DeviceReport, at_s: float) -> list[DeviceReport]:
        """The reports to send now.

        Each has the device's state from the new `report`, and no request is sent twice.

        While the controller is away, the result is one report without requests. Its response shows
        that the controller is back.
        """
        self._asked_at_s = min(self._asked_at_s, at_s)
        if report.ended:
            self.held.append((at_s, report))

        reports: list[DeviceReport] = []
        while (
            self.held and len(reports) < MAX_AT_ONCE and at_s - self._asked_at_s < REPLY_TIMEOUT_S
        ):
            made_at_s, held = self.held.popleft()
            origins = tuple(
                [
                    replace(one, age_s=min(one.age_s + (at_s - made_at_s), MAX_AMOUNT))
                    for one in held.origins
                ]
            )
            whole = replace(report, ended=held.ended, origins=origins, num_omitted=held.num_omitted)
            reports.append(compress_requests(whole) if self._may_compress else whole)
        return reports or [replace(report, ended=(), origins=())]


def summarise_outcome(request_id: int, outcome: Outcome, *, is_decided_once: bool = True) -> Ended:
    """The short form of an outcome."""
    parts = outcome.breakdown
    # Video codecs have threads of their own, so they occupy no worker.
    is_video = outcome.decision is not None and is_for_video(outcome.decision.codec)
    busy_s = (
        parts.compute_s
        if is_video
        else map(operator.add, parts.compute_s, parts.codec_s, strict=True)
    )
    values = (
        outcome.latency_s,
        outcome.deadline_s,
        outcome.energy_joules,
        *parts.queue_s,
        *busy_s,
        *parts.transfer_s,
    )

    # Some values come from clients and other nodes, so they may be outside the range that a
    # controller accepts.
    amounts: Any = tuple(
        [0.0 if not value > 0 else value if value < MAX_AMOUNT else MAX_AMOUNT for value in values]
    )
    latency_s, deadline_s, energy_joules = amounts[:3]
    is_special = outcome.reused != "no" or max(outcome.batch) > 1 or outcome.is_on_neighbour
    return Ended(
        request_id=request_id,
        status=outcome.status,
        decision=outcome.decision,
        decided_by=outcome.decided_by,
        exit=outcome.exit,
        latency_s=latency_s,
        deadline_s=deadline_s,
        queue_s=amounts[3:6],
        busy_s=amounts[6:9],
        transfer_s=amounts[9:],
        energy_joules=energy_joules,
        link_bytes=(outcome.link_bytes[0], max(0, outcome.link_bytes[1])),
        is_comparable=is_decided_once and not is_special,
        correct=outcome.correct,
        route=outcome.route[:MAX_NAME_CHARS],
        is_first_step=outcome.losses.endswith(CASCADE),
    )


class ServerReports(Extension):
    """Reports a server's release and health to the controller at this address.

    It reports once a second, and whenever its releases change.
    """

    handles = (Rollout, ReleaseLoaded, ConnectionChanged, Tick)

    def __init__(self, node: NodeMachine, releases: Releases, controller: str) -> None:
        self._node = node
        self._releases = releases
        self._controller = controller.encode()
        self._is_open = False
        self._reported = releases.view

    def handle(self, event: Notice) -> Sequence[Instruction]:
        """Send a report if the event calls for one."""
        assert isinstance(event, Received | ReleaseLoaded | ConnectionChanged | Tick)
        view = self._releases.view
        if isinstance(event, ConnectionChanged):
            if event.source != "controller" or event.change == "moving":
                return ()
            self._is_open = event.change == "opened"
        if not self._is_open or (isinstance(event, Received) and view == self._reported):
            return ()

        self._reported = view
        spec = self._node.spec
        load = self._node.make_own_telemetry(event.at_s)
        report = NodeReport(
            name=spec.name,
            tier=spec.tier,
            release=view,
            condition=self._node.condition,
            utilisation=min(1.0, load.mean_jobs / (load.cores * load.max_batch)),
        )
        return [Send(target="controller", peer=self._controller, message=report)]


class DeviceReports(Extension, RequestHook[DeviceRequest]):
    """Reports a device's state and ended requests, but not those of episodes."""

    handles = (Rollout, ConnectionChanged, RestChanged, Tick)

    def __init__(
        self,
        device: DeviceMachine,
        releases: Releases,
        policies: Policies,
        auditor: Auditor,
        config: NodeConfig,
    ) -> None:
        self.outbox = Outbox()
        self._node = device.node
        self._device = device
        self._edges = device.edges
        self._releases = releases
        self._policies = policies
        self._auditor = auditor
        self._controller = config.controller.encode()
        self._is_free = config.has_free_reports
        self._has_reader = bool(config.controller or policies.present)
        self.next_tick_at_s = 0.0 if self._has_reader else math.inf
        self._records: list[Record] = []
        self._candidate = releases.rollout.candidate
        self._release = releases.view.present
        self._asks_until_s = -math.inf
        self._rest_s = self._reported_at_s = 0.0
        self._reported: object = None
        """The state in the last report. A resting device reports a change at once."""
        self._rate_per_s = self._counted_at_s = 0.0
        """The arrival rate, and when it was measured."""
        self._verdicts: SloVerdicts = ()
        self._judged_at_s = self._sampled_at_s = -math.inf
        self._num_omitted = 0
        """Ended requests that were left out to save traffic.

        The next report with requests tells their number.
        """
        self._details_at_s = self._state_at_s = self._omitted_at_s = -math.inf
        """When the budget next allows a report with requests, and a report without them.

        The third time is when requests were last left out.
        """

    def on_outcome(
        self, caller: KnownClient, outcome: Outcome, request: DeviceRequest | None
    ) -> None:
        """Keep an ended request for the next report."""
        if not self._has_reader or caller.has_episode:
            return
        if outcome.status == "bad_input" and not _is_in_canary(request):
            # Only a canary counts it, because a broken model also fails on good inputs, or answers
            # them with NaN.
            return

        if request is None:
            request_id = make_local_id(caller.number, outcome.request_id)
            node = self._node
            record = Record(request_id, outcome, node.release_number, node.limits.deadline_s)
        else:
            record = Record(request.request_id, outcome, request.release, request.slo_s)
        if request is not None and request.observation is not None:
            record.origin = self._make_origin(request, request.observation)
            record.arrived_at_s = request.arrived_at_s
            record.is_decided_once = (
                len(request.attempts) <= 1
                and outcome.first_decision is None
                and not request.is_late
            )

        if self._controller:
            record.course = trace_course(request, outcome)

        self._records.append(record)
        if len(self._records) >= MAX_ENDED:
            self.next_tick_at_s = 0.0
        elif self._candidate:
            self.report_at(self._reported_at_s + ROLLOUT_PERIOD_S)

    def _make_origin(self, request: DeviceRequest, observation: Observation) -> DecisionOrigin:
        """Describe how a request was decided: what the policy saw, and in which canary turn."""
        digest = request.policy.digest if request.policy is not None else ""
        origin = DecisionOrigin(
            observation=observation, reason=request.reason, digest=digest, turn=request.turn
        )

        turn = self._releases.rollout.turn
        if turn is None or not turn.is_candidates:
            return origin
        if request.submit.is_second_choice and request.hosted in self._node.models.in_use.values():
            # The input does not fit the candidate, so the release in use has taken the request.
            return replace(origin, turn=turn.number, is_unfit=True)
        return origin

    def handle(self, event: Notice) -> Sequence[Instruction]:
        """Send the reports that are due, or bring the next one forward."""
        match event:
            case Tick():
                return self._tick(event.at_s)
            case Received(source="controller", message=Rollout(candidate=candidate) as rollout):
                self.outbox.on_response(rollout)
                if self.outbox.held or candidate != self._candidate:
                    self.report_at(event.at_s + ROLLOUT_PERIOD_S)
                self._candidate = candidate
            # The controller answers a report with its releases.
            case ConnectionChanged(source="controller", change="opened"):
                self._state_at_s = -math.inf
                self.report_at(event.at_s)
            case ConnectionChanged(source="controller", change="closed"):
                self.outbox.on_closed()
            case RestChanged() if not self._is_free:
                if event.rest_s < self._rest_s:
                    self.report_at(
                        event.at_s
                        + (
                            REPORT_PERIOD_S
                            if self._rest_s == math.inf
                            else PINGS_PER_REPORT * event.rest_s
                        )
                    )
                self._rest_s = event.rest_s
        return ()

    def describe(self, status: StatusReport, at_s: float) -> StatusReport:
        """Add policy, drift and goals to the device's status."""
        return replace(
            status,
            drift=self.drift,
            goals=self.view_goals(at_s),
            policy=self.view,
            verdicts=self._judge_slo(at_s),
            neighbours=self._report_neighbours(),
        )

    def report_at(self, at_s: float) -> None:
        """Make the next report due at `at_s` at the latest."""
        if self._has_reader:
            self.next_tick_at_s = min(self.next_tick_at_s, at_s)

    def _tick(self, at_s: float) -> list[Send]:
        if self._rest_s:
            verdicts = self._judge_slo(at_s)
            self._ask_for_speeds(verdicts, at_s)
            if self._reported != (state := self._summarise_state(verdicts, at_s)):
                self._reported = state
                self._state_at_s = -math.inf
                self.report_at(at_s)

        out: list[Send] = []
        while at_s >= self.next_tick_at_s or len(self._records) >= MAX_ENDED:
            out += self._report(at_s)
        return out

    def _ask_for_speeds(self, verdicts: SloVerdicts, at_s: float) -> None:
        """Ping the servers after a release until they have measured it.

        A resting device would otherwise take up to a minute to complete its verdict.
        """
        if self._release != self._releases.view.present:
            self._release = self._releases.view.present
            self._asks_until_s = at_s + ASK_SPEEDS_S

        if at_s < self._asks_until_s and not all(verdict.is_measured for verdict in verdicts):
            for peer in self._node.peers.routes:
                hurry(peer.connection.heartbeat, at_s)

    def _find_next_at_s(self, at_s: float) -> float:
        """The time of the next report.

        If heartbeats are frequent, it is that of the nearest one, so that the device wakes only
        once.
        """
        period_s = max(REPORT_PERIOD_S, PINGS_PER_REPORT * self._rest_s)
        if period_s >= IDLE_PERIOD_S:
            return find_next_multiple(IDLE_PERIOD_S, at_s)
        due_at_s = at_s + period_s
        up = self._node.peers.up
        if up is None or self._rest_s or up.heartbeat.period_s > period_s:
            return due_at_s
        return due_at_s - math.remainder(
            due_at_s - up.heartbeat.next_ping_at_s, up.heartbeat.period_s
        )

    def _report(self, at_s: float) -> list[Send]:
        node = self._node
        self.next_tick_at_s = self._find_next_at_s(at_s)
        self._reported_at_s = at_s
        is_early = len(self._records) >= MAX_ENDED
        ended, origins = take_records(self._records, at_s)
        if at_s - self._counted_at_s > REPORT_PERIOD_S / 2:
            self._rate_per_s = self._device.num_arrivals / (at_s - self._counted_at_s)
            self._device.num_arrivals = 0
            self._counted_at_s = at_s
        if not is_early or at_s > self._judged_at_s + VERDICT_PERIOD_S:
            self._verdicts = self._judge_slo(at_s)
            self._judged_at_s = at_s

        report = DeviceReport(
            name=node.spec.name,
            emulated=node.is_emulated,
            nodes=node.collect_telemetry(at_s)[:3],
            links=tuple(node.peers.up.list_link_views(at_s)) if node.peers.up is not None else (),
            ended=ended,
            origins=origins,
            policy=replace(self.view, digests={}),
            is_idle=self._rest_s > 0,
            goals=self.view_goals(at_s),
            software=SOFTWARE_VERSION,
            release=self._releases.view,
            condition=node.condition,
            routes=self._report_routes(at_s),
            neighbours=self._report_neighbours() or msgspec.UNSET,
            rate_per_s=self._rate_per_s,
            num_in_flight=len(self._device.requests),
            slo_totals=(node.counters["slo_on_time"], node.counters["slo_missed"]),
            verdicts=self._verdicts,
            release_totals=self._device.slo.totals if node.is_on_site else msgspec.UNSET,
        )
        for policy in self._policies.held:
            policy.read(report, at_s)

        if not self._controller:
            return []
        sampled = self._fit_link(replace(report, drift=self.drift), at_s)
        if sampled is None or (affordable := self._fit_budget(sampled, at_s)) is None:
            return []

        return [
            Send(target="controller", peer=self._controller, message=each)
            for each in self.outbox.pass_on(affordable, at_s)
        ]

    @property
    def view(self) -> PolicyView:
        """How the device gets its decisions."""
        present = self._policies.present
        view = PolicyView(
            digests={model: policy.shown_digest for model, policy in present.items()},
            failure=max((policy.failure for policy in present.values()), default=""),
        )
        if not self._controller:
            return view
        return replace(
            view, controller="connected" if self._releases.is_connected else "unreachable"
        )

    def view_goals(self, at_s: float) -> GoalViews:
        """The state of each of the device's goals."""
        views = [*accounts.view_goals(self._device.ledger.balance), *self._auditor.view_goal()]
        note = (
            "reports have only a sample of the requests"
            if at_s - self._omitted_at_s < IDLE_PERIOD_S
            else ""
        )
        return tuple(
            replace(view, note=view.note or note) if view.name == "traffic_bytes" else view
            for view in views
        )

    @property
    def drift(self) -> tuple[Drift, ...]:
        """The drift that the fallbacks of the policies in use have detected, most severe first."""
        parts = [
            part for policy in self._policies.present.values() for part in policy.fallback.drift
        ]
        return tuple(sorted(parts, key=lambda part: part.severity, reverse=True)[:MAX_DRIFTS])

    def _judge_slo(self, at_s: float) -> SloVerdicts:
        policies = self._policies.present
        slo, streams = self._device.slo, self._device.intake.streams
        return judge_device(
            self._node, policies, slo, streams, rate_per_s=self._rate_per_s, at_s=at_s
        )

    def _report_routes(self, at_s: float) -> tuple[RouteReport, ...]:
        """Reports on the routes to the edges.

        Empty without a controller, which is their only reader.
        """
        if self._edges is not None and self._controller:
            return self._edges.list_reports(at_s)
        return ()

    def _report_neighbours(self) -> tuple[RouteReport, ...]:
        return report_neighbours(self._node.peers, self._node.models.versions)

    def _summarise_state(self, verdicts: SloVerdicts, at_s: float) -> object:
        """A value that changes with any state of which the controller should hear at once."""
        node = self._node
        reports = (*self._report_routes(at_s), *self._report_neighbours())
        routes = [(route.edge, route.state) for route in reports]
        return (
            len(node.collect_telemetry(at_s)),
            self.view,
            self._releases.view,
            routes,
            node.condition.membership,
            set(node.condition.faults),
            [(one.is_measured, one.outage, one.least_s is None) for one in verdicts],
        )

    def _fit_link(self, report: DeviceReport, at_s: float) -> DeviceReport | None:
        """Keep reports from displacing requests on a full uplink: send one request in each period.

        Returns None if the report is left out. A canary needs all requests, so it gets them.
        """
        up = self._node.peers.up
        is_exempt = self._is_free or self._releases.rollout.candidate or not report.ended
        if up is None or is_exempt:
            return report
        if not (self._is_link_scarce(up, at_s) or _would_block(up, report)):
            return report

        is_shared = _is_slow_and_shared(up)
        due_at_s = self._sampled_at_s + (FLEET_PERIOD_S if is_shared else REPORT_PERIOD_S)
        if at_s < due_at_s and (is_shared or len(report.ended) > MAX_ENDED / 2):
            self._num_omitted += len(report.ended)
            self.report_at(due_at_s)
            return None

        self._sampled_at_s = at_s
        self._num_omitted += len(report.ended) - 1
        sample = report.ended[len(report.ended) // 2]
        origin = report.origins_by_id.get(sample.request_id)
        return replace(report, ended=(sample,), origins=(origin,) if origin else ())

    def _is_link_scarce(self, up: Connection, at_s: float) -> bool:
        if _is_slow_and_shared(up) and at_s < up.estimate.congestion.queued_at_s + SCARCE_S:
            return True
        if at_s > self._device.dispatcher.link_full_at_s + SCARCE_S:
            return False
        needed_bytes_per_s = RECORD_BYTES * self._rate_per_s
        return up.is_congested or needed_bytes_per_s > SCARCE_SHARE * up.estimate.rate_bytes_per_s

    def _fit_budget(self, report: DeviceReport, at_s: float) -> DeviceReport | None:
        """Trim a report to the traffic budget.

        The result is the whole report, or only the device's state, or None if both must wait.

        While the budget has room, every report is whole. The canary of a candidate needs all
        reports, so it may run into more debt.
        """
        balance = self._device.ledger.balance
        has_room = accounts.measure_debt(balance.traffic) < (
            1.0 if self._releases.rollout.candidate else FREE_DEBT
        )
        if self._is_free or (has_room and not (report.ended and self._num_omitted)):
            return report

        # A whole report also tells how many requests were left out before it. Without room, one may
        # go after each pause.
        if report.ended and (has_room or at_s >= self._details_at_s):
            self._details_at_s = at_s + accounts.compute_pause_s(
                balance, len(msgspec.msgpack.encode(report))
            )
            report = replace(report, num_omitted=self._num_omitted)
            self._num_omitted = 0
            return report

        # The requests are left out. The state alone has a pause of its own.
        if report.ended:
            self._omitted_at_s = at_s
            self._num_omitted += len(report.ended)
        if at_s < self._state_at_s:
            self.report_at(self._state_at_s)
            return None

        self._state_at_s = at_s + min(
            accounts.compute_pause_s(balance, accounts.HEARTBEAT_BYTES), IDLE_PERIOD_S
        )
        return replace(report, ended=(), origins=())


def _would_block(up: Connection, report: DeviceReport) -> bool:
    """Whether requests would wait too long behind this report, which nothing can preempt."""
    sending_s = RECORD_BYTES * len(report.ended) / up.estimate.rate_bytes_per_s
    deadline_s = min(each.deadline_s for each in report.ended)
    return sending_s > max(SLACK_SHARE * deadline_s, JITTER_S)


def _is_slow_and_shared(up: Connection) -> bool:
    # A resting device is rarely counted.
    has_other_users = up.num_others > 0 or any(up.others_shares[:1])
    return has_other_users and up.estimate.rate_bytes_per_s < SLOW_BYTES_PER_S


def _is_in_canary(request: DeviceRequest | None) -> bool:
    """Whether a request was decided in a turn of a canary."""
    return request is not None and request.observation is not None and request.turn is not None
