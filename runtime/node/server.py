"""The state machine of an edge or a cloud: receives Work, and answers it with a Result or a Failure.

    Work --Ack--> [cache] --> this node's pipeline --> Result or Failure

`NodeMachine` (machine.py) has the parts that all tiers share, and gets the events that are not handled here. Its pipeline returns effects:
instructions, and news that a Task has finished, failed or lost the node above. `_act` turns that news into answers.
`Service` (service.py) makes offers to devices, and moves them to another edge.

A node without a request's version of the model counts as lost for that model's requests (`peer_lost`). Senders know its version from its
telemetry. Work carries the version too, because a node may have restarted since its last report.
"""

from __future__ import annotations

import msgspec

from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import (
    Ack,
    Failure,
    Leaving,
    NodeReport,
    OfferQuery,
    Result,
    Rollout,
    ServiceQuery,
    Status,
    StatusQuery,
    StatusReport,
    Work,
)
from drlctl.runtime.messages.common import extract_request_id, make_local_id
from drlctl.runtime.node.machine import NodeMachine
from drlctl.runtime.node.pipeline import is_encoded
from drlctl.runtime.node.service import Service
from drlctl.runtime.protocol.events import ConnectionChanged, Event, Inspected, Instruction, Received, ReleaseLoaded, Send, Tick
from drlctl.runtime.protocol.identity import HostedModel, describe_other_version
from drlctl.runtime.protocol.task import Effect, Failed, Finished, Lost, Task
from drlctl.runtime.transport.codecs.payload import Payload


class ServerMachine:
    """The state machine of an edge or a cloud.

    `controller`: the address of the controller whose releases it follows; empty for none.
    """

    def __init__(self, node: NodeMachine, controller: str) -> None:
        self.node = node
        self._service = Service(node)
        self._controller = controller.encode()
        self._is_open = False
        """Whether there is a connection to the controller."""

    def handle(self, event: Event) -> list[Instruction]:
        """Process one event, and return the instructions that follow from it. An error ends only that event."""
        node = self.node
        out: list[Instruction] = []
        try:
            if expired := node.pipeline.expire(event.at_s):
                out += self._act(expired, event.at_s)
            out += self._act(self._on_event(event), event.at_s)
            if node.scheduler.may_start:
                out[:0] = self._act(node.pipeline.start_next(event.at_s), event.at_s)  # start the worker before messages are sent
        except Exception as exc:  # noqa: BLE001  # whatever a message causes, the node goes on
            out += node.on_fault(event, exc)
        return out

    def _on_event(self, event: Event) -> list[Effect]:
        if isinstance(event, Received):
            if event.source == "controller" and isinstance(event.message, Rollout):
                return self._follow(event.message, event.at_s)
            match message := event.message if event.source == "down" else None:
                case Work():
                    return self._on_work(event, message)
                case StatusQuery():
                    return [Send(target="down", peer=event.peer, message=self.status(message.request_id, event.at_s))]
                case Leaving():  # the NodeMachine gets it too, in the last line
                    self._service.release(event.peer, event.at_s)
                # A cloud only makes offers, which devices need for the direct route.
                case _ if isinstance(message, ServiceQuery) and (self.node.identity.tier == "edge" or isinstance(message, OfferQuery)):
                    return [*self._service.on_query(event.peer, message, event.at_s)]
        elif isinstance(event, Inspected):
            return self._on_inspected(event)
        elif isinstance(event, ConnectionChanged) and event.source == "controller":
            return self._on_controller(event)
        elif isinstance(event, ReleaseLoaded) or (isinstance(event, Tick) and event.memory_bytes):  # one Tick a second has the memory
            return [*self.node.handle(event), *self._service.follow_release(event.at_s), *self._report()]
        return self.node.handle(event)

    def _follow(self, rollout: Rollout, at_s: float) -> list[Effect]:
        before = self.node.releases.view
        out = [*self.node.releases.on_rollout(rollout, at_s), *self._service.follow_release(at_s)]
        return [*out, *(self._report() if self.node.releases.view != before else ())]

    def _on_controller(self, event: ConnectionChanged) -> list[Effect]:
        if event.change == "moving":  # a message is making progress, so the connection stays as it is
            return []
        self.node.releases.is_connected = False  # also for a new connection, until the controller answers the report
        self._is_open = event.change == "opened"
        return self._report()

    def _report(self) -> list[Effect]:
        if not self._is_open:
            return []
        report = NodeReport(
            name=self.node.identity.name, tier=self.node.identity.tier, release=self.node.releases.view, condition=self.node.condition
        )
        return [Send(target="controller", peer=self._controller, message=report)]

    @property
    def next_tick_at_s(self) -> float:
        """When a Tick is due."""
        return self.node.next_tick_at_s

    def status(self, request_id: int, at_s: float) -> StatusReport:
        """The node's status. `request_id`: the id of the status query."""
        return msgspec.structs.replace(self.node.status(request_id, at_s), moved_to=self._service.moved_to)

    # ------------------------------------------------------------ accepting

    def _on_work(self, event: Received, work: Work) -> list[Effect]:
        node = self.node
        request_id = make_local_id(node.clients.note_request(event.peer, work.client, event.at_s).number, work.request_id)
        out = self._accept(request_id, event, work)
        ack = Ack(request_id=work.request_id, client=work.client, queue=node.scheduler.measure_queue(event.at_s))
        return [node.down.send_control(event.peer, ack, request_id), *out]

    def _accept(self, request_id: int, event: Received, work: Work) -> list[Effect]:
        node = self.node
        if request_id in node.pipeline.tasks:
            node.counters["duplicates"] += 1
            return []
        model = work.decision.model
        hosted = node.models.held.get((model, work.version))
        # An unknown model is bad input, unless the node follows a controller, whose next release may bring that model.
        if hosted is None and work.version and (self._controller or model in node.models.in_use):
            node.counters["other_version"] += 1
            text = describe_other_version(f"the {node.identity.tier}", model, node.models.versions.get(model, "none"), work.version)
            return self._refuse(request_id, event.peer, work, "peer_lost", text)
        try:
            hosted = hosted or node.models.find(model)
            self._check(hosted, work, event.payload)
        except InvalidInput as exc:
            node.counters["bad_input"] += 1
            return self._refuse(request_id, event.peer, work, "bad_input", str(exc))
        if (no_room := node.pipeline.explain_no_room(work.tenant, event.payload)) is not None:
            return self._refuse(request_id, event.peer, work, "overload", no_room)
        task = Task(
            request_id=request_id,
            hosted=hosted,
            sender=event.peer,
            client=work.client,
            attempt=work.attempt,
            arrived_at_s=event.at_s,
            ready_at_s=event.at_s,
            expires_at_s=event.at_s + work.budget_s,
            payload=event.payload,
            decision=work.decision,
            tenant=work.tenant,
            fresh=work.fresh,
            wants_objects=work.wants_objects,
        )
        at_s = event.at_s
        node.down.count_work(task.sender, node.scheduler.estimate_load_s(hosted, work.decision, at_s), node.scheduler.backlog_s(at_s), at_s)
        node.pipeline.accept(task)
        if node.cache.in_use and not task.fresh:
            return [node.cache.inspect(task, work.stage, node.identity.slowdown)]
        return node.pipeline.run(task, work.decision, at_s)

    def _refuse(self, request_id: int, peer: bytes, work: Work, status: Status, message: str) -> list[Effect]:
        failure = Failure(request_id=work.request_id, client=work.client, attempt=work.attempt, status=status, message=message)
        return [self.node.down.send_control(peer, failure, request_id)]

    def _check(self, hosted: HostedModel, work: Work, payload: Payload) -> None:
        """Raise InvalidInput unless the decision gives this node the stage, and the tensors are those of its cut."""
        decision = work.decision
        manifest = hosted.manifest
        manifest.check(decision)
        start, _ = manifest.get_stage_range(decision, self.node.identity.tier)
        if work.stage != start or start >= manifest.end(decision):
            raise InvalidInput(f"cuts {decision.cuts} do not give the {self.node.identity.tier} work at stage {work.stage}")
        if not is_encoded(payload, decision, manifest):
            raise InvalidInput(f"expected tensors in the decision's codec {decision.codec!r}, got {payload.codec!r}")
        manifest.check_tensors(decision.variant, start, payload.specs)

    def _on_inspected(self, event: Inspected) -> list[Effect]:
        pipeline = self.node.pipeline
        task = pipeline.record_inspection(event)
        if task is None or (decision := task.decision) is None:
            return []
        if event.error:
            return pipeline.fail(task, "bad_input", event.error)
        start, _ = task.hosted.manifest.get_stage_range(decision, self.node.identity.tier)
        at_s = event.at_s
        return pipeline.recall(task, decision, start, at_s) or pipeline.run(task, decision, at_s)

    # ------------------------------------------------------------ answering

    def _act(self, effects: list[Effect], at_s: float) -> list[Instruction]:
        """Turn what happened to tasks into instructions."""
        out: list[Instruction] = []
        for effect in effects:
            if isinstance(effect, Finished):
                out.append(self._result(effect, at_s))
            elif isinstance(effect, Failed):
                self.node.counters[f"failed_{effect.status}"] += 1
                out.append(self._send_failure(effect))
            elif isinstance(effect, Lost):
                out += self._act(self.node.pipeline.fail(effect.task, effect.status, effect.message), at_s)  # the device may try elsewhere
            else:
                out.append(effect)
        return out

    def _result(self, finished: Finished, at_s: float) -> Send:
        task = finished.task
        self.node.counters["results"] += 1
        self.node.cache.keep(task, finished.logits, finished.exit, at_s)
        result = Result(
            request_id=extract_request_id(task.request_id),
            client=task.client,
            attempt=task.attempt,
            exit=finished.exit,
            spans=(task.make_span(at_s), *task.upstream_spans),
            reused=task.reused,
            reused_at=task.reused_at,
        )
        return self.node.down.send_payload(task.sender, task.request_id, result, finished.logits)

    def _send_failure(self, failed: Failed) -> Send:
        task = failed.task
        failure = Failure(
            request_id=extract_request_id(task.request_id),
            client=task.client,
            attempt=task.attempt,
            status=failed.status,
            message=failed.message,
        )
        return self.node.down.send_control(task.sender, failure, task.request_id)
