"""The decider of a device: it gets each request a decision, and reports the ended requests.

    the request's release has a policy for its model    that policy decides at once (policies.py)
    else, the device has a controller                   it asks, and waits for the answer within a budget
    else, or if neither gives a valid decision          the fallback decides

A client's episode may name another controller, or the client itself, which is then always asked. Only the requests of the device's own
controller are reported (runtime/protocol/reports/feedback.py).
"""

from __future__ import annotations

import heapq
import math
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import (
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
    Refused,
    Rollout,
    StartEpisode,
    client_of,
)
from drlctl.runtime.messages.feedback import MAX_DRIFTS
from drlctl.runtime.messages.route_map import RouteReport
from drlctl.runtime.node.device.hedging import device_only
from drlctl.runtime.node.device.policies import Policies
from drlctl.runtime.node.device.request import DeviceRequest, check_decision
from drlctl.runtime.node.machine import NodeMachine
from drlctl.runtime.protocol.clients import KnownClient
from drlctl.runtime.protocol.events import Connect, ConnectionChanged, Instruction, Received, Send
from drlctl.runtime.protocol.peers.edge_choice import EdgeChoice
from drlctl.runtime.protocol.policy import DevicePolicy, Fallback
from drlctl.runtime.protocol.reports.feedback import Feedback, ended_of

CONTROLLER_STRIKES = 3
"""Late answers in a row after which the device stops waiting for a controller, until one comes in time again."""
LONGEST_PAUSE_S = 5.0
"""Meanwhile it asks now and then, without waiting. The pause between these questions doubles from the budget up to this."""
RETRIES_PER_REQUEST = 0.1
"""Share of the requests that may be tried again in the long run. More would add load just when fewer nodes are left."""


class Chosen(msgspec.Struct, frozen=True):
    """A request has a valid decision."""

    request: DeviceRequest
    decision: Decision
    decided_by: DecidedBy


def by_fallback(request: DeviceRequest, decision: Decision, reason: Reason) -> Chosen:
    """A decision that the device makes in place of the policy."""
    request.task.state = "ready"
    if request.origin is not None:
        request.origin = replace(request.origin, reason=reason)
    return Chosen(request, decision, "fallback")


@dataclass(slots=True)
class _Lateness:
    """How a controller has answered lately."""

    num_strikes: int = 0
    question: tuple[int, float] = (-1, -math.inf)
    """Request id and time of the last question for which the device did not wait."""
    pause_s: float = 0.0


class Decider:
    """Gets the device's `requests` decided. `controller`: address of the device's own controller; empty for none.

    `fallback`: for the first model, while there is no policy.
    `budget_s`: the wait for a decision. `max_retries`: requests that may be tried again at once, such as all that a lost tier had.
    """

    def __init__(
        self,
        node: NodeMachine,
        requests: Mapping[int, DeviceRequest],
        controller: str,
        fallback: Fallback | None,
        budget_s: float,
        max_retries: int,
        edges: EdgeChoice | None = None,
    ) -> None:
        self._edges = edges
        self.fallback = fallback
        self.policies = Policies(node.releases)
        self._node = node
        self._requests = requests
        self._controller = controller.encode()
        self._budget_s = budget_s
        self._max_retries = self._retries = float(max_retries)
        self._lateness = defaultdict[bytes, _Lateness](_Lateness)
        self._timeouts: list[tuple[float, int]] = []
        self._feedback = Feedback() if controller or self.policies.present or fallback is not None else None
        self._reported: object = None
        """The state in the last report. An idle device reports a change at once."""

    def decide(self, request: DeviceRequest, observation: Observation, at_s: float) -> list[Send | Chosen]:
        """The decision of the device's policy; else a question to the request's controller or client; else the fallback's decision."""
        task = request.task
        task.state = "deciding"
        request.asked_at_s = at_s
        if request.policy is not None and self._deciding_client(task.request_id) is None:
            return [self._by_policy(request, observation, request.policy)]
        request.origin = DecisionOrigin(observation=observation, reason="late_decision", turn=request.turn)
        if controller := self._controller_of(task.request_id):
            question = Send(target="controller", peer=controller, message=observation, request_id=task.request_id)
            if self._lateness[controller].num_strikes >= CONTROLLER_STRIKES:
                return [*self._without_waiting(question, at_s), *self._fall_back(task.request_id, "late_decision")]
        elif self._deciding_client(task.request_id) is not None:
            question = Send(target="down", peer=task.sender, message=observation)
        else:
            return [*self._fall_back(task.request_id, "no_policy")]
        heapq.heappush(self._timeouts, (at_s + self._budget_s, task.request_id))
        return [question]

    def _by_policy(self, request: DeviceRequest, observation: Observation, policy: DevicePolicy) -> Chosen:
        policy.fallback.follow(self._node.speeds)
        decision, reason, request.deciding_s = policy.decide(observation)
        request.origin = DecisionOrigin(observation=observation, reason=reason, digest=policy.digest, turn=request.turn)
        if reason != "policy":
            self._node.counters[reason] += 1
        if decision is None or not self._is_valid(request, decision):
            return self._fall_back(request.task.request_id, reason if decision is None else "bad_decision")[0]
        self._node.counters["fallbacks"] += reason != "policy"
        return Chosen(request, decision, "policy" if reason == "policy" else "fallback")

    # ------------------------------------------------------------ questions and their answers

    def _without_waiting(self, question: Send, at_s: float) -> list[Send]:
        """The question to a late controller, if it is time to test whether that is still late."""
        self._node.counters["controller_down"] += 1
        lateness = self._lateness[question.peer]
        if at_s < lateness.question[1] + lateness.pause_s:
            return []
        lateness.question = (question.request_id, at_s)
        lateness.pause_s = min(max(2 * lateness.pause_s, self._budget_s), max(LONGEST_PAUSE_S, self._budget_s))
        return [question]

    def on_answer(self, event: Received, answer: Decided | Refused) -> list[Chosen]:
        """Take a decision, or a controller's refusal, if its sender decides that request."""
        request_id = answer.request_id
        request = self._awaiting(request_id)
        if event.source == "controller" and event.peer == self._controller_of(request_id):
            asked_id, asked_at_s = self._lateness[event.peer].question
            if request is not None or (request_id == asked_id and event.at_s - asked_at_s <= self._budget_s):
                del self._lateness[event.peer]
        elif event.source != "down" or event.peer != self._deciding_client(request_id) or isinstance(answer, Refused):
            self._node.counters["unexpected"] += 1
            return []
        if isinstance(answer, Refused):
            self._node.counters["refused_decisions"] += 1
            return self._fall_back(request_id, "no_policy")
        if request is None or request.origin is None:
            self._node.counters["late_decisions"] += 1
            return []
        if not self._is_valid(request, answer.decision):
            return self._fall_back(request_id, "bad_decision")
        request.origin = replace(request.origin, reason=answer.reason)
        return [Chosen(request, answer.decision, answer.decided_by)]

    def on_missed(self, request_id: int, counter: str) -> list[Chosen]:
        """The controller did not get an observation, or did not answer in time. `counter` counts that reason."""
        self._lateness[self._controller_of(request_id)].num_strikes += 1
        self._node.counters[counter] += 1
        return self._fall_back(request_id, "late_decision")

    # ------------------------------------------------------------ the fallback

    def _fall_back(self, request_id: int, reason: Reason) -> list[Chosen]:
        request = self._awaiting(request_id)
        if request is None or request.origin is None:
            return []
        self._node.counters["fallbacks"] += 1
        return [self.decide_alone(request, request.origin.observation, reason)]

    def decide_alone(self, request: DeviceRequest, observation: Observation, reason: Reason, otherwise: Decision | None = None) -> Chosen:
        """The fallback's decision. Without one for the model, and after two losses, it is `otherwise`, or else everything on the device."""
        if (fallback := self._fallback_for(request)) is not None and request.num_losses < 2:
            decision = fallback(observation)
            if self._is_valid(request, decision):
                return by_fallback(request, decision, reason)
        return by_fallback(request, otherwise or device_only(request.task.hosted.manifest), reason)

    def _fallback_for(self, request: DeviceRequest) -> Fallback | None:
        if request.policy is not None:
            return request.policy.fallback
        return self.fallback if request.task.model == self._node.models.names[0] else None

    def _is_valid(self, request: DeviceRequest, decision: Decision) -> bool:
        try:
            check_decision(request.task.hosted.manifest, decision, request.max_similarity, self._node.counters)
        except InvalidInput:
            self._node.counters["bad_decisions"] += 1
            return False
        if not self._node.identity.allowance.allows(request.task.hosted.manifest, decision):
            self._node.counters["loss_not_allowed"] += 1
            return False
        return True

    def _awaiting(self, request_id: int) -> DeviceRequest | None:
        request = self._requests.get(request_id)
        return request if request is not None and request.task.state == "deciding" else None

    # ------------------------------------------------------------ trying again

    def accepted(self) -> None:
        """The device accepted a request, which adds to the budget for trying requests again."""
        self._retries = min(self._max_retries, self._retries + RETRIES_PER_REQUEST)

    def may_retry(self, request: DeviceRequest, at_s: float) -> bool:
        """Whether a lost request is decided again: not if its client decided it. It uses the budget only if it was sent."""
        if request.submit.decision is not None or at_s >= request.task.expires_at_s:
            return False
        if request.task.state == "above":
            if self._retries < 1:
                return False
            self._retries -= 1
        return True

    # ------------------------------------------------------------ controllers and their reports

    def use_controller(self, client: KnownClient, start: StartEpisode) -> Connect:
        """Let the controller of a client's new episode decide its requests."""
        client.controller = start.controller.encode()
        client.decides = start.decides
        addresses = frozenset(address for address in (self._controller, *self._node.clients.controllers) if address)
        for address in self._lateness.keys() - (addresses - {client.controller}):
            del self._lateness[address]
        return Connect(target="controller", addresses=addresses)

    def _controller_of(self, request_id: int) -> bytes:
        """Address of the controller for this request; empty for none."""
        client = self._node.clients.get(client_of(request_id))
        return self._controller if client is None or client.controller is None else client.controller

    def _deciding_client(self, request_id: int) -> bytes | None:
        """The client whose request this is, if it is its own controller."""
        client = self._node.clients.get(client_of(request_id))
        return client.peer if client is not None and client.decides else None

    def on_rollout(self, event: Received, rollout: Rollout) -> list[Instruction]:
        """Follow a rollout. Only the device's own controller gives it releases."""
        if event.peer != self._controller:
            self._node.counters["unexpected"] += 1
            return []
        return self._node.releases.on_rollout(rollout, event.at_s)

    def on_connection(self, event: ConnectionChanged) -> None:
        """Report at once on a new connection to the own controller, which answers with its releases."""
        if event.peer == self._controller and event.change != "moving":
            self._node.releases.is_connected = False
            if event.change == "opened":
                self._lateness.pop(event.peer, None)
                self.report_at(event.at_s)

    def report_at(self, at_s: float) -> None:
        """Make the next report due."""
        if self._feedback is not None:
            self._feedback.due_at_s = min(self._feedback.due_at_s, at_s)

    def ended(self, request_id: int, outcome: Outcome, request: DeviceRequest | None = None) -> None:
        """Keep an outcome for the next report. `request`: None if it was not accepted."""
        if self._feedback is None or self._controller_of(request_id) != self._controller:
            return
        if request is not None and request.policy is not None and request.origin is not None:
            request.policy.observe(request_id, outcome)
        if outcome.status == "bad_input" and (request is None or request.origin is None or request.turn is None):
            return  # only a trial counts it, because a broken model also fails on good inputs, or answers them with NaN
        if request is None or request.origin is None:
            self._feedback.add(ended_of(request_id, outcome, is_decided_once=False), None, 0.0)
        else:
            self._feedback.add(ended_of(request_id, outcome, is_decided_once=not request.num_losses), request.origin, request.asked_at_s)

    @property
    def view(self) -> PolicyView:
        """How the device gets its decisions."""
        present = self.policies.present
        view = PolicyView(
            digests={model: policy.digest for model, policy in present.items()},
            error=self._node.releases.view.error,
            failure=max((policy.failure for policy in present.values()), default=""),
        )
        if not self._controller:
            return view
        return replace(view, controller="connected" if self._node.releases.is_connected else "unreachable")

    @property
    def drift(self) -> tuple[Drift, ...]:
        """The drift from the policies in use, the worst first."""
        parts = [part for policy in self.policies.present.values() for part in policy.fallback.drift]
        return tuple(sorted(parts, key=lambda part: part.severity, reverse=True)[:MAX_DRIFTS])

    @property
    def next_tick_at_s(self) -> float:
        """When a decision is overdue, or a report is due."""
        return min(
            self._timeouts[0][0] if self._timeouts else math.inf, self._feedback.due_at_s if self._feedback is not None else math.inf
        )

    def tick(self, at_s: float, *, is_idle: bool) -> list[Send | Chosen]:
        """Let the fallback decide the requests whose decisions are overdue, and send the reports that are due."""
        out: list[Send | Chosen] = []
        while self._timeouts and self._timeouts[0][0] <= at_s:
            _, request_id = heapq.heappop(self._timeouts)
            request = self._awaiting(request_id)
            if request is not None and request.asked_at_s + self._budget_s <= at_s:  # else a later request has the same id
                out += self.on_missed(request_id, "decision_timeouts")
        if is_idle and self._reported != (
            state := (len(self._node.telemetry(at_s)), self.view, self._node.releases.view, self._route_states(at_s))
        ):
            self._reported = state
            self.report_at(at_s)
        while self._feedback is not None and self._feedback.is_due(at_s):
            out += self._report(self._feedback, at_s, is_idle=is_idle)
        return out

    def _routes(self, at_s: float) -> tuple[RouteReport, ...]:
        """Only a controller reads them."""
        return self._edges.reports(at_s) if self._edges is not None and self._controller else ()

    def _route_states(self, at_s: float) -> list[tuple[str, str]]:
        return [(route.edge, route.state) for route in self._routes(at_s)]

    def _report(self, feedback: Feedback, at_s: float, *, is_idle: bool) -> list[Send]:
        ended, origins = feedback.take(at_s, is_idle=is_idle)
        now = self._node.status(0, at_s)
        report = DeviceReport(
            name=now.name,
            emulated=now.emulated,
            nodes=now.telemetry[:3],
            links=now.links[:2],
            ended=ended,
            origins=origins,
            policy=replace(self.view, digests={}),
            is_idle=is_idle,
            software=now.software,
            release=now.release,
            routes=self._routes(at_s),
        )
        for policy in self.policies.held:
            policy.fallback.read(report, at_s)
        if self.fallback is not None and not self.policies.present:
            self.fallback.read(report, at_s)
        return [Send(target="controller", peer=self._controller, message=replace(report, drift=self.drift))] if self._controller else []
