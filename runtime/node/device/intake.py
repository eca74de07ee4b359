"""The intake of a device: it checks a client's request, limits the requests in flight, and filters the frames of streams."""

from __future__ import annotations

import msgspec

from drlctl.runtime.accounts import is_used_up
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import Status, Submit, extract_client
from drlctl.runtime.messages.common import WantsObjects
from drlctl.runtime.node.device.ledger import Ledger
from drlctl.runtime.node.device.policies import Assigned
from drlctl.runtime.node.device.request import DeviceRequest, check_decision
from drlctl.runtime.node.machine import NodeMachine
from drlctl.runtime.protocol.events import Inspect, Inspected, Received
from drlctl.runtime.protocol.queue.estimates import expect_result_bytes
from drlctl.runtime.protocol.reuse.streams import ExitAnswer, StreamName, Streams
from drlctl.runtime.protocol.task import Task
from drlctl.runtime.transport.codecs.payload import IDENTITY, NO_PAYLOAD, Payload


class Intake:
    """Turns a client's Submit into a request. `streams`: None without a frame filter. `ledger`: the device's budgets of traffic and energy.

    The methods' `assigned` is the model version and the policy that the device has chosen for the request.
    """

    def __init__(self, node: NodeMachine, max_in_flight: int, streams: Streams | None, ledger: Ledger) -> None:
        self._ledger = ledger
        self.streams = streams
        self._node = node
        self._max_in_flight = max_in_flight
        self._shares = node.identity.tenancy.compute_bounds(max_in_flight)
        """Lane -> its most requests in flight. Each configured tenant has a lane. If there is only one, all requests use it."""
        self._answer_bytes: dict[tuple[str, WantsObjects], int] = {}
        """(model key, `wants_objects`) -> the expected size of a server's answer."""

    def find_refusal(self, submit: Submit, payload: Payload, assigned: Assigned | None) -> tuple[Status, str] | None:
        """The status and the reason if the device refuses the request, else None. `assigned` is None if the model version is missing."""
        try:
            self._check(submit, payload, assigned)
        except InvalidInput as exc:
            return "bad_input", str(exc)
        if self._node.is_stopping:
            return "peer_lost", "the device is stopping"
        if is_used_up(self._ledger.balance.energy):
            return "overload", "the device has used up goals.energy_joules for now"
        # The traffic budget refuses only a request whose client has chosen to offload it. `accept` keeps the others on the device.
        offloads = assigned and submit.decision and submit.decision.cuts[0] < assigned.hosted.manifest.end(submit.decision)
        if offloads and is_used_up(self._ledger.balance.traffic):
            return "overload", "the device has used up goals.traffic_bytes for now"
        if len(self._node.pipeline.tasks) >= self._max_in_flight:
            return "overload", f"{self._max_in_flight} requests are in flight"
        if (no_room := self._node.pipeline.explain_no_room(submit.tenant, payload)) is not None:
            return "overload", no_room
        if not self._has_room(submit.tenant):
            self._node.counters["refused_tenant_full"] += 1
            return "overload", f"tenant {submit.tenant!r} has its share of requests in flight already"
        return None

    def _check(self, submit: Submit, payload: Payload, assigned: Assigned | None) -> None:
        if assigned is None:
            version = self._node.models.find(submit.model).version
            raise InvalidInput(
                f"the device has version {version} of {submit.model}, but the client expects {submit.version};"
                " connect again to use the device's version"
            )
        manifest = assigned.hosted.manifest
        manifest.check_tensors(next(iter(manifest.variants)), 0, payload.specs)
        if submit.wants_objects and not (manifest.is_detector and (manifest.is_file(payload.specs) or payload.specs == manifest.inputs)):
            raise InvalidInput("wants_objects needs a detector, and one picture as a file or as pixels; ask for the tensors instead")
        if self._node.identity.tenancy.choose_lane(submit.tenant) not in self._shares:
            raise InvalidInput(f"tenant {submit.tenant!r} does not exist; this node has {sorted(self._shares)}")
        if payload.codec != IDENTITY:
            raise InvalidInput(f"a device node expects raw inputs (codec {IDENTITY}), got codec {payload.codec}")
        if submit.decision is not None:
            check_decision(manifest, submit.decision, self._find_max_similarity(submit), self._node.counters)

    def _find_max_similarity(self, submit: Submit) -> float:
        """The strictest privacy limit of device, tenant and request: how well the input may be rebuilt from the sent data, as SSIM."""
        identity = self._node.identity
        lane = identity.tenancy.choose_lane(submit.tenant)
        of_tenant = (tenant.max_similarity for tenant in identity.tenancy.tenants if tenant.name == lane)
        return min(self._node.limits.max_similarity, submit.max_similarity, *of_tenant)

    def _has_room(self, tenant: str) -> bool:
        """Whether the tenant may have one more request in flight. Each has a share, as in the queue."""
        if len(self._shares) == 1:
            return True
        return self._node.pipeline.usage.get_usage(tenant).num_requests < self._shares[self._node.identity.tenancy.choose_lane(tenant)]

    def accept(self, request_id: int, submit: Submit, event: Received, assigned: Assigned) -> DeviceRequest:
        """The request with this local id. Its task is in the node's pipeline, which enforces the deadline."""
        task = Task(
            request_id=request_id,
            hosted=assigned.hosted,
            sender=event.peer,
            arrived_at_s=event.at_s,
            expires_at_s=event.at_s + max(0.0, submit.deadline_s - submit.waited_s),
            payload=event.payload,
            tenant=submit.tenant,
            fresh=submit.fresh,
            wants_objects=submit.wants_objects,
        )
        self._node.pipeline.accept(task)
        manifest = assigned.hosted.manifest
        is_file = manifest.is_file(event.payload.specs)
        kind = assigned.hosted.key, submit.wants_objects
        if kind not in self._answer_bytes:
            self._answer_bytes[kind] = expect_result_bytes(manifest, submit.wants_objects, self._node.down.bytes_of)
        stream = None
        if submit.stream:
            stream = StreamName(extract_client(request_id), submit.tenant, assigned.hosted.key, submit.stream, submit.wants_objects)
        return DeviceRequest(
            task=task,
            submit=submit,
            policy=assigned.policy,
            turn=assigned.turn,
            input=event.payload if submit.decision is None else NO_PAYLOAD,  # kept so that the device can decide again
            file_bytes=task.input_bytes if is_file else 0,
            tensor_bytes=task.input_bytes if manifest.pictures is not None and not is_file else 0,
            answer_bytes=self._answer_bytes[kind],
            has_own_floats=bool(manifest.own_inputs) and any(spec.dtype.startswith("float") for spec in event.payload.specs),
            # With the privacy limit 0, nothing may leave the device.
            max_similarity=0.0 if is_used_up(self._ledger.balance.traffic) else self._find_max_similarity(submit),
            stream=stream,
        )

    def plan_inspection(self, request: DeviceRequest) -> Inspect | None:
        """The instruction to inspect the input for the filter and the cache; None if neither needs it. A `fresh` request uses neither."""
        task = request.task
        if self.streams is not None and request.stream is not None and not task.fresh:
            side = self.streams.config.side
        else:
            side = 0  # the filter needs no thumbnail
        if not side and (task.fresh or not self._node.cache.in_use):
            return None
        return self._node.cache.inspect(task, 0, self._node.identity.slowdown, thumbnail_side=side)  # 0: the cut of the raw input

    def skip(self, request: DeviceRequest, event: Inspected) -> ExitAnswer | None:
        """End the task of an unchanged frame, and return the answer to the last processed one. None for other inputs."""
        if self.streams is None or request.stream is None or event.thumbnail is None:
            return None
        if request.submit.frame_at_s is None:
            at_s = request.task.arrived_at_s
        else:
            at_s = request.submit.frame_at_s
        request.filter_result = self.streams.check(request.stream, event.thumbnail, at_s)
        last = self.streams.answer(request.stream)
        if not request.filter_result.skip or last is None or (request.submit.with_output and not last.outputs.frames):
            return None
        request.task.reused = "filter-unchanged"
        request.task.reused_at = "device"
        self._node.pipeline.remove(request.task)
        return last

    def keep_answer(self, request: DeviceRequest, answer: ExitAnswer, outputs: Payload) -> None:
        """Keep a frame's answer for later unchanged frames. An answer cached for a similar input is not kept, as its error would spread."""
        if self.streams is None or request.stream is None or request.filter_result is None:
            return
        if (answer.prediction is not None or outputs.frames) and request.task.reused != "cache-similar":
            self.streams.record_answer(request.stream, request.filter_result, msgspec.structs.replace(answer, outputs=outputs))
