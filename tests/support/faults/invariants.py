"""What must hold for every state machine after each event, whatever has happened."""

from __future__ import annotations

import math
from collections.abc import Sequence

from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.events import Event, Instruction, Send, Tick
from drlctl.runtime.messages import Work
from drlctl.runtime.node.build import Machine


def check_invariants(machine: Machine, event: Event, out: Sequence[Instruction]) -> None:
    """Time advances, and every job, credit, timer and byte belongs to an unfinished request.

    So nothing is left after the last one.
    """
    node = machine.node
    pipeline = node.pipeline
    scheduler = node.scheduler
    requests = set(pipeline.requests.values())
    assert not math.isnan(machine.next_tick_at_s)
    if isinstance(event, Tick) and not out:
        assert machine.next_tick_at_s > event.at_s, "the node spins"
    assert all(machine.next_tick_at_s <= each.expires_at_s for each in requests)
    assert not pipeline.ended

    attempts = {each for request in requests for each in request.attempts if each.state != "ended"}
    running = {each for job in scheduler.running.values() for each in job.attempts.values()}
    credited = {
        each
        for peer in (*node.peers.by_name.values(), *node.peers.active)
        for each in peer.attempts.values()
    }
    assert {each for each in attempts if each.state == "queued"} == set(scheduler.queued.values())
    assert {each for each in attempts if each.state == "computing"} == running
    assert {each for each in attempts if each.state == "upstream"} <= credited <= attempts
    assert len(scheduler.queued) == scheduler.queue.num_waiting + len(scheduler.queue.late.jobs)
    assert scheduler.running.keys() == scheduler.pool.busy.keys()

    usages = [pipeline.usage.get_usage(tenant.name) for tenant in node.spec.tenancy.tenants]
    assert sum(each.num_requests for each in usages) == len(requests)
    assert sum(each.num_bytes for each in usages) == sum(each.input_bytes for each in requests)
    if isinstance(machine, DeviceMachine):
        _check_device(machine, event.at_s, out)


def _check_device(device: DeviceMachine, at_s: float, out: Sequence[Instruction]) -> None:
    dispatcher = device.dispatcher
    waiting = [each for queue in dispatcher.queues.values() for each in queue]
    assert len(waiting) == len(set(waiting))
    assert set(waiting) <= set(dispatcher.timers) <= set(device.requests.values())
    assert all(due_s > at_s for due_s in dispatcher.timers.values())
    for queue in dispatcher.queues.values():
        assert queue
        assert queue == sorted(queue, key=lambda each: (each.is_late, each.due_at_s))

    for request in device.requests.values():
        assert request.caller.questions <= device.requests.keys()
        assert sum(each.state == "upstream" for each in request.attempts) <= 1

    for send in out:
        if (
            isinstance(send, Send)
            and isinstance(send.message, Work)
            and (request := device.requests.get(send.request_id))
        ):
            limit = min(request.submit.max_similarity, device.node.limits.max_similarity)
            assert request.hosted.manifest.get_similarity(send.message.decision) <= limit, (
                "private data has left the device"
            )
