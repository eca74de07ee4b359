"""The state machine of a device.

It starts a flow for each request (request_flow.py), and resumes it when something happens to it.

Each accepted request gets one Outcome, at the latest when it times out, unless its client cancels
it. When a client starts an episode, its unfinished requests fail at once (`peer_lost`).

With few requests or a small traffic budget, the device sends few heartbeats and reports. This is
called resting. Without clients the device becomes idle, until a client sends a message.
"""

from __future__ import annotations

import itertools
import math
from collections import deque
from typing import cast

from msgspec.structs import replace

from drlctl.runtime import messages
from drlctl.runtime.core import accounts
from drlctl.runtime.core.clients import KnownClient
from drlctl.runtime.core.device.cascade import CascadeGates, restore_first_round
from drlctl.runtime.core.device.decider import Decider
from drlctl.runtime.core.device.degradation import LossLimiter
from drlctl.runtime.core.device.dispatcher import Dispatcher
from drlctl.runtime.core.device.failover import Failover
from drlctl.runtime.core.device.intake import Assigner, Intake
from drlctl.runtime.core.device.ledger import Ledger
from drlctl.runtime.core.device.observer import Observer
from drlctl.runtime.core.device.outcomes import Outcomes, ReadPrediction, read_prediction
from drlctl.runtime.core.device.request import DeviceRequest, Signal
from drlctl.runtime.core.device.request_flow import RequestFlow
from drlctl.runtime.core.device.routes import Routes
from drlctl.runtime.core.device.slo import SloCounter
from drlctl.runtime.core.events import (
    Announced,
    ConnectionChanged,
    Event,
    FrontendFull,
    Inspected,
    Instruction,
    KeepRelease,
    Received,
    Send,
    Tick,
)
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.peers import heartbeat
from drlctl.runtime.core.peers.edge_choice import EdgeChoice
from drlctl.runtime.core.plugins import RestChanged
from drlctl.runtime.core.policy import Fallback
from drlctl.runtime.core.request import Failed, Response
from drlctl.runtime.core.topology import Topology
from drlctl.runtime.energy.radio import Radio
from drlctl.runtime.errors import InvalidInput, describe_unknown_name
from drlctl.runtime.messages import StartEpisode, StatusReport, Submit, Trends, Work, make_local_id
from drlctl.runtime.transport import tcp_model
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD


class DeviceMachine:
    """A device with the limits and the power of a topology.

    `edges`: None if it has no upstream node.
    """

    def __init__(
        self,
        node: NodeMachine,
        topology: Topology,
        assigner: Assigner,
        *,
        edges: EdgeChoice | None = None,
        fallback: Fallback | None = None,
        read: ReadPrediction = read_prediction,
        ledger: Ledger | None = None,
    ) -> None:
        radio = Radio(topology.radio_power)
        self.node = node
        self.edges = edges
        self.assigner = assigner
        self.num_arrivals = 0
        """Valid requests, also refused ones, since the reports last measured their rate."""
        self.requests = cast(dict[int, DeviceRequest], node.pipeline.requests)
        self.ledger = ledger or Ledger()
        self.slo = SloCounter(node, self.ledger)
        self._limiter = LossLimiter(node, self.ledger)
        failover = Failover(node, self._limiter, hedges=topology.hedge)
        self.intake = Intake(node, assigner, topology.max_in_flight, self.ledger)
        self.dispatcher = Dispatcher(node, failover, self.ledger)
        routes = Routes(node, topology, self.dispatcher, failover)
        self.observer = Observer(node, topology, self.dispatcher, routes, radio, self.ledger)
        self.gates = CascadeGates(node)
        self.decider = Decider(
            node, self._limiter, self.gates, fallback, topology.decision_budget_s
        )
        self.outcomes = Outcomes(node, topology.compute_power, radio, self.ledger)
        self.own_requests: deque[DeviceRequest] = deque()
        """Requests that features have made, such as audits.

        They start at the end of the event, and get no Outcome.
        """
        self._flow = RequestFlow(
            node,
            self.intake,
            self.dispatcher,
            self.observer,
            self.decider,
            failover,
            self._limiter,
            self.gates,
            read,
        )
        self._idle_after_s = topology.idle_after_s
        self._period_s = topology.telemetry_period_s
        self._used_at_s: float | None = None
        """When a client last sent a message, or the device last had work."""
        self._busy_until_s = math.inf
        """Until when the recent requests keep the device from resting.

        It is infinite before the first request.
        """
        self._rest_s = 0.0
        """The time between two heartbeats while the device rests.

        It is 0 without a rest, and infinite while it is idle.
        """
        node.pipeline.on_send = self.outcomes.charge_sending

    def handle(self, event: Event) -> list[Instruction]:
        """Process one event, and return the instructions that follow from it.

        An error ends only that event.
        """
        node = self.node
        at_s = self._flow.now_s = event.at_s
        try:
            if self.ledger.is_needed or self.ledger.goals is not node.limits.goals:
                self.ledger.advance(node.limits.goals, at_s)
                self.ledger.follow_slo(node.limits.deadline_s)
            if at_s >= node.pipeline.next_timeout_at_s:
                for expired, failed in node.pipeline.take_expired(at_s):
                    self._end(self.requests[expired.request_id], failed, at_s)
            if isinstance(event, Received) and event.source == "down":
                self._on_client_message(event)
            else:
                self._on_event(event)
            self._settle(at_s)
        except Exception as exc:  # noqa: BLE001  # whatever a message causes, the node goes on
            node.on_fault(event, exc)

        out = node.out.copy()
        node.out.clear()
        for instruction in out:
            if (
                isinstance(instruction, Send)
                and instruction.target == "up"
                and not isinstance(instruction.message, Work)
            ):
                self.outcomes.charge_other(instruction, at_s)
            elif isinstance(instruction, KeepRelease) and self.edges is not None:
                self.edges.wake(at_s)  # their last offers may be of the release before
        return out

    def _settle(self, at_s: float) -> None:
        """Resume flows and start work, until nothing more can happen now."""
        pipeline = self.node.pipeline
        dispatcher = self.dispatcher
        timers = dispatcher.timers
        while True:
            if pipeline.ended:
                attempt = pipeline.ended.popleft()
                assert isinstance(attempt.request, DeviceRequest)
                self._resume(attempt.request, attempt, at_s)
            elif self.own_requests:
                self._resume(self.own_requests.popleft(), None, at_s)
            # Before the next decision, which should see the backups.
            elif timers and min(timers.values()) <= at_s:
                due = min(timers, key=timers.__getitem__)
                del timers[due]
                self._resume(due, "timer", at_s)
            elif dispatcher.queues and (request := dispatcher.advance(at_s)) is not None:
                self._resume(request, "credit", at_s)
            # From attempts that have just started.
            elif pipeline.ended or (timers and min(timers.values()) <= at_s):
                continue
            else:
                if pipeline.scheduler.queued or at_s >= pipeline.scheduler.next_start_at_s:
                    pipeline.start_next(at_s)
                if not pipeline.ended:
                    return

    def _resume(self, request: DeviceRequest, signal: Signal | None, at_s: float) -> None:
        """Run a request's flow until it waits or ends. The signal None starts it."""
        try:
            if signal is None:
                request.flow = self._flow.serve(request)
                next(request.flow)
            elif request.flow is not None:
                request.flow.send(signal)
        except StopIteration as stop:
            self._end(request, stop.value, at_s)
        except Exception as exc:  # noqa: BLE001  # a bug ends only this request
            self.node.pipeline.note_fault(request.submit, exc)
            self._end(
                request, Failed("internal", "the request caused an error in the device"), at_s
            )

    def _end(self, request: DeviceRequest, end: Response | Failed | None, at_s: float) -> None:
        """End a request, cancel its attempts, and send its outcome.

        `end`: None if its client has cancelled it.
        """
        if isinstance(end, Failed):
            end = restore_first_round(request, at_s) or end
        request.flow = request.first_round = None
        request.caller.questions.discard(request.request_id)
        self._used_at_s = at_s
        self.dispatcher.forget(request)
        self._limiter.count(request)
        self.node.pipeline.finish(request, request.computed, at_s)
        if end is None or not request.sender:
            self.slo.count_cancellation(request, at_s)
            accounts.spend(self.ledger.balance.energy, self.outcomes.measure_joules(request))
            return

        self.dispatcher.note_end(request, end, at_s)
        outcome = self.outcomes.record_end(
            request, end, self._find_next_version(request.submit), at_s
        )
        self.slo.count_end(request, outcome)
        outputs = end.outputs if request.submit.with_output else NO_PAYLOAD
        self.node.out.append(
            Send(target="down", peer=request.sender, message=outcome, payload=outputs)
        )
        if (
            request.policy is not None
            and request.observation is not None
            and not request.caller.decides
        ):
            request.policy.observe(request.request_id, outcome)
        self._report(request.caller, outcome, request)

    def _report(
        self, caller: KnownClient, outcome: messages.Outcome, request: DeviceRequest | None
    ) -> None:
        for hook in self.node.pipeline.hooks.reporting:
            try:
                hook.on_outcome(caller, outcome, request)
            except Exception as exc:  # noqa: BLE001  # the client must get no second outcome
                self.node.pipeline.note_fault(hook, exc)

    # ------------------------------------------------------------ clients

    def _on_client_message(self, event: Received) -> None:
        node = self.node
        message = event.message
        self._used_at_s = event.at_s
        if isinstance(message, Submit):
            self._busy_until_s = heartbeat.extend_busy(
                self._busy_until_s, self._idle_after_s, event.at_s
            )
        if self._rest_s:
            self._set_rest(event.at_s)

        reply: messages.Message | None = None
        match message:
            case Submit():
                self._on_submit(event, message)
            case messages.Decided():
                if message.request_id in node.clients.find(event.peer, 0).questions:
                    self._resume(self.requests[message.request_id], message.decision, event.at_s)
                else:
                    node.counters[
                        "late_decisions"
                        if node.clients.find(event.peer, 0).decides
                        else "unexpected"
                    ] += 1
            case messages.Cancel():
                if (
                    request := self.requests.get(
                        make_local_id(node.clients.find(event.peer, 0).number, message.request_id)
                    )
                ) is not None:
                    node.counters["cancelled"] += 1
                    self._end(request, None, event.at_s)
            case StartEpisode():
                self._on_start_episode(event, message)
            case messages.ManifestQuery():
                node.out.append(self._answer_manifest_query(event.peer, message))
            case messages.StatusQuery():
                reply = self.status(message.request_id, event.at_s)
            case Work():
                node.counters["bad_input"] += 1
                text = "a device node expects Submit, got Work"
                reply = messages.Failure(
                    request_id=message.request_id,
                    client=message.client,
                    status="bad_input",
                    message=text,
                )
            case _:
                node.handle(event)

        if reply is not None:
            node.out.append(Send(target="down", peer=event.peer, message=reply))

    def _on_submit(self, event: Received, submit: Submit) -> None:
        caller = self.node.clients.note_request(event.peer, 0, event.at_s)
        request_id = make_local_id(caller.number, submit.request_id)
        if request_id in self.requests:
            self.node.counters["duplicates"] += 1
            return

        try:
            request = self.intake.build(request_id, submit, event, caller)
        except InvalidInput as exc:
            self._refuse(caller, submit, Failed("bad_input", str(exc)))
            return

        self.num_arrivals += 1
        request.gap_s = self.observer.count_arrival(event.at_s)
        refusal = self.intake.find_refusal()
        while refusal is None and (limit := self.intake.find_limit(request)) is not None:
            counter, text = limit
            self.node.counters[counter] += 1
            if (late := self.node.pipeline.find_late(request)) is not None:
                self._end(self.requests[late.request_id], Failed("overload", text), event.at_s)
            else:
                refusal = Failed("overload", text)

        if refusal is not None:
            self._refuse(caller, submit, refusal)
            return

        request.heartbeat_joules = self.outcomes.heartbeat_joules
        self.outcomes.heartbeat_joules = 0.0
        self.slo.watch(request)
        self._resume(request, None, event.at_s)

    def _make_room(self, peer: bytes, at_s: float) -> None:
        """End a client's newest late request, or else its oldest that has waited for half of its
        time.
        """
        late = (each for each in reversed(self.requests.values()) if each.is_late)
        unstarted = (each for each in self.requests.values() if not each.attempts)
        stale = (each for each in unstarted if each.due_at_s - at_s < each.deadline_s / 2)
        for request in itertools.chain(late, stale):
            if request.sender == peer:
                self.node.counters["refused_queue_full"] += 1
                text = "the request has waited too long, and a new one needed its connection"
                self._end(request, Failed("overload", text), at_s)
                return

    def _refuse(self, caller: KnownClient, submit: Submit, failed: Failed) -> None:
        outcome = self.outcomes.record_refusal(submit, failed, self._find_next_version(submit))
        self.slo.count_refusal(caller, outcome)
        self.node.out.append(Send(target="down", peer=caller.peer, message=outcome))
        self._report(caller, outcome, None)

    def _find_next_version(self, submit: Submit) -> str:
        """The version of the model to which the client should change.

        The result is empty if it need not change.
        """
        if not self.node.models.other_versions and submit.version == self.node.models.versions.get(
            submit.model
        ):
            return ""
        hosted = self.assigner.find_next_model(submit.model)
        if hosted is not None and submit.version not in ("", hosted.version):
            return hosted.version
        return ""

    def _answer_manifest_query(self, peer: bytes, query: messages.ManifestQuery) -> Send:
        """Send the manifest of the version that the client's next request should use."""
        hosted = self.assigner.find_next_model(query.model)
        if hosted is None:
            text = describe_unknown_name("model", query.model, self.node.models.names)
            return Send(
                target="down",
                peer=peer,
                message=messages.Refused(request_id=query.request_id, message=text),
            )

        return Send(
            target="down",
            peer=peer,
            message=messages.ManifestFound(request_id=query.request_id),
            payload=hosted.manifest_payload,
        )

    def _on_start_episode(self, event: Received, start: StartEpisode) -> None:
        caller = self.node.clients.find(event.peer, start.client)
        caller.has_episode = True
        caller.decides = start.decides
        for request in [
            each for each in self.requests.values() if each.caller.number == caller.number
        ]:
            self._end(request, Failed("peer_lost", "dropped: a new episode begins"), event.at_s)

        if self.node.start_episode(caller, start, event.at_s):
            self.observer.reset()
            self.outcomes.restart()
            self._busy_until_s = math.inf
            if not self.node.is_on_site:  # a site's accounts go on
                accounts.restart(self.ledger.balance)

    # ------------------------------------------------------------ servers, time and status

    def _on_event(self, event: Event) -> None:
        node = self.node
        match event:
            case Received(source="up", message=messages.Offer()) | Announced():
                self._choose_edge(event)
            case Received():
                if self.ledger.has_prices and isinstance(event.message, messages.Result):
                    self.ledger.charge_traffic(tcp_model.estimate_traffic(event.num_bytes))
                node.handle(event)
                # An edge will stop, or a former edge is still active and may have answered its last
                # request.
                has_news = isinstance(event.message, messages.Leaving) or len(
                    node.peers.active
                ) > 1 + len(node.peers.further)
                if has_news and event.source == "up":
                    self._choose_edge(event)
            case Tick():
                self.slo.count_overdue(event.at_s)
                if event.traffic_bytes:
                    self.ledger.correct_traffic(event.traffic_bytes)
                self._set_rest(event.at_s)
                node.handle(event)
                self._choose_edge(event)
            case FrontendFull():
                self._make_room(event.peer, event.at_s)
            case Inspected():
                if node.pipeline.record_inspection(event) is not None:
                    self._resume(self.requests[event.request_id], "inspected", event.at_s)
            case ConnectionChanged(source="up"):
                node.handle(event)
                self._choose_edge(event)
            case _:
                node.handle(event)

    def _choose_edge(self, event: Received | ConnectionChanged | Announced | Tick) -> None:
        """Change the edge if that is due.

        It happens before `_settle`, so that lost requests can use the new edge.
        """
        node = self.node
        before = node.peers.up
        if self.edges is not None:
            node.out += self.edges.handle(event)

        after = node.peers.up
        if before is None or after is None or after is before:
            return

        # The first choice of an edge replaces a connection without a name, and is no change.
        if after.name:
            node.counters["edge_changes"] += bool(before.name)

        self.observer.trends = Trends()
        node.out += node.episodes.change_edge(before.name, event.at_s)

    def _set_rest(self, at_s: float) -> None:
        """Fit the time between heartbeats and between reports to the requests and the budget."""
        has_job = self.observer.job is not None and self.observer.job.view(at_s) is not None
        if self._used_at_s is None or self.requests or has_job:
            self._used_at_s = at_s

        peers = self.node.peers.active
        # The budget sets the shortest rest. Few requests lengthen it, unless a training job runs.
        rest_s = accounts.compute_pause_s(
            self.ledger.balance, len(peers) * accounts.HEARTBEAT_BYTES
        )
        if at_s - self._used_at_s >= self._idle_after_s:
            rest_s = math.inf
        elif not has_job:
            rest_s = max(
                rest_s, heartbeat.choose_rest_s(self._busy_until_s, self._idle_after_s, at_s)
            )
        if rest_s <= self._period_s:
            rest_s = 0.0
        if rest_s == self._rest_s:
            return

        # The device wakes up.
        if rest_s < self._rest_s and self.edges is not None and (self.is_idle or not rest_s):
            self.edges.wake(at_s)

        self._rest_s = rest_s
        self.node.notify(RestChanged(rest_s, at_s))
        for peer in peers:
            peer.connection.set_rest(rest_s, at_s)

    @property
    def is_idle(self) -> bool:
        """Whether the device has not been used for a while, and so saves energy."""
        return self._rest_s == math.inf

    @property
    def next_tick_at_s(self) -> float:
        """When a Tick is due."""
        dispatcher = self.dispatcher
        return min(
            self.node.next_tick_at_s,
            dispatcher.retry_at_s if dispatcher.queues else math.inf,
            *dispatcher.timers.values(),
        )

    def status(self, request_id: int, at_s: float) -> StatusReport:
        """The node's status, with the ended requests and the edges.

        `request_id`: the id of the status query.
        """
        self.slo.count_overdue(at_s)
        report = self.node.status(request_id, at_s)
        own, *upstream = report.telemetry
        num_waiting = own.num_waiting + sum(map(len, self.dispatcher.queues.values()))
        return replace(
            report,
            telemetry=(replace(own, num_waiting=num_waiting), *upstream),
            decisions=self.outcomes.totals.decisions(),
            latencies=self.outcomes.totals.count_latencies(),
            edges=self.edges.list_views() if self.edges is not None else (),
            routes=self.edges.list_reports(at_s) if self.edges is not None else (),
        )
