"""The state machine of a device. It has a NodeMachine, and passes each request of its clients through these parts:

    Submit --> Intake --> Observer --> Decider --> the node's pipeline --> Outcomes --> Outcome
                             ^------------ Lost ------------+
                                           Hedging ---------^  if the answer from above is overdue

While all machines are full or away, a request stays in the WaitingRoom: before its decision, and once more after a refusal.

With a filter or a cache, the input is inspected first. If the frame filter skips a frame, the device answers
at once. The device looks in the result cache after the decision, because the decision is part of the key.

The device enforces the deadline: clients get an answer by then, whatever the nodes above do. When a client starts an episode, its
unfinished requests fail at once (`peer_lost`), and the nodes above drop them without an answer.

The Ledger has the accounts of the owner's goals, and the Auditor computes some requests again. With few requests or a small budget,
the device sends few heartbeats and reports. This is called resting. Without clients the device becomes idle, until a client
sends a message.

In `handle`, `_on_event` turns an event into effects. `_act` follows each effect, such as Chosen or Lost, until only instructions are left.
Chosen: a request has its decision. Lost: a server, or the backup, gives no answer, but another way may. Finished and Failed: it has ended.

Each DeviceRequest has a Task, its state in the node's pipeline. `pipeline.hold` puts a task back among the unfinished ones.
`task.unsure` is the answer of a cascade's first model, while the next model is asked. A hedged request exists twice: the original
computes the backup, and its copy `request.overdue` waits for the server.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Protocol

import msgspec

from drlctl.runtime import accounts, messages
from drlctl.runtime.energy.radio import Radio
from drlctl.runtime.errors import describe_unknown_name
from drlctl.runtime.messages import JobView, Reason, StartEpisode, Status, StatusReport, Submit, Trends, Work, extract_client, make_local_id
from drlctl.runtime.node.device.auditor import Auditor
from drlctl.runtime.node.device.decider import Chosen, Decider, mark_as_fallback
from drlctl.runtime.node.device.hedging import Hedging
from drlctl.runtime.node.device.intake import Intake
from drlctl.runtime.node.device.ledger import Ledger
from drlctl.runtime.node.device.observer import Observer
from drlctl.runtime.node.device.outcomes import Outcomes, ReadAnswer, is_well_formed, read_answer, read_objects
from drlctl.runtime.node.device.request import DeviceRequest
from drlctl.runtime.node.device.waiting import WaitingRequest, WaitingRoom
from drlctl.runtime.node.machine import NodeMachine
from drlctl.runtime.protocol.events import (
    Announced,
    Computed,
    ComputedBatch,
    ConnectionChanged,
    Event,
    Inspected,
    Instruction,
    KeepRelease,
    Received,
    Send,
    Tick,
    Undelivered,
)
from drlctl.runtime.protocol.peers import heartbeat
from drlctl.runtime.protocol.peers.edge_choice import EdgeChoice
from drlctl.runtime.protocol.policy import Fallback
from drlctl.runtime.protocol.reports.feedback import PINGS_PER_REPORT, REPORT_PERIOD_S
from drlctl.runtime.protocol.reuse.streams import ExitAnswer, Streams
from drlctl.runtime.protocol.task import Effect, Failed, Finished, Lost
from drlctl.runtime.topology import Topology
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD, Payload

Effects = Sequence[Effect | Chosen]
REFUSALS = ("overload", "deadline")


class ObservedJob(Protocol):
    """The training job beside a device's requests, as policies see and control it."""

    def view(self, at_s: float) -> JobView | None:
        """The state of the training job; None if there is no job."""

    def set_tau(self, tau: int, at_s: float) -> list[Instruction]:
        """Apply the `tau` of a decision to the training job."""


def _may_make_room(event: Event) -> bool:
    """Whether the event can show that a machine has room for a waiting request."""
    if isinstance(event, Received):
        return isinstance(event.message, messages.Result | messages.Pong)
    return isinstance(event, Computed | ComputedBatch)


class DeviceMachine:
    """A device with the limits and the power of a topology. `edges`: None if it has no node above. The other arguments go to its parts."""

    def __init__(
        self,
        node: NodeMachine,
        topology: Topology,
        *,
        edges: EdgeChoice | None = None,
        controller: str = "",
        fallback: Fallback | None = None,
        streams: Streams | None = None,
        read: ReadAnswer = read_answer,
        ledger: Ledger | None = None,
    ) -> None:
        self.node = node
        self.job: ObservedJob = node.training
        self.requests: dict[int, DeviceRequest] = {}
        """The unfinished requests by local id."""
        self._edges = edges
        self._read = read
        self._radio = Radio(topology.radio_power)
        self._idle_after_s = topology.idle_after_s
        self._used_at_s: float | None = None
        """When a client last sent a message, or the device last had work."""
        self._period_s = topology.telemetry_period_s
        self._busy_until_s = math.inf
        """Until when the recent requests keep the device from resting; infinite before the first request."""
        self._rest_s = 0.0
        """The time between two heartbeats while the device rests; 0 without a rest, and infinite while it is idle."""
        self.ledger = ledger or Ledger()
        self._auditor = Auditor(node, self.requests, self.ledger)
        self.intake = Intake(node, topology.max_in_flight, streams, self.ledger)
        self.observer = Observer(node, topology, self.requests, self._radio, self.ledger)
        self.decider = Decider(
            node, self.requests, controller, fallback, topology.decision_budget_s, topology.max_in_flight, edges, self.ledger, self._auditor
        )
        self.hedging = Hedging(node, self.requests, hedges=topology.hedge)
        self._waiting = WaitingRoom(node, self.requests, self.hedging)
        self.outcomes = Outcomes(node, topology.compute_power, self._radio)

    def handle(self, event: Event) -> list[Instruction]:
        """Process one event, and return the instructions that follow from it. An error ends only that event."""
        node = self.node
        out: list[Instruction] = []
        try:
            self.ledger.advance(node.limits.goals, event.at_s)
            if expired := node.pipeline.expire(event.at_s):
                out += self._act(expired, event.at_s)
            effects = self._on_event(event)
            if isinstance(event, Computed):  # a request that must come back sees the queue with the next job started
                effects = [*node.pipeline.start_next(event.at_s), *effects]
            out += self._act(effects, event.at_s)
            while (overdue := self.hedging.take_overdue(event.at_s)) is not None:
                out += self._act([self._hedge(overdue, event.at_s)], event.at_s)
            if _may_make_room(event) or event.at_s >= self._waiting.next_tick_at_s:
                # The device is usually the slowest machine, so it gets the request with the most time.
                for waiting, has_room in self._waiting.take_all(event.at_s, newest_first=isinstance(event, Computed | ComputedBatch)):
                    out += self._act(self._end_wait(waiting, has_room, event.at_s), event.at_s)
            if (audit := self._auditor.take_next(self.observer.sizes, event.at_s)) is not None:
                self.requests[audit.task.request_id] = audit
                out += self._act(self._decide(audit, event.at_s), event.at_s)
            if node.scheduler.may_start:
                out[:0] = self._act(node.pipeline.start_next(event.at_s), event.at_s)  # start the worker before messages are sent
        except Exception as exc:  # noqa: BLE001  # whatever a message causes, the node goes on
            out += node.on_fault(event, exc)
            for request_id in self.requests.keys() - node.pipeline.tasks.keys():  # their tasks ended in the same event
                del self.requests[request_id]
                self._waiting.forget(request_id)
        return out

    def _on_event(self, event: Event) -> Effects:
        match event:
            case Received():
                if event.source == "down":
                    self._wake(event)
                elif isinstance(event.message, messages.Result):
                    self.ledger.charge_traffic(accounts.estimate_traffic(event.num_bytes))
                return self._on_message(event)
            case Tick():
                if event.traffic_bytes:
                    self.ledger.correct_traffic(event.traffic_bytes)
                self._set_rest(event.at_s)
                return [*self.decider.tick(event.at_s, self._rest_s), *self.node.handle(event), *self._choose_edge(event)]
            case Inspected():
                return self._on_inspected(event)
            case Undelivered(target="controller"):
                return []
            case ConnectionChanged(source="controller"):
                self.decider.on_connection(event)
                return self.node.handle(event)
            case ConnectionChanged():
                return [*self.node.handle(event), *self._choose_edge(event)]
            case Announced():
                return self._choose_edge(event)
        return self.node.handle(event)

    def _answer_manifest_query(self, peer: bytes, query: messages.ManifestQuery) -> Send:
        """Send the manifest of the version that the client's next request should use."""
        hosted = self.decider.policies.find_next_model(query.model)
        if hosted is None:
            text = describe_unknown_name("model", query.model, self.node.models.names)
            return Send(target="down", peer=peer, message=messages.Refused(request_id=query.request_id, message=text))
        return Send(target="down", peer=peer, message=messages.ManifestFound(request_id=query.request_id), payload=hosted.manifest_payload)

    def _on_message(self, event: Received) -> Effects:
        match event.source, event.message:
            case "up", messages.Offer():
                return self._choose_edge(event)
            # an edge will stop, or a former edge is still active and may have answered its last request
            case "up", message if isinstance(message, messages.Leaving) or len(self.node.peers.active) > 1 + len(self.node.peers.further):
                return [*self.node.handle(event), *self._choose_edge(event)]
            case "down", Submit() as submit:
                return [*self._give_way(event.at_s), *self._on_submit(event, submit)]
            case "down", messages.Decided() as answer:
                return self.decider.on_answer(event.peer, answer)
            case "controller", messages.Rollout() as rollout:
                self.decider.on_rollout(rollout, event.at_s)
                return self.node.releases.on_rollout(rollout, event.at_s)
            case "down", messages.ManifestQuery() as query:
                return [self._answer_manifest_query(event.peer, query)]
            case "down", StartEpisode() as start:
                return self._on_start_episode(event, start)
            case "down", messages.StatusQuery(request_id=request_id):
                return [Send(target="down", peer=event.peer, message=self.status(request_id, event.at_s))]
            case "down", Work(request_id=request_id, client=client):
                self.node.counters["bad_input"] += 1
                text = "a device node expects Submit, got Work"
                failure = messages.Failure(request_id=request_id, client=client, status="bad_input", message=text)
                return [Send(target="down", peer=event.peer, message=failure)]
        return self.node.handle(event)

    def _act(self, effects: Effects, at_s: float) -> list[Instruction]:
        """Turn what happened to requests into instructions."""
        out: list[Instruction] = []
        for effect in effects:
            match effect:
                case Send():
                    self._note_send(effect, at_s)
                    out.append(effect)
                case Chosen():
                    out += self._act(self._carry_out(effect, at_s), at_s)
                case Finished() | Failed() if (audit := self._auditor.running) is not None and effect.task is audit.task:
                    self._end_audit(audit, effect, at_s)
                case Finished():
                    out += self._on_finished(effect, at_s)
                case Failed():
                    out += self._act(self._on_failed(effect, at_s), at_s)
                case Lost():
                    out += self._act(self._on_lost(effect, at_s), at_s)
                case KeepRelease() if self._edges is not None:
                    self._edges.wake(at_s)  # their last offers may be of the release before
                    out.append(effect)
                case _:
                    out.append(effect)
        return out

    def _note_send(self, send: Send, at_s: float) -> None:
        """Charge the traffic and the radio energy of a message, and let hedging watch a request that goes up."""
        if send.target == "up" and send.num_bytes:
            self.ledger.charge_traffic(accounts.estimate_traffic(send.num_bytes))
        elif isinstance(send.message, messages.Ping):
            self.ledger.charge_traffic(accounts.HEARTBEAT_BYTES)
        if isinstance(send.message, Work):
            request = self.requests[send.request_id]
            self.outcomes.charge_sending(request, send, at_s)
            self.hedging.watch_sent(request, at_s)
        elif isinstance(send.message, messages.Ping):
            accounts.spend(self.ledger.balance.energy, self.outcomes.charge_heartbeat(at_s))

    # ------------------------------------------------------------ a request, step by step

    def _on_submit(self, event: Received, submit: Submit) -> Effects:
        client = self.node.clients.note_request(event.peer, 0, event.at_s)
        request_id = make_local_id(client.number, submit.request_id)
        if request_id in self.requests:
            self.node.counters["duplicates"] += 1
            return []
        assigned = self.decider.policies.assign(submit.model, submit.version, takes_turns=not client.has_episode)
        refusal = self.intake.find_refusal(submit, event.payload, assigned)
        if refusal is None or refusal[0] == "overload":
            self.observer.count_arrival(event.at_s)
        if refusal is not None:
            outcome = self.outcomes.record_refusal(submit, *refusal, self._find_next_version(submit))
            self._count(request_id, outcome)
            return [Send(target="down", peer=event.peer, message=outcome)]
        assert assigned is not None, "a request without a model is refused"
        assigned.hosted.allowance = self._auditor.find_allowance(assigned.hosted)
        if assigned.policy is not None:
            assigned.policy.keep_to(assigned.hosted.manifest, assigned.hosted.allowance)
        request = self.requests[request_id] = self.intake.accept(request_id, submit, event, assigned)
        request.is_of_application = not client.has_episode
        self.decider.earn_retry()
        self.outcomes.assign_heartbeats(request)
        inspection = self.intake.plan_inspection(request)
        if inspection is not None:
            return [inspection]
        return self._decide_or_wait(request, event.at_s)

    def _find_next_version(self, submit: Submit) -> str:
        """The version of the model to which the client should change; empty if it need not change."""
        hosted = self.decider.policies.find_next_model(submit.model)
        if hosted is not None and submit.version not in ("", hosted.version):
            return hosted.version
        return ""

    def _on_inspected(self, event: Inspected) -> Effects:
        task = self.node.pipeline.record_inspection(event)
        if task is None:
            return []
        if event.error:
            return self.node.pipeline.fail(task, "bad_input", event.error)
        request = self.requests[task.request_id]
        last = self.intake.skip(request, event)
        if last is None:
            return self._decide_or_wait(request, event.at_s)
        return [self._answer(request, "ok", "", event.at_s, last, last.outputs if request.submit.with_output else NO_PAYLOAD)]

    def _may_wait(self, request: DeviceRequest) -> bool:
        return request.is_of_application and self.hedging.hedges and request.submit.decision is None

    def _decide_or_wait(self, request: DeviceRequest, at_s: float) -> Effects:
        """With a cache, the decision comes first, because a cached answer needs no room."""
        if self._may_wait(request) and not self.node.cache.in_use and self._waiting.keep(request, at_s):
            return []
        return self._decide(request, at_s)

    def _decide(self, request: DeviceRequest, at_s: float) -> Effects:
        """Get a decision. The request continues in `_carry_out`: at once, or when the client has answered."""
        if request.submit.decision is not None:
            request.asked_at_s = at_s
            self.observer.routes.choose_unseen(request, at_s)
            return [Chosen(request, request.submit.decision, "client")]
        return self.decider.decide(request, self._observe(request, at_s), at_s)

    def _observe(self, request: DeviceRequest, at_s: float) -> messages.Observation:
        observation = self.observer.observe(request, self.job.view(at_s), at_s)
        self.observer.update_trends(observation, at_s)
        return observation

    def _carry_out(self, chosen: Chosen, at_s: float) -> Effects:
        """Act on a decision: take its route, then answer from the cache, or start the request, or hold it back if it would be late."""
        pipeline = self.node.pipeline
        request = chosen.request
        task = request.task
        route = chosen.decision.route
        task.decision = decision = msgspec.structs.replace(chosen.decision, route="") if route else chosen.decision
        task.ready_at_s = request.decided_at_s = at_s
        request.decided_by = chosen.decided_by
        # From here on the task has the route, and not its decision. A request that stays on the device needs none.
        if route and decision.cuts[0] < task.hosted.manifest.end(decision) and not self.observer.routes.take(task, route):
            return [
                Lost(task, f"the device has no route {route!r}, only {', '.join(peer.label for peer in self.node.peers.routes) or 'none'}")
            ]
        task.decision = decision = self.observer.routes.adapt_decision(task, decision)
        self.observer.note_load(request, decision, at_s)
        tau = self.job.set_tau(decision.tau, at_s) if decision.tau is not None else []
        if task.unsure is not None:  # a cascade has stopped waiting for its next model, so the unsure answer counts
            pipeline.remove(task)
            task.question = None  # the cache must not repeat it
            return [Finished(task, task.unsure, 0)]
        if recalled := pipeline.recall(task, decision, 0, at_s):
            return [*tau, *recalled]
        refusal = self.observer.refuse_if_late_above(request, decision, at_s)
        if refusal is None or task.hosted.manifest.has_own_answer(decision):  # a cascade's first model answers, however late a server is
            return [*tau, *pipeline.run(task, decision, at_s)]
        return [*tau, pipeline.withhold(task, refusal)]

    def _on_failed(self, failed: Failed, at_s: float) -> Effects:
        """End a request. After its first refusal it may wait for room, or go back to its policy if the device's queue has dropped it."""
        task = failed.task
        request = self.requests[task.request_id]
        if failed.status in REFUSALS and self._may_wait(request) and not request.was_refused and request.overdue is None:
            request.was_refused = True
            if self._waiting.keep(request, at_s, failed):
                return []
            if task.state == "queued" and request.decided_at_s < at_s < task.expires_at_s:
                return self._decide_again(request, at_s)
        return [self._answer(request, failed.status, failed.message, at_s)]

    def _end_wait(self, waiting: WaitingRequest, has_room: bool, at_s: float) -> Effects:
        """Decide a request that has waited, or refuse it."""
        request, refusal, _ = waiting
        if has_room and refusal is None:
            return self._decide(request, at_s)
        if has_room and self.decider.spend_retry(request):
            # After a refusal, the waiting room has only a copy of the request.
            return self._decide_again(self.requests[request.task.request_id], at_s)
        self.node.pipeline.remove(request.task)
        if refusal is not None:
            return [self._answer(request, refusal.status, refusal.message, at_s)]
        self.decider.leave_undecided(request, self._observe(request, at_s), at_s)
        return [self._answer(request, "overload", "no machine had room for the request in time", at_s)]

    def _decide_again(self, request: DeviceRequest, at_s: float) -> Effects:
        self.node.counters["decided_again"] += 1
        request.failed_on = ()
        self._begin_again(request, at_s)
        self.node.pipeline.hold(request.task)
        return self._decide(request, at_s)

    def _on_lost(self, lost: Lost, at_s: float) -> Effects:
        """A tier above, or the device's backup, gives no answer."""
        request = self.requests[lost.task.request_id]
        if lost.task.unsure is not None:
            return [self._hedge(request, at_s)]
        if lost.task.state == "overdue":  # the server gives no answer, but the device computes its backup already
            return []
        if request.overdue is not None:  # the device's backup has failed, so the request waits for the server again
            self.outcomes.charge_backup(request, request.overdue, at_s)
            self.requests[lost.task.request_id] = request.overdue
            self.node.pipeline.hold(request.overdue.task)
            request.overdue.task.state = "above"
            return []
        if (chosen := self._try_elsewhere(request, lost.status, at_s)) is not None:
            return [chosen]
        return self.node.pipeline.fail(lost.task, lost.status, lost.message)

    def _try_elsewhere(self, request: DeviceRequest, status: Status, at_s: float) -> Chosen | None:
        """Decide a request again, for another server or for the device. None if its client has decided it, or nobody can answer in time."""
        task = request.task
        is_refused = status in REFUSALS
        if request.submit.decision is not None or at_s >= task.expires_at_s or (is_refused and not self.hedging.hedges):
            return None
        reason: Reason = "peer_lost"
        has_choice = True  # whether the fallback rule may choose a way; else the device computes its backup
        if status != "peer_lost":  # a server's failure counts like its refusal
            reason = "refused"
            has_choice = self.observer.routes.exclude(request)
        has_choice = has_choice and self.decider.may_decide_again(request)
        if reason == "refused" and not has_choice and not self.hedging.may_try(request, at_s):
            return None
        self.node.counters["decided_again"] += 1
        self._begin_again(request, at_s)
        backup = self.hedging.decide_backup(task, at_s)
        if has_choice:
            chosen = self.decider.decide_alone(request, self.observer.observe(request, self.job.view(at_s), at_s), reason, backup)
            if not self.observer.routes.has_failed(request, chosen.decision):
                return chosen
        return mark_as_fallback(request, backup, reason)

    def _hedge(self, request: DeviceRequest, at_s: float) -> Chosen:
        self.node.counters["overdue"] += 1
        self._begin_again(request, at_s)
        return mark_as_fallback(request, self.hedging.decide_backup(request.task, at_s), "overdue")

    def _begin_again(self, request: DeviceRequest, at_s: float) -> None:
        self.outcomes.charge_lost_work(request, at_s)
        request.num_losses += 1
        request.first_decision = request.first_decision or request.task.decision
        request.clear_load()
        request.task.begin_again(request.input)

    def _read_answer(self, finished: Finished) -> ExitAnswer | None:
        task = finished.task
        assert task.decision is not None, "a task finishes after its decision"
        read = read_objects if task.wants_objects else self._read
        return read(task.hosted.manifest, task.decision.variant, finished.exit, finished.logits)

    def _on_finished(self, finished: Finished, at_s: float) -> list[Instruction]:
        """Answer the client. After an invalid output, the request first tries its backup, its unsure answer or another node."""
        task = finished.task
        request = self.requests[task.request_id]
        assert task.decision is not None, "a task finishes after its decision"
        answer = self._read_answer(finished)
        self.observer.routes.judge(request, task, at_s, is_valid=answer is not None)
        cancelled = []
        if request.overdue is not None and task is request.overdue.task:  # the server has answered before the device's backup
            if answer is None:  # the device goes on computing
                self.node.pipeline.hold(request.task)
                return []
            self.outcomes.charge_backup(request, request.overdue, at_s)
            cancelled = self.node.scheduler.cancel(request.task)
            request = request.overdue
        # From here on, an `answer` of None is an invalid output. `answered_at_s` is set if that came from a server.
        if answer is None and task.unsure is not None and finished.logits is not task.unsure:
            self.node.pipeline.hold(task)
            return self._act([Lost(task, "")], at_s)
        if answer is None and task.answered_at_s and (chosen := self._try_elsewhere(request, "internal", at_s)):
            self.node.pipeline.hold(task)
            return self._act([chosen], at_s)
        outputs = finished.logits if request.submit.with_output else NO_PAYLOAD
        if (
            answer is None
            and request.has_own_floats
            and is_well_formed(task.hosted.manifest, task.decision.variant, finished.exit, finished.logits)
        ):
            return [self._answer(request, "bad_input", "the model has no finite answer to these values", at_s, output=outputs)]
        if answer is None:
            return [self._answer(request, "internal", "the exit's answer has the wrong type or shape, or is not finite", at_s)]
        self.node.cache.keep(task, finished.logits, finished.exit, at_s)
        self.intake.keep_answer(request, answer, outputs)
        self._auditor.sample(request, finished.logits)
        return [*cancelled, self._answer(request, "ok", "", at_s, answer, outputs)]

    def _answer(
        self,
        request: DeviceRequest,
        status: Status,
        message: str,
        at_s: float,
        answer: ExitAnswer | None = None,
        output: Payload = NO_PAYLOAD,
    ) -> Send:
        task = request.task
        del self.requests[task.request_id]
        self.hedging.stop_watching(request)
        self._waiting.forget(task.request_id)
        self._used_at_s = at_s
        outcome = self.outcomes.record_end(request, status, message, answer, self._find_next_version(request.submit), at_s)
        if task.decision is not None:
            self.observer.sizes.record(task.hosted, task.decision, *outcome.link_bytes)
        self._count(task.request_id, outcome, request)
        return Send(target="down", peer=task.sender, message=outcome, payload=output)

    def _count(self, request_id: int, outcome: messages.Outcome, request: DeviceRequest | None = None) -> None:
        """Charge and report an ended request. On a site, the misses of an experiment are not the application's."""
        client = self.node.clients.get(extract_client(request_id))
        # `_note_send` has charged the heartbeats already.
        joules = outcome.energy_joules - (request.heartbeat_joules if request else 0.0)
        accounts.charge_energy(self.ledger.balance, joules, outcome.status == "ok" and outcome.reused == "no")
        if outcome.status != "bad_input" and not (client and client.has_episode and self.node.releases.present.ref):
            accounts.count_request(self.ledger.balance, outcome.status != "ok")
        self.decider.record_outcome(request_id, outcome, request)

    # ------------------------------------------------------------ audits

    def _give_way(self, at_s: float) -> Effects:
        """Stop an audit that occupies the device, because a request has come."""
        audit = self._auditor.running
        if audit is None or audit.task.handed_at_s or self._auditor.is_urgent:  # `handed_at_s`: it has gone to a server
            return []
        cancelled = self.node.scheduler.cancel(audit.task)
        self.node.pipeline.remove(audit.task)
        self._end_audit(audit, None, at_s)
        return cancelled

    def _end_audit(self, audit: DeviceRequest, end: Effect | None, at_s: float) -> None:
        del self.requests[audit.task.request_id]
        accounts.spend(self.ledger.balance.energy, self.outcomes.measure_joules(audit, at_s))
        if isinstance(end, Finished) and self._read_answer(end) is not None:
            self._auditor.compare(audit.task, end.logits)

    # ------------------------------------------------------------ edges, episodes, time and status

    def _choose_edge(self, event: Received | ConnectionChanged | Announced | Tick) -> list[Instruction]:
        """Change the edge if that is due. It happens before `_act`, so that lost requests can use the new edge."""
        before = self.node.peers.up
        out = self._edges.handle(event) if self._edges is not None else []
        after = self.node.peers.up
        if before is None or after is None or after is before:
            return out
        if after.name:  # the first choice of an edge replaces a connection without a name, and is no change
            self.node.counters["edge_changes"] += bool(before.name)
        self.observer.trends = Trends()
        return [*out, *self.node.training.on_upstream_lost(event.at_s), *self.node.episodes.change_edge(before.name, event.at_s)]

    def _on_start_episode(self, event: Received, start: StartEpisode) -> Effects:
        client = self.node.clients.find(event.peer, start.client)
        client.has_episode = True
        client.decides = start.decides
        dropped = [request for request_id, request in self.requests.items() if extract_client(request_id) == client.number]
        failures = [self._answer(request, "peer_lost", "dropped: a new episode begins", event.at_s) for request in dropped]
        if self.intake.streams is not None:
            self.intake.streams.forget(client.number)
        started, is_reset = self.node.start_episode(client, start, event.at_s)
        if is_reset:
            self.observer.reset()
            self.outcomes.restart()
            self._busy_until_s = math.inf
            if self.node.releases.present.ref is None:  # a site's accounts go on
                accounts.restart(self.ledger.balance)
        return [*failures, *started]

    def _wake(self, event: Received) -> None:
        self._used_at_s = event.at_s
        if isinstance(event.message, Submit):
            self._busy_until_s = heartbeat.extend_busy(self._busy_until_s, self._idle_after_s, event.at_s)
        if self._rest_s:
            self._set_rest(event.at_s)

    def _set_rest(self, at_s: float) -> None:
        """Fit the time between heartbeats and between reports to the requests and the budget."""
        has_job = self.job.view(at_s) is not None
        if self._used_at_s is None or self.requests or has_job:
            self._used_at_s = at_s
        peers = self.node.peers.active
        # The budget sets the shortest rest. Few requests lengthen it, unless a training job runs.
        rest_s = accounts.compute_pause_s(self.ledger.balance, len(peers) * accounts.HEARTBEAT_BYTES)
        if at_s - self._used_at_s >= self._idle_after_s:
            rest_s = math.inf
        elif not has_job:
            rest_s = max(rest_s, heartbeat.choose_rest_s(self._busy_until_s, self._idle_after_s, at_s))
        if rest_s <= self._period_s:
            rest_s = 0.0
        if rest_s < self._rest_s:  # the device wakes up; `is_idle` still tells the state before
            self.decider.report_at(at_s + (REPORT_PERIOD_S if self.is_idle else PINGS_PER_REPORT * rest_s))
            if self._edges is not None and (self.is_idle or not rest_s):
                self._edges.wake(at_s)
        self._rest_s = rest_s
        for peer in peers:
            peer.connection.set_rest(rest_s, at_s)

    @property
    def is_idle(self) -> bool:
        """Whether the device has not been used for a while, and so saves energy."""
        return self._rest_s == math.inf

    @property
    def next_tick_at_s(self) -> float:
        """When a Tick is due."""
        return min(self.decider.next_tick_at_s, self.hedging.next_tick_at_s, self._waiting.next_tick_at_s, self.node.next_tick_at_s)

    def status(self, request_id: int, at_s: float) -> StatusReport:
        """The node's status, with the ended requests and the edges. `request_id`: the id of the status query."""
        report = self.node.status(request_id, at_s)
        return msgspec.structs.replace(
            report,
            counters={**report.counters, **(self.intake.streams.get_counters() if self.intake.streams is not None else {})},
            decisions=self.outcomes.totals.decisions(),
            latencies=self.outcomes.totals.count_latencies(),
            drift=self.decider.drift,
            goals=self.decider.view_goals(at_s),
            policy=self.decider.view,
            edges=self._edges.list_views() if self._edges is not None else (),
            routes=self._edges.list_reports(at_s) if self._edges is not None else (),
        )
