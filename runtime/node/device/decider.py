"""The decider of a device: it asks the controller for a request's decision, and uses the fallback if none comes.

Each client's episode names a controller, or the client itself. Clients without an episode use the device's own controller.
Their ended requests are reported to it, and to the fallback (runtime/protocol/reports/feedback.py).
"""

from __future__ import annotations

import heapq
import math
from collections import Counter
from collections.abc import Mapping
from typing import Protocol

import msgspec

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import (
    Decided,
    DecidedBy,
    Decision,
    DeviceReport,
    Drift,
    Observation,
    Outcome,
    Refused,
    StartEpisode,
    client_of,
)
from drlctl.runtime.node.device.request import DeviceRequest, check_decision
from drlctl.runtime.node.machine import NodeMachine
from drlctl.runtime.protocol.clients import KnownClient
from drlctl.runtime.protocol.events import Connect, Received, Send
from drlctl.runtime.protocol.reports.feedback import Feedback

CONTROLLER_STRIKES = 3
"""Missed answers in a row after which the device stops waiting for the controller. It still sends observations."""
RETRIES_PER_REQUEST = 0.1
"""Share of the requests that may be tried again in the long run. More would add load just when fewer nodes are left."""


class Fallback(Protocol):
    """A policy in the device's own process, for the first of its models."""

    def __call__(self, observation: Observation) -> Decision:
        """Decide one request."""

    def check_version(self, manifest: Manifest) -> None:
        """Raise InvalidInput if the policy was made for another version of the model."""

    def read(self, report: DeviceReport, observations: Mapping[int, Observation], at_s: float) -> None:
        """Compare the policy's predictions with a report. `observations`: those of its requests, by request id."""

    @property
    def drift(self) -> tuple[Drift, ...]:
        """The result of that comparison so far."""


class Chosen(msgspec.Struct, frozen=True):
    """A request has a valid decision."""

    request: DeviceRequest
    decision: Decision
    decided_by: DecidedBy


def device_only(manifest: Manifest) -> Decision:
    """The decision for the full model of the first variant on the device."""
    variant = "fp32" if "fp32" in manifest.variants else min(manifest.variants)
    cuts = (manifest.num_stages, manifest.num_stages)
    return Decision(model=manifest.model, variant=variant, cuts=cuts, exit=len(manifest.exit_ends) - 1)


class Decider:
    """Gets the device's `requests` decided. `controller`: address of the device's own controller; empty for none.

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
    ) -> None:
        self.fallback = fallback
        self._node = node
        self._requests = requests
        self._controller = controller.encode()
        self._budget_s = budget_s
        self._max_retries = self._retries = float(max_retries)
        self._strikes = Counter[bytes]()
        """Answers in a row that each controller has missed."""
        self._timeouts: list[tuple[float, int]] = []
        self._feedback = Feedback() if controller or fallback is not None else None

    def ask(self, request: DeviceRequest, observation: Observation, at_s: float) -> list[Send | Chosen]:
        """Send the observation to the request's controller, or to its client if that decides. Without either, the fallback decides."""
        task = request.task
        task.state = "deciding"
        request.observation = observation
        request.asked_at_s = at_s
        if controller := self._controller_of(task.request_id):
            question = Send(target="controller", peer=controller, message=observation, request_id=task.request_id)
            if self._strikes[controller] >= CONTROLLER_STRIKES:
                self._node.counters["controller_down"] += 1
                return [question, *self._fall_back(task.request_id)]
        elif self._deciding_client(task.request_id) is not None:
            question = Send(target="down", peer=task.sender, message=observation)
        else:
            return [*self._fall_back(task.request_id)]
        heapq.heappush(self._timeouts, (at_s + self._budget_s, task.request_id))
        return [question]

    def on_answer(self, event: Received, answer: Decided | Refused) -> list[Chosen]:
        """Take a decision, or a controller's refusal, if its sender decides that request."""
        request_id = answer.request_id
        if event.source == "controller" and event.peer == self._controller_of(request_id):
            self._strikes[event.peer] = 0
        elif event.source != "down" or event.peer != self._deciding_client(request_id) or isinstance(answer, Refused):
            self._node.counters["unexpected"] += 1
            return []
        if isinstance(answer, Refused):
            self._node.counters["refused_decisions"] += 1
            return self._fall_back(request_id)
        request = self._awaiting(request_id)
        if request is None:
            self._node.counters["late_decisions"] += 1
            return []
        return (
            [Chosen(request, answer.decision, answer.decided_by)]
            if self._is_valid(request, answer.decision)
            else self._fall_back(request_id)
        )

    def on_missed(self, request_id: int, counter: str) -> list[Chosen]:
        """The controller did not get an observation, or did not answer in time. `counter` counts that reason."""
        self._strikes[self._controller_of(request_id)] += 1
        self._node.counters[counter] += 1
        return self._fall_back(request_id)

    def _fall_back(self, request_id: int) -> list[Chosen]:
        request = self._awaiting(request_id)
        if request is None or request.observation is None:
            return []
        self._node.counters["fallbacks"] += 1
        return [self.decide_alone(request, request.observation)]

    def decide_alone(self, request: DeviceRequest, observation: Observation) -> Chosen:
        """The fallback's decision. The device computes everything without a fallback for the model, and after two losses."""
        task = request.task
        task.state = "ready"
        if self.fallback is not None and task.model == self._node.models.names[0] and request.num_losses < 2:
            decision = self.fallback(observation)
            if self._is_valid(request, decision):
                return Chosen(request, decision, "fallback")
        return Chosen(request, device_only(self._node.models.find(task.model)), "fallback")

    def _is_valid(self, request: DeviceRequest, decision: Decision) -> bool:
        try:
            check_decision(self._node.models.find(request.task.model), decision, request.max_similarity, self._node.counters)
        except InvalidInput:
            self._node.counters["bad_decisions"] += 1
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
        self._strikes = Counter({address: self._strikes[address] for address in addresses if address != client.controller})
        return Connect(target="controller", addresses=addresses)

    def _controller_of(self, request_id: int) -> bytes:
        """Address of the controller for this request; empty for none."""
        client = self._node.clients.get(client_of(request_id))
        return self._controller if client is None or client.controller is None else client.controller

    def _deciding_client(self, request_id: int) -> bytes | None:
        """The client whose request this is, if it is its own controller."""
        client = self._node.clients.get(client_of(request_id))
        return client.peer if client is not None and client.decides else None

    def ended(self, request_id: int, outcome: Outcome, observation: Observation | None) -> None:
        """Keep an outcome for the next report. Arguments as for `Feedback.add`."""
        if self._feedback is not None and outcome.status != "bad_input" and self._controller_of(request_id) == self._controller:
            self._feedback.add(request_id, outcome, observation)

    @property
    def next_tick_at_s(self) -> float:
        """When a decision is overdue, or a report is due."""
        return min(
            self._timeouts[0][0] if self._timeouts else math.inf, self._feedback.due_at_s if self._feedback is not None else math.inf
        )

    def tick(self, at_s: float) -> list[Send | Chosen]:
        """Let the fallback decide the requests whose decisions are overdue, and send the reports that are due."""
        out: list[Send | Chosen] = []
        while self._timeouts and self._timeouts[0][0] <= at_s:
            _, request_id = heapq.heappop(self._timeouts)
            request = self._awaiting(request_id)
            if request is not None and request.asked_at_s + self._budget_s <= at_s:  # else a later request has the same id
                out += self.on_missed(request_id, "decision_timeouts")
        while self._feedback is not None and self._feedback.is_due(at_s):
            ended, observations = self._feedback.take(at_s)
            now = self._node.status(0, at_s)
            report = DeviceReport(name=now.name, emulated=now.emulated, nodes=now.telemetry[:3], links=now.links[:2], ended=ended)
            if self.fallback is not None:
                self.fallback.read(report, observations, at_s)
            if self._controller:
                out.append(Send(target="controller", peer=self._controller, message=report))
        return out
