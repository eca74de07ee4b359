"""Requests, attempts, jobs and measurements, for tests of single parts of a node."""

from __future__ import annotations

import math
from typing import Any

from drlctl.runtime.core.events import Instruction, Received, Tick
from drlctl.runtime.core.latency import Estimate
from drlctl.runtime.core.node_spec import HostedModel
from drlctl.runtime.core.queue.capacity import Capacity
from drlctl.runtime.core.queue.fair_queue import Waiting
from drlctl.runtime.core.request import Attempt, Request
from drlctl.runtime.inference.providers import CPU
from drlctl.runtime.messages import Failure, NodeTelemetry, Pong, Result, Span, Speed, Status, Work
from drlctl.runtime.node.build import Machine
from drlctl.runtime.transport.codecs.payload import pack
from tests.support.core.machines import LOGITS, decision, image, received, sent, tiny_manifest
from tests.support.core.queue_simulation import job_with_id

HOSTED = HostedModel("tiny", tiny_manifest(), "v1")
HALF_SPEED = Speed((("fp32", 2.0),))


def make_request(request_id: int = 0, deadline_s: float = 1.0, **fields: Any) -> Request:
    """A request that has arrived at time 0."""
    times = {"arrived_at_s": 0.0, "due_at_s": deadline_s, "expires_at_s": deadline_s}
    defaults = {"hosted": HOSTED, "payload": pack([image()]), "sender": b"client", **times}
    return Request(request_id=request_id, deadline_s=deadline_s, **defaults | fields)


def make_attempt(request: Request, cuts: tuple[int, int] = (0, 3), **estimate: Any) -> Attempt:
    return Attempt(request, request.hosted.plan(decision(cuts)), estimate=Estimate(**estimate))


def make_capacity(max_workers: int, provider: str = CPU, **measured: Any) -> Capacity:
    """A real machine whose jobs take twice their reference time."""
    capacity = Capacity(max_workers, provider, is_fixed=False)
    capacity.assume(HALF_SPEED)
    vars(capacity).update(measured)
    return capacity


def make_waiting(order: int, work_s: float = 1.0, **fields: Any) -> Waiting:
    """A job that has been offered at time 0, without a deadline."""
    times = {"offered_at_s": 0.0, "expires_at_s": math.inf, "due_at_s": math.inf}
    defaults = {"capacity": Capacity(), "tenant": "default", "expected_s": work_s, **times}
    return Waiting(job=job_with_id(order), order=order, work_s=work_s, **defaults | fields)


def report_speed(machine: Machine, speed: Speed, provider: str = CPU) -> None:
    """Tell a node what its worker process has measured."""
    speeds = {machine.node.models.versions["tiny"]: speed}
    machine.handle(Tick(at_s=0.6, speeds=speeds, providers={"tiny/fp32": (provider,)}))


def report_servers(machine: Machine, *nodes: NodeTelemetry, **fields: Any) -> None:
    """Give a node the Pong of its upstream node, at 1 s."""
    machine.handle(received(Pong(sequence=0, nodes=nodes, **fields), at_s=1.0, source="up"))


def list_work(out: list[Instruction]) -> list[Work]:
    return [message for message in sent(out, "up") if isinstance(message, Work)]


def result_for(request_id: int, at_s: float, *spans: Span) -> Received:
    result = Result(request_id=request_id, exit=1, spans=spans or (Span(),))
    return received(result, [LOGITS], at_s=at_s, source="up")


def failure_for(request_id: int, at_s: float, status: Status) -> Received:
    failure = Failure(request_id=request_id, status=status, message="")
    return received(failure, at_s=at_s, source="up")
