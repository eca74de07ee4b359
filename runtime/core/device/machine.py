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
from drlctl.runtime.core.device.backups import Backups
from drlctl.runtime.core.device.borrowing import Borrowing
from drlctl.runtime.core.device.cascade import CascadeThresholds, restore_first_round
from drlctl.runtime.core.device.decider import Decider
from drlctl.runtime.core.device.degradation import LossLimiter
from drlctl.runtime.core.device.deliveries import Deliveries, Delivery
from drlctl.runtime.core.device.dispatcher import Dispatcher
from drlctl.runtime.core.device.failover import Failover
from drlctl.runtime.core.device.intake import Assigner, Intake
from drlctl.runtime.core.device.ledger import Ledger
from drlctl.runtime.core.device.lender import Lender
from drlctl.runtime.core.device.observer import Observer
from drlctl.runtime.core.device.outcomes import Outcomes, ReadPrediction, read_prediction
from drlctl.runtime.core.device.precedents import Precedents
from drlctl.runtime.core.device.request import DeviceRequest, Signal
from drlctl.runtime.core.device.request_flow import RequestFlow
from drlctl.runtime.core.device.routes import Routes
from drlctl.runtime.core.device.safety_net import SafetyNet
from drlctl.runtime.core.device.shedder import Shedder
from drlctl.runtime.core.device.slo import SloCounter
from drlctl.runtime.core.events import (
    Announced,
    Coded,
    ConnectionChanged,
    Drained,
    Event,
    FrontendFull,
    Inspected,
    Instruction,
    KeepRelease,
    NeighboursNamed,
    Received,
    Send,
    Shed,
    Tick,
)
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.peers import heartbeat, link_estimate
from drlctl.runtime.core.peers.connection import PROBE_WIRE_BYTES, Connection
from drlctl.runtime.core.peers.edge_choice import EdgeChoice
from drlctl.runtime.core.peers.neighbours import use_neighbours
from drlctl.runtime.core.plugins import RestChanged
from drlctl.runtime.core.policy import Fallback
from drlctl.runtime.core.request import Attempt, Failed, Response
from drlctl.runtime.core.topology import Topology
from drlctl.runtime.energy.radio import Radio
from drlctl.runtime.errors import InvalidInput, describe_unknown_name
from drlctl.runtime.messages import StartEpisode, StatusReport, Submit, Trends, Work, make_local_id
from drlctl.runtime.transport import tcp_model
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD


class DeviceMachine:
    """The state machine of a device: `handle` takes one event and returns instructions.

    Args:
        node: The parts that a device shares with servers, such as its queue and its peers.
        topology: The device's limits and power.
        assigner: Chooses the model version and the policy of each request.
        edges: Chooses among the edges; None if the device has no upstream node.
        fallback: Decides for the first model of a device without releases.
        read: Turns the outputs of an exit into a prediction.
        ledger: The accounts of an earlier run; None starts new ones.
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
        self.intake = Intake(node, assigner, self.ledger)
        self.slo = SloCounter(node, self.ledger, self.intake.streams)
        self._limiter = LossLimiter(node, self.ledger)
        backups = Backups(node, self._limiter)
        self.net = SafetyNet(node, backups, self._limiter)
        self._borrowing = Borrowing(node, self._limiter, self.net)
        failover = Failover(node, backups, self.net, self._limiter, self._borrowing)
        self.dispatcher = Dispatcher(node, backups, self.net, self.ledger, self._borrowing)
        self.shedder = Shedder(self.dispatcher.lag_guard, node.counters)
        routes = Routes(node, self.dispatcher, backups)
        self.observer = Observer(
            node, self.dispatcher, routes, self.net, radio=radio, ledger=self.ledger
        )
        self._precedents = Precedents(node, self.dispatcher, self.observer)
        self.thresholds = CascadeThresholds(node)
        self.decider = Decider(node, self._limiter, self.thresholds, fallback)
        self.outcomes = Outcomes(node, radio, self.ledger)
        self.lender = Lender(node, self.ledger, self.outcomes)
        self._deliveries = Deliveries()
        self.own_requests: deque[DeviceRequest] = deque()
        """Requests that features have made, such as audits.

        They start at the end of the event, and get no Outcome.
        """
        self._flow = RequestFlow(
            node,
            self.intake,
            self.dispatcher,
            self._precedents,
            self.observer,
            self.decider,
            failover,
            backups,
            self.net,
            self._limiter,
            self.thresholds,
            read,
        )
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
        node.pipeline.on_send = self._on_send
        self.configure(topology)

    def configure(self, topology: Topology) -> None:
        """Use this topology and the node's present NodeSpec from now on."""
        self.net.is_on = topology.hedge
        self.intake.configure(topology.max_in_flight)
        self.observer.configure(topology)
        self.decider.budget_s = topology.decision_budget_s
        self.outcomes.configure(topology.compute_power, topology.radio_power)
        self._rechecks_links = topology.recheck_links
        self._idle_after_s = topology.idle_after_s
        self._period_s = topology.telemetry_period_s
        self._silence_s = topology.silence_s
        self.lender.node.configure(self.node.spec)

    def _on_send(self, attempt: Attempt, send: Send) -> None:
        self.outcomes.charge_sending(attempt, send)
        self.net.note_send(attempt)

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
            if isinstance(event, Received) and event.is_from_neighbour:
                self._on_neighbour_message(event)
            elif isinstance(event, Received) and event.source == "down":
                self._on_client_message(event)
            elif not isinstance(event, Drained):  # that one only has the device settle
                self._on_event(event)
            if not (isinstance(event, Received) and event.may_wait):
                self._settle(at_s)
        except Exception as exc:  # noqa: BLE001  # whatever a message causes, the node goes on
            node.on_fault(event, exc)

        return self._take_instructions(at_s)

    def _take_instructions(self, at_s: float) -> list[Instruction]:
        """Empty the node's list of instructions, and charge the control messages among them."""
        out = self.node.out.copy()
        self.node.out.clear()
        for instruction in out:
            if isinstance(instruction, Send) and instruction.target == "up":
                if not isinstance(instruction.message, Work):  # the pipeline has charged Work
                    self.outcomes.charge_other(instruction, at_s)
            elif isinstance(instruction, KeepRelease) and self.edges is not None:
                self.edges.wake(at_s)  # their last offers may be of the release before
        return out + self.lender.take_instructions() if self.lender.node.out else out

    def _settle(self, at_s: float) -> None:
        """Resume flows and start work, until nothing more can happen now."""
        pipeline = self.node.pipeline
        scheduler = pipeline.scheduler
        while True:
            if self._resume_next(at_s):
                continue
            # An attempt that the dispatcher has just started may have failed, or be at risk.
            if pipeline.ended or self._has_due_timer(at_s):
                continue

            if self.node.peers.neighbours:
                self.lender.review(at_s)
            if scheduler.queued or at_s >= scheduler.next_start_at_s:
                pipeline.start_next(at_s)
            if not pipeline.ended:
                return

    def _resume_next(self, at_s: float) -> bool:
        """Resume one flow that has a signal, and return whether there was one."""
        ended = self.node.pipeline.ended
        if ended:
            attempt = ended.popleft()
            if isinstance(attempt.request, DeviceRequest):
                self._resume(attempt.request, attempt, at_s)
            else:
                self.lender.on_ended(attempt, at_s)
            return True

        if self.own_requests:
            self._resume(self.own_requests.popleft(), None, at_s)
            return True

        # Timers come before credits, so that the next decision sees the backups that they start.
        if self._has_due_timer(at_s):
            timers = self.dispatcher.timers
            due = min(timers, key=timers.__getitem__)
            del timers[due]
            self._resume(due, "timer", at_s)
            return True

        undecided = self.dispatcher.advance(at_s) if self.dispatcher.queues else None
        if undecided is not None:
            self._resume(undecided, "credit", at_s)
            return True

        return bool(self.net.insured) and self._start_backup(at_s)

    def _start_backup(self, at_s: float) -> bool:
        """Resume an insured request whose backup is due, and return whether there was one.

        Backups come last, so that they get only the workers that no decided attempt wants.
        """
        if self.node.pipeline.ended or self._has_due_timer(at_s):
            return False
        request = self.net.pick(at_s)
        if request is not None:
            self._resume(request, "backup", at_s)
        return request is not None

    def _has_due_timer(self, at_s: float) -> bool:
        timers = self.dispatcher.timers
        return bool(timers) and min(timers.values()) <= at_s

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
            failure = Failed("internal", "the request caused an error in the device")
            self._end(request, failure, at_s)

    def _end(self, request: DeviceRequest, end: Response | Failed | None, at_s: float) -> None:
        """End a request, cancel its attempts, and send its outcome.

        If its client has cancelled it, `end` is None and no outcome is sent.
        """
        if isinstance(end, Failed):
            kept = restore_first_round(request, at_s)  # a cascade may have kept a response
            if kept is not None:
                end = kept

        request.flow = request.first_round = None
        request.caller.questions.discard(request.request_id)
        self._used_at_s = at_s
        self.dispatcher.forget(request)
        self.net.note_end(request, at_s)
        self._precedents.note_end(request, at_s)
        self._limiter.count(request)
        is_own_request = not request.sender
        if end is not None and not is_own_request:
            self.observer.note_end(request, end, at_s)
        self.node.pipeline.finish(request, request.computed, at_s)

        if end is None or is_own_request:
            self.slo.count_cancellation(request, at_s)
            accounts.spend(self.ledger.balance.energy, self.outcomes.measure_joules(request))
        else:
            self.dispatcher.note_end(request, end, at_s)
            if isinstance(end, Response) and at_s <= request.due_at_s and not request.is_late:
                self._watch_links(request, at_s)
            self._send_outcome(request, end, at_s)

    def _watch_links(self, request: DeviceRequest, at_s: float) -> None:
        """Probe the slow links soon if the policy has kept a request off them.

        After a miss, the dispatcher has them tested.
        """
        is_decided = request.computed is not None and request.submit.decision is None
        if not (self._rechecks_links and is_decided):
            return
        was_sent = any(attempt.sent_bytes for attempt in request.attempts)
        for peer in self.node.peers.routes:
            up = peer.connection
            link_estimate.on_request_end(up.estimate, request.deadline_s, was_sent, at_s)
            up.plan_recheck(at_s)

    def _send_outcome(self, request: DeviceRequest, end: Response | Failed, at_s: float) -> None:
        """Send a request's outcome to its client, show it to the policy, and count it."""
        next_version = self._find_next_version(request.submit)
        outcome = self.outcomes.record_end(request, end, next_version, at_s)
        if request.submit.num_carried is not None:
            outcome = replace(outcome, carry_credits=self._limiter.grant_carrying(request, at_s))

        outputs = end.outputs if request.submit.with_output else NO_PAYLOAD
        self.node.out.append(
            Send(target="down", peer=request.sender, message=outcome, payload=outputs)
        )

        was_decided_here = request.observation is not None and not request.caller.decides
        if request.policy is not None and was_decided_here:
            request.policy.observe(request.request_id, outcome)

        if outcome.awaits_confirmation:
            self._deliveries.add(Delivery(request, outcome), at_s)
        else:
            self._count(request, outcome)

    def _count(self, request: DeviceRequest, outcome: messages.Outcome) -> None:
        """Count a request whose latency is final, and show it to the hooks."""
        self.outcomes.count(request, outcome)
        self.slo.count_end(request, outcome)
        self._report(request.caller, outcome, request)

    def _count_overdue(self, at_s: float) -> None:
        """Count the requests whose clients have neither a response nor confirmed one in time."""
        for delivery in self._deliveries.take_expired(at_s):
            self._count(*delivery)
        self.slo.count_overdue(at_s)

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
        self._note_use(message, event.at_s)

        match message:
            case Submit():
                self._on_submit(event, message)
            case messages.Decided():
                self._on_decided(event, message)
            case messages.Cancel():
                self._on_cancel(event, message)
            case messages.Confirmation():
                self._on_confirmation(event, message)
            case StartEpisode():
                self._on_start_episode(event, message)
            case messages.ManifestQuery():
                node.out.append(self._answer_manifest_query(event.peer, message))
            case messages.StatusQuery():
                status = self.status(message.request_id, event.at_s)
                node.out.append(Send(target="down", peer=event.peer, message=status))
            case Work():
                self._refuse_work(event.peer, message)
            case _:
                node.handle(event)

    def _note_use(self, message: messages.Message, at_s: float) -> None:
        """A client's message keeps the device awake, and a request also keeps it busy."""
        self._used_at_s = at_s
        if isinstance(message, Submit):
            self._busy_until_s = heartbeat.extend_busy(self._busy_until_s, self._idle_after_s, at_s)
        if self._rest_s:
            self._set_rest(at_s)

    def _on_decided(self, event: Received, decided: messages.Decided) -> None:
        caller = self.node.clients.find(event.peer, 0)
        if decided.request_id in caller.questions:
            self._resume(self.requests[decided.request_id], decided.decision, event.at_s)
        elif caller.decides:
            self.node.counters["late_decisions"] += 1
        else:
            self.node.counters["unexpected"] += 1

    def _on_cancel(self, event: Received, cancel: messages.Cancel) -> None:
        caller = self.node.clients.find(event.peer, 0)
        request_id = make_local_id(caller.number, cancel.request_id)
        if request_id in self.requests:
            self.node.counters["cancelled"] += 1
            self._end(self.requests[request_id], None, event.at_s)
        elif request_id in self._deliveries:
            self._count(*self._deliveries.give_up(request_id, event.at_s))

    def _on_confirmation(self, event: Received, confirmation: messages.Confirmation) -> None:
        caller = self.node.clients.find(event.peer, 0)
        request_id = make_local_id(caller.number, confirmation.request_id)
        if request_id in self._deliveries:
            self._count(*self._deliveries.confirm(request_id, confirmation.latency_s))

    def _refuse_work(self, peer: bytes, work: Work) -> None:
        """Reply to a sender that has mistaken the device for a server."""
        self.node.counters["bad_input"] += 1
        failure = messages.Failure(
            request_id=work.request_id,
            client=work.client,
            status="bad_input",
            message="a device node expects Submit, got Work",
        )
        self.node.out.append(Send(target="down", peer=peer, message=failure))

    def _on_submit(self, event: Received, submit: Submit) -> None:
        """Check a new request, and start its flow unless it is refused."""
        caller = self.node.clients.note_request(event.peer, 0, event.at_s)
        request_id = make_local_id(caller.number, submit.request_id)
        if request_id in self.requests or request_id in self._deliveries:
            self.node.counters["duplicates"] += 1
            return

        try:
            request = self.intake.build(request_id, submit, event, caller)
        except InvalidInput as exc:
            self._refuse(caller, submit, Failed("bad_input", str(exc)))
            return

        self.num_arrivals += 1
        request.gap_s = self.observer.count_arrival(event.at_s)
        self.lender.note_own_request(request.gap_s, event.at_s)
        refusal = self.intake.find_refusal()
        if refusal is None:
            refusal = self._evict_late_work(request, event.at_s)
        if refusal is not None:
            self._refuse(caller, submit, refusal)
            return

        request.heartbeat_joules = self.outcomes.heartbeat_joules
        self.outcomes.heartbeat_joules = 0.0
        self.slo.watch(request)
        self._resume(request, None, event.at_s)

    def _on_shed(self, event: Shed) -> None:
        """Count and report a request that a frontend has refused."""
        caller = self.node.clients.note_request(event.peer, 0, event.at_s)
        self._note_use(event.submit, event.at_s)
        self.num_arrivals += 1
        self.lender.note_own_request(self.observer.count_arrival(event.at_s), event.at_s)

        failed = self.shedder.shed(event.submit, event.lag_s, event.at_s)
        outcome = self.outcomes.record_refusal(event.submit, failed, next_version="")
        self.slo.count_shed(outcome)
        self.node.out.append(Send(target="down", peer=caller.peer, message=outcome))
        self._report(caller, outcome, None)

    def _evict_late_work(self, request: DeviceRequest, at_s: float) -> Failed | None:
        """End late requests until a new one fits the limits. Return its refusal if it cannot."""
        while (limit := self.intake.find_limit(request)) is not None:
            counter, text = limit
            self.node.counters[counter] += 1
            late = self.node.pipeline.find_late(request)
            if late is None:
                return Failed("overload", text)
            self._end(self.requests[late.request_id], Failed("overload", text), at_s)
        return None

    def _free_connection(self, peer: bytes, at_s: float) -> None:
        """End one request of a frontend that has no connection left for a new one.

        That is its newest late request, or else its oldest that has waited for half of its time.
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
        """The version of the model to which the client should change; empty if it need not."""
        models = self.node.models
        if not models.other_versions and submit.version == models.versions.get(submit.model):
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
        self.intake.streams.forget(caller.number)

        dropped = [each for each in self.requests.values() if each.caller.number == caller.number]
        for request in dropped:
            self._end(request, Failed("peer_lost", "dropped: a new episode begins"), event.at_s)

        if self.node.start_episode(caller, start, event.at_s):
            self.observer.reset()
            self.net.reset()
            self.outcomes.restart()
            self._busy_until_s = math.inf
            if not self.node.is_on_site:  # a site's accounts go on
                accounts.restart(self.ledger.balance)

    # ------------------------------------------------------------ neighbours

    def _on_neighbour_message(self, event: Received) -> None:
        """Let the lender answer, unless the owner has ended the sharing with this sender."""
        if any(event.member in ("", peer.label) for peer in self.node.peers.neighbours.values()):
            self.lender.on_message(event)

    def _on_neighbours_named(self, event: NeighboursNamed) -> None:
        """Share with exactly these devices, and end all work that involves another."""
        node = self.node
        for peer in node.peers.neighbours.values():
            if event.addresses.get(peer.label) != peer.name.decode():
                peer.connection.mark_lost("it is no longer a neighbour")
                node.give_up(peer, event.at_s)

        self.lender.keep_only(event.addresses, event.at_s)
        like = Connection(self._period_s, self._silence_s, bytes_of=node.down.bytes_of)
        node.out.append(use_neighbours(node.peers, event.addresses, like))

    def _set_rest_of_neighbours(self, at_s: float) -> None:
        rest_s = self._borrowing.choose_rest_s(self._rest_s, self._find_least_rest_s(), at_s)
        for peer in self.node.peers.neighbours.values():
            peer.connection.set_rest(rest_s, at_s)

    # ------------------------------------------------------------ servers, time and status

    def _on_event(self, event: Event) -> None:
        node = self.node
        match event:
            case Received(source="up", message=messages.Offer()) | Announced():
                self._choose_edge(event)
            case Received():
                self._on_server_message(event)
            case Tick():
                self._on_tick(event)
            case NeighboursNamed():
                self._on_neighbours_named(event)
            case Shed():
                self._on_shed(event)
            case FrontendFull():
                self._free_connection(event.peer, event.at_s)
            case Coded():
                node.pipeline.on_encoded(event)
            case Inspected():
                self._on_inspected(event)
            case ConnectionChanged(source="up"):
                node.handle(event)
                self._choose_edge(event)
            case _:
                node.handle(event)

    def _on_inspected(self, event: Inspected) -> None:
        if self.node.pipeline.record_inspection(event) is not None:
            self._resume(self.requests[event.request_id], "inspected", event.at_s)

    def _on_server_message(self, event: Received) -> None:
        is_echo = isinstance(event.message, messages.Pong) and bool(event.payload.frames)
        if self.ledger.has_prices and (is_echo or isinstance(event.message, messages.Result)):
            self.ledger.charge_traffic(tcp_model.estimate_traffic(event.num_bytes))
        self.node.handle(event)

        peers = self.node.peers
        is_leaving = isinstance(event.message, messages.Leaving)
        # A former edge stays active until it has answered its last request, which may be this one.
        has_former_edge = len(peers.active) > 1 + len(peers.further) + len(peers.neighbours)
        if event.source == "up" and (is_leaving or has_former_edge):
            self._choose_edge(event)

    def _on_tick(self, tick: Tick) -> None:
        self._count_overdue(tick.at_s)
        self.intake.streams.free(tick.at_s)
        if tick.traffic_bytes:
            self.ledger.correct_traffic(tick.traffic_bytes)
        self._set_rest(tick.at_s)
        if self.node.peers.neighbours:
            self._set_rest_of_neighbours(tick.at_s)
        active = self.node.peers.active
        pause_s = accounts.compute_pause_s(self.ledger.balance, len(active) * PROBE_WIRE_BYTES)
        for peer in active:
            peer.connection.heartbeat.probe_pause_s = pause_s
        self.node.handle(tick)
        self._choose_edge(tick)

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
            node.counters["edge_changes"] += 1 if before.name else 0

        self.observer.trends = Trends()
        node.out += node.episodes.change_edge(before.name, event.at_s)

    def _set_rest(self, at_s: float) -> None:
        """Fit the time between heartbeats and between reports to the requests and the budget."""
        has_job = self.observer.job is not None and self.observer.job.view(at_s) is not None
        if self._used_at_s is None or self.requests or has_job:
            self._used_at_s = at_s

        is_unused = at_s - self._used_at_s >= self._idle_after_s
        rest_s = math.inf if is_unused else self._choose_rest_s(at_s, has_job=has_job)
        if rest_s <= self._period_s:
            rest_s = 0.0
        if rest_s == self._rest_s:
            return

        wakes_up = rest_s < self._rest_s and (self.is_idle or rest_s == 0)
        if wakes_up and self.edges is not None:
            self.edges.wake(at_s)

        self._rest_s = rest_s
        self.node.notify(RestChanged(rest_s, at_s))
        for peer in self.node.peers.active:
            if not peer.connection.leads_to_neighbour:
                peer.connection.set_rest(rest_s, at_s)

    def _choose_rest_s(self, at_s: float, *, has_job: bool) -> float:
        """The time between heartbeats of a device that is in use.

        The traffic budget sets the shortest. Few requests lengthen it, unless a training job runs.
        """
        least_s = self._find_least_rest_s()
        if has_job:
            return least_s
        return max(least_s, heartbeat.choose_rest_s(self._busy_until_s, self._idle_after_s, at_s))

    def _find_least_rest_s(self) -> float:
        """The shortest time between heartbeats that the traffic budget allows.

        A neighbour counts twice, because the device also answers its heartbeats.
        """
        num_peers = len(self.node.peers.active) + len(self.node.peers.neighbours)
        return accounts.compute_pause_s(self.ledger.balance, num_peers * accounts.HEARTBEAT_BYTES)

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
            self.lender.next_tick_at_s,
            dispatcher.retry_at_s if dispatcher.queues else math.inf,
            self.net.next_at_s if self.net.insured else math.inf,
            *dispatcher.timers.values(),
        )

    def status(self, request_id: int, at_s: float) -> StatusReport:
        """The reply to the status query `request_id`, with the ended requests and the edges."""
        self._count_overdue(at_s)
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
