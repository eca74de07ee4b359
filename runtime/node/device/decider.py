"""The decider of a device: it gets each request a decision, and reports the ended requests.

    the client's episode says that the client decides    the device asks it, and waits for the answer within a budget
    else, the request's release has a policy             that policy decides at once (policies.py finds it)
    else, or if neither gives a valid decision           the fallback decides

The device's state machine (machine.py) calls `decide`, and carries out the resulting Chosen. When a request ends, it calls
`record_outcome`. `tick` then collects the ended requests into a DeviceReport (runtime/protocol/reports/feedback.py), for the policies
and the controller. The requests of episodes are not reported.

A request's `origin` keeps the observation and the reason behind its decision. It is None if the request was never observed.
There are three budgets: the time for a client's decision (`budget_s`), the retries, and the bytes of the traffic goal (`_fit_budget`).
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from drlctl.runtime import accounts
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import (
    IDLE_PERIOD_S,
    Decided,
    DecidedBy,
    Decision,
    DecisionOrigin,
    DeviceReport,
    Drift,
    Observation,
    Outcome,
    PolicyView,
    Reason,
    Rollout,
    extract_client,
)
from drlctl.runtime.messages.feedback import MAX_DRIFTS
from drlctl.runtime.messages.goals import GoalViews
from drlctl.runtime.messages.route_map import RouteReport
from drlctl.runtime.node.device.auditor import Auditor
from drlctl.runtime.node.device.hedging import decide_device_only
from drlctl.runtime.node.device.ledger import Ledger
from drlctl.runtime.node.device.policies import Policies
from drlctl.runtime.node.device.request import DeviceRequest, check_decision
from drlctl.runtime.node.machine import NodeMachine
from drlctl.runtime.protocol.events import ConnectionChanged, Send
from drlctl.runtime.protocol.peers.edge_choice import EdgeChoice
from drlctl.runtime.protocol.policy import DevicePolicy, Fallback
from drlctl.runtime.protocol.reports.feedback import (
    PINGS_PER_REPORT,
    REPORT_PERIOD_S,
    ROLLOUT_PERIOD_S,
    Feedback,
    Outbox,
    summarise_outcome,
)

COUNTERS = {"late_decision": "decision_timeouts", "bad_decision": "bad_decisions"}
"""Name of the counter for each fallback reason whose counter is not named like the reason."""
FREE_DEBT = 0.05
"""While the traffic's debt is below this limit, reports include all requests. The debt, 0..1, grows while traffic exceeds its goal."""
RETRIES_PER_REQUEST = 0.1
"""Share of the requests that may be sent a second time in the long run. More would add load just when fewer nodes are left."""


class Chosen(msgspec.Struct, frozen=True):
    """The event that a request has got a valid decision."""

    request: DeviceRequest
    decision: Decision
    decided_by: DecidedBy


def mark_as_fallback(request: DeviceRequest, decision: Decision, reason: Reason) -> Chosen:
    """Mark a request as ready, with a decision that the device made in place of the policy for this reason."""
    request.task.state = "ready"
    if request.origin is not None:
        request.origin = replace(request.origin, reason=reason)
    return Chosen(request, decision, "fallback")


class Decider:
    """Obtains a decision for each of the device's `requests`. `controller`: address of the device's controller; empty for none.

    `fallback`: the fallback policy for the first model of a device without releases. `budget_s`: the longest wait for a decision.
    `max_retries`: the number of requests that may be sent again at once, for example after a tier is lost.
    `ledger` keeps the accounts of the goals for misses, traffic and energy, and `auditor` watches the goal for changed answers.
    """

    def __init__(
        self,
        node: NodeMachine,
        requests: Mapping[int, DeviceRequest],
        controller: str,
        fallback: Fallback | None,
        budget_s: float,
        max_retries: int,
        edges: EdgeChoice | None,
        ledger: Ledger,
        auditor: Auditor,
    ) -> None:
        self._ledger = ledger
        self._auditor = auditor
        self._num_omitted = 0
        """Ended requests that were left out to save traffic. The next report with requests tells their number."""
        self._details_at_s = self._state_at_s = self._omitted_at_s = -math.inf
        """When the budget next allows a report with requests, and one without; and when requests were last left out."""
        self._edges = edges
        self.fallback = fallback
        self.policies = Policies(node.releases)
        self._node = node
        self._requests = requests
        self._controller = controller.encode()
        self._budget_s = budget_s
        self._max_retries = self._retries = float(max_retries)
        """`_retries` is a token bucket: each accepted request adds RETRIES_PER_REQUEST, and each retry takes 1."""
        self._timeouts: list[tuple[float, int]] = []
        """A heap of (time at which a client's decision is overdue, local id of the request)."""
        self._feedback = Feedback() if controller or self.policies.present else None
        """Collects the ended requests for the next report; None if neither a controller nor a policy would read it."""
        self.outbox = Outbox()
        self._reported_at_s = 0.0
        self._reported: object = None
        """The state in the last report. A resting device reports a change at once."""

    def decide(self, request: DeviceRequest, observation: Observation, at_s: float) -> list[Send | Chosen]:
        """Ask the request's client for a decision, if that client decides. Otherwise return the decision of the policy or the fallback."""
        task = request.task
        task.state = "deciding"
        request.asked_at_s = at_s
        client = self._find_deciding_client(task.request_id)
        if client is None and request.policy is not None:
            return [self._ask_policy(request, observation, request.policy)]
        request.origin = DecisionOrigin(observation=observation, reason="no_policy")
        if client is None:
            return [self._fall_back(request, "no_policy")]
        heapq.heappush(self._timeouts, (at_s + self._budget_s, task.request_id))
        return [Send(target="down", peer=client, message=observation)]

    def leave_undecided(self, request: DeviceRequest, observation: Observation, at_s: float) -> None:
        """Give an origin to a request for which no machine had room, so that trials and the site's records count its miss."""
        self._node.counters["refused_wait"] += 1
        request.asked_at_s = at_s
        digest = request.policy.digest if request.policy is not None else ""
        request.origin = DecisionOrigin(observation=observation, reason="refused", digest=digest, turn=request.turn)

    def _ask_policy(self, request: DeviceRequest, observation: Observation, policy: DevicePolicy) -> Chosen:
        policy.fallback.follow(self._node.speeds)
        decision, reason, request.deciding_s = policy.decide(observation)
        request.origin = DecisionOrigin(observation=observation, reason=reason, digest=policy.digest, turn=request.turn)
        if reason != "policy":
            self._node.counters[COUNTERS.get(reason, reason)] += 1
        if decision is None or not self._is_valid(request, decision):
            return self._fall_back(request, reason if decision is None else "bad_decision")
        self._node.counters["fallbacks"] += reason != "policy"
        return Chosen(request, decision, "policy" if reason == "policy" else "fallback")

    def on_answer(self, sender: bytes, answer: Decided) -> list[Chosen]:
        """Take a decision, if its sender decides that request."""
        if sender != self._find_deciding_client(answer.request_id):
            self._node.counters["unexpected"] += 1
            return []
        if (request := self._find_undecided(answer.request_id)) is None:
            self._node.counters["late_decisions"] += 1
            return []
        if not self._is_valid(request, answer.decision):
            return [self._fall_back(request, "bad_decision")]
        return [Chosen(request, answer.decision, "controller")]

    # ------------------------------------------------------------ the fallback

    def _fall_back(self, request: DeviceRequest, reason: Reason) -> Chosen:
        assert request.origin is not None, "it was observed"
        self._node.counters["fallbacks"] += 1
        return self.decide_alone(request, request.origin.observation, reason)

    def decide_alone(self, request: DeviceRequest, observation: Observation, reason: Reason, otherwise: Decision | None = None) -> Chosen:
        """The fallback's decision. Without one for the model, it is `otherwise`, or else everything on the device."""
        if (fallback := self._find_fallback(request)) is not None:
            decision = fallback(observation)
            if self._is_valid(request, decision):
                return mark_as_fallback(request, decision, reason)
        return mark_as_fallback(request, otherwise or decide_device_only(request.task.hosted.manifest), reason)

    def _find_fallback(self, request: DeviceRequest) -> Fallback | None:
        if request.policy is not None:
            return request.policy.fallback
        if request.task.model == self._node.models.names[0]:
            return self.fallback
        return None

    def _is_valid(self, request: DeviceRequest, decision: Decision) -> bool:
        try:
            check_decision(request.task.hosted.manifest, decision, request.max_similarity, self._node.counters)
        except InvalidInput:
            self._node.counters["bad_decisions"] += 1
            return False
        if not request.task.hosted.allowance.allows(request.task.hosted.manifest, decision):
            self._node.counters["loss_not_allowed"] += 1
            return False
        return True

    def _find_undecided(self, request_id: int) -> DeviceRequest | None:
        request = self._requests.get(request_id)
        if request is not None and request.task.state == "deciding":
            return request
        return None

    # ------------------------------------------------------------ trying again

    def earn_retry(self) -> None:
        """Add to the budget for retries. Called for each request that the device accepts."""
        self._retries = min(self._max_retries, self._retries + RETRIES_PER_REQUEST)

    def may_decide_again(self, request: DeviceRequest) -> bool:
        """Whether the fallback may send a request to another server: once, and within the budget if it was sent before."""
        # `num_losses` counts how often a tier above has lost, refused or failed the request, or was overdue.
        return not request.num_losses and self._find_fallback(request) is not None and self.spend_retry(request)

    def spend_retry(self, request: DeviceRequest) -> bool:
        """Charge the budget for a request that was sent before. False if the budget is used up."""
        if request.task.handed_at_s:  # 0 until the request is sent
            if self._retries < 1:
                return False
            self._retries -= 1
        return True

    # ------------------------------------------------------------ the controller and its reports

    def _find_deciding_client(self, request_id: int) -> bytes | None:
        """The client whose request this is, if it decides its requests."""
        client = self._node.clients.get(extract_client(request_id))
        if client is not None and client.decides:
            return client.peer
        return None

    def on_connection(self, event: ConnectionChanged) -> None:
        """Report at once on a new connection to the controller, which answers with its releases."""
        if event.change != "moving":
            self._node.releases.is_connected = False
            if event.change == "opened":
                self._state_at_s = -math.inf
                self.report_at(event.at_s)
            else:
                self.outbox.on_closed()

    def on_rollout(self, rollout: Rollout, at_s: float) -> None:
        """Handle the controller's answer. The next report comes soon if requests were held back, or if the candidate has changed."""
        self.outbox.on_answer()
        if self.outbox.held or rollout.candidate != self._node.releases.rollout.candidate:
            self.report_at(at_s + ROLLOUT_PERIOD_S)

    def report_at(self, at_s: float) -> None:
        """Make the next report due at `at_s` at the latest."""
        if self._feedback is not None:
            self._feedback.due_at_s = min(self._feedback.due_at_s, at_s)

    def record_outcome(self, request_id: int, outcome: Outcome, request: DeviceRequest | None = None) -> None:
        """Give an outcome to the policy that had its request, and keep it for the next report. `request`: None if it was refused."""
        client = self._node.clients.get(extract_client(request_id))
        # The origin has no digest if the client was asked in place of the policy.
        if request is not None and request.policy is not None and request.origin is not None and request.origin.digest:
            request.policy.observe(request_id, outcome)
        if self._feedback is None or (client is not None and client.has_episode):
            return
        if outcome.status == "bad_input" and (request is None or request.origin is None or request.turn is None):
            return  # only a trial counts it, because a broken model also fails on good inputs, or answers them with NaN
        if self._node.releases.rollout.candidate:
            self.report_at(self._reported_at_s + ROLLOUT_PERIOD_S)
        if request is None or request.origin is None:
            self._feedback.add(summarise_outcome(request_id, outcome, is_decided_once=False), None, 0.0)
        else:
            self._feedback.add(
                summarise_outcome(request_id, outcome, is_decided_once=not request.num_losses), request.origin, request.asked_at_s
            )

    @property
    def view(self) -> PolicyView:
        """How the device gets its decisions."""
        present = self.policies.present
        view = PolicyView(
            digests={model: policy.digest for model, policy in present.items()},
            failure=max((policy.failure for policy in present.values()), default=""),
        )
        if not self._controller:
            return view
        return replace(view, controller="connected" if self._node.releases.is_connected else "unreachable")

    def view_goals(self, at_s: float) -> GoalViews:
        """The state of each of the device's goals."""
        views = [*accounts.view_goals(self._ledger.balance), *self._auditor.view_goal()]
        if at_s - self._omitted_at_s < IDLE_PERIOD_S:
            note = "reports have only a sample of the requests"
        else:
            note = ""
        return tuple(replace(view, note=view.note or note) if view.name == "traffic_bytes" else view for view in views)

    @property
    def drift(self) -> tuple[Drift, ...]:
        """The drift that the fallbacks of the policies in use have detected, the most severe first."""
        parts = [part for policy in self.policies.present.values() for part in policy.fallback.drift]
        return tuple(sorted(parts, key=lambda part: part.severity, reverse=True)[:MAX_DRIFTS])

    @property
    def next_tick_at_s(self) -> float:
        """When a decision is overdue, or a report is due."""
        return min(
            self._timeouts[0][0] if self._timeouts else math.inf, self._feedback.due_at_s if self._feedback is not None else math.inf
        )

    def tick(self, at_s: float, rest_s: float) -> list[Send | Chosen]:
        """Let the fallback decide the requests whose decisions are overdue, and send the reports that are due.

        `rest_s`: the time between two heartbeats while the device rests, else 0 (runtime/protocol/peers/heartbeat.py).
        """
        out: list[Send | Chosen] = []
        while self._timeouts and self._timeouts[0][0] <= at_s:
            _, request_id = heapq.heappop(self._timeouts)
            request = self._find_undecided(request_id)
            if request is not None and request.asked_at_s + self._budget_s <= at_s:  # else a later request has the same id
                self._node.counters["decision_timeouts"] += 1
                out.append(self._fall_back(request, "late_decision"))
        if rest_s and self._reported != (state := self._summarise_state(at_s)):
            self._reported = state
            self._state_at_s = -math.inf
            self.report_at(at_s)
        while self._feedback is not None and self._feedback.is_due(at_s):
            out += self._report(self._feedback, at_s, rest_s)
        return out

    def _report_routes(self, at_s: float) -> tuple[RouteReport, ...]:
        """Reports on the routes to the edges. Empty without a controller, which is their only reader."""
        if self._edges is not None and self._controller:
            return self._edges.list_reports(at_s)
        return ()

    def _summarise_state(self, at_s: float) -> object:
        """A value that differs whenever the state has changed in a way that the controller should hear of at once."""
        node = self._node
        routes = [(route.edge, route.state) for route in self._report_routes(at_s)]
        return (
            len(node.collect_telemetry(at_s)),
            self.view,
            node.releases.view,
            routes,
            node.condition.membership,
            set(node.condition.faults),
        )

    def _report(self, feedback: Feedback, at_s: float, rest_s: float) -> list[Send]:
        period_s = max(REPORT_PERIOD_S, PINGS_PER_REPORT * rest_s)
        self._reported_at_s = at_s
        ended, origins = feedback.take(at_s, period_s)
        now = self._node.status(0, at_s)
        report = DeviceReport(
            name=now.name,
            emulated=now.emulated,
            nodes=now.telemetry[:3],
            links=now.links[:2],
            ended=ended,
            origins=origins,
            policy=replace(self.view, digests={}),
            is_idle=rest_s > 0,
            goals=self.view_goals(at_s),
            software=now.software,
            release=now.release,
            condition=now.condition,
            routes=self._report_routes(at_s),
        )
        for policy in self.policies.held:
            policy.read(report, at_s)
        if not self._controller or (affordable := self._fit_budget(replace(report, drift=self.drift), at_s)) is None:
            return []
        return [Send(target="controller", peer=self._controller, message=each) for each in self.outbox.pass_on(affordable, at_s)]

    def _fit_budget(self, report: DeviceReport, at_s: float) -> DeviceReport | None:
        """Trim a report to the traffic budget. The result is the whole report, or only the device's state, or None if both must wait.

        While the budget has room, every report is whole. The trial of a candidate needs all reports, so it may run into more debt.
        """
        balance = self._ledger.balance
        has_room = accounts.measure_debt(balance.traffic) < (1.0 if self._node.releases.rollout.candidate else FREE_DEBT)
        if has_room and not (report.ended and self._num_omitted):
            return report
        # A whole report also tells how many requests were left out before it.  Without room, one may go after each pause.
        if report.ended and (has_room or at_s >= self._details_at_s):
            self._details_at_s = at_s + accounts.compute_pause_s(balance, len(msgspec.msgpack.encode(report)))
            report = replace(report, num_omitted=self._num_omitted)
            self._num_omitted = 0
            return report
        # The requests are left out.  The state alone has a pause of its own.
        if report.ended:
            self._omitted_at_s = at_s
            self._num_omitted += len(report.ended)
        if at_s < self._state_at_s:
            self.report_at(self._state_at_s)
            return None
        self._state_at_s = at_s + min(accounts.compute_pause_s(balance, accounts.HEARTBEAT_BYTES), IDLE_PERIOD_S)
        return replace(report, ended=(), origins=())
