"""Tests of how a node starts, preempts and measures its jobs. One takes 31 ms at full speed."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from drlctl.runtime.core.events import CancelRun, Instruction, fail_job
from drlctl.runtime.core.queue.capacity import Capacity
from drlctl.runtime.core.queue.scheduler import _make_batch_key
from drlctl.runtime.inference.batching import BatchingConfig
from drlctl.runtime.inference.providers import CPU
from drlctl.runtime.messages import Cancel, Speed
from drlctl.runtime.node.build import Machine
from tests.support.core.machines import (
    LOGITS,
    computed,
    make_node,
    open_manifest,
    received,
    runs,
    sent,
    tick,
    work,
)
from tests.support.core.parts import HALF_SPEED, make_request, report_speed


def make_cloud(speed: Speed = HALF_SPEED, provider: str = CPU, **spec: Any) -> Machine:
    cloud = make_node("cloud", upstream=False, manifest=open_manifest(), **spec)
    report_speed(cloud, speed, provider)
    return cloud


def offer(cloud: Machine, *ids: int, at_s: float = 1.0, **fields: Any) -> list[Instruction]:
    events = [work(each, at_s, (0, 0), 0, **{"budget_s": 100.0} | fields) for each in ids]
    return [instruction for event in events for instruction in cloud.handle(event)]


@pytest.mark.parametrize(
    ("provider", "budget_s", "late_at_s"), [(CPU, 0.5, 1.5), (CPU, 9.0, 2.62), ("cuda", 0.5, 2.62)]
)
def test_a_job_gives_way_when_it_is_stuck_and_on_a_cpu_when_it_is_late(
    provider: str, budget_s: float, late_at_s: float
) -> None:
    """It is stuck after 1 s and ten times its 62 ms."""
    cloud = make_cloud(provider=provider)
    (first,) = offer(cloud, 1, budget_s=budget_s, grace_s=50.0) + offer(cloud, 2)
    assert cloud.next_tick_at_s == pytest.approx(late_at_s)
    assert cloud.handle(tick(late_at_s + 0.001)) == [CancelRun(0)]
    (second,) = cloud.handle(fail_job(first, "internal", "stopped", late_at_s + 0.002))
    request = cloud.node.pipeline.requests[1]
    assert (second.request_id, request.is_late, request.due_at_s) == (2, True, 51 + budget_s)


def test_a_stuck_batch_is_split_although_nothing_waits() -> None:
    cloud = make_cloud(batching=BatchingConfig(max_batch=2))
    (batch,) = offer(cloud, 1, 2, 3)[1:] + cloud.handle(computed(1, 1.0, 1.062, [LOGITS]))[:1]
    assert not cloud.handle(tick(3.0))
    assert cloud.handle(tick(3.4)) == [CancelRun(0)]
    (run,) = runs(cloud.handle(fail_job(batch, "internal", "stopped", 3.4)))
    assert not cloud.node.pipeline.requests[run.request_id].is_late
    cloud.handle(received(Cancel(request_id=5 - run.request_id), at_s=3.4))
    assert not cloud.handle(tick(9.0)), "a lone job that is stuck goes on"


def test_a_batch_goes_on_while_one_of_its_requests_waits_for_it() -> None:
    cloud = make_cloud(batching=BatchingConfig(max_batch=2, max_hold_s=1.0))
    offer(cloud, 1, 2)
    cancelled = [cloud.handle(received(Cancel(request_id=each), at_s=1.0)) for each in (1, 2)]
    assert cancelled == [[], [CancelRun(0)]]


def test_late_work_waits_for_other_late_work_and_frees_one_worker_for_each_new_job() -> None:
    cloud = make_cloud(cores=2)
    offer(cloud, 1, 2, 3, is_late=True)
    requests = [make_request(deadline_s=9.0, is_late=is_late) for is_late in (False, True)]
    waits_s = [cloud.node.scheduler.estimate_wait_s(each, 1.0) for each in requests]
    assert waits_s == pytest.approx([0.0, 3 * 0.062 / 2])
    assert [offer(cloud, 4), offer(cloud, 5)] == [[CancelRun(0)], [CancelRun(1)]]


def test_a_job_that_waits_for_a_batch_beside_an_idle_worker_preempts_nothing() -> None:
    cloud = make_cloud(cores=2, batching=BatchingConfig(max_batch=2, max_hold_s=0.5))
    offer(cloud, 1, is_late=True)
    assert not offer(cloud, 2)


@pytest.mark.parametrize(
    ("provider", "budget_s", "preempts"),
    [(CPU, 0.24, True), (CPU, 0.26, False), ("cuda", 0.24, False)],
)
def test_an_urgent_request_preempts_if_it_would_need_over_half_of_its_time(
    provider: str, budget_s: float, *, preempts: bool
) -> None:
    cloud = make_cloud(provider=provider)
    offer(cloud, 1, deadline_s=100.0)
    assert offer(cloud, 2, budget_s=budget_s, deadline_s=budget_s) == [CancelRun(0)] * preempts


def test_a_job_that_has_overtaken_another_is_not_overtaken_in_turn() -> None:
    cloud = make_cloud()
    offer(cloud, 1)
    offer(cloud, 2, budget_s=1.0, deadline_s=100.0)
    offer(cloud, 3, budget_s=3.0, deadline_s=3.0)
    offer(cloud, 4, budget_s=2.0, deadline_s=3.0)
    assert runs(cloud.handle(computed(1, 1.0, 1.062, [LOGITS])))[0].request_id == 3


@pytest.mark.parametrize(
    ("budget_s", "has_fixed_times", "are_alone"),
    [(0.2, False, [1, 1, 0]), (0.18, False, [1, 1, 1]), (0.2, True, [1, 0, 0])],
)
def test_a_job_gets_several_threads_if_cores_are_spare_or_its_deadline_needs_them(
    budget_s: float, are_alone: list[int], *, has_fixed_times: bool
) -> None:
    """With one thread it takes 124 ms, and 186 ms with the reserve."""
    cloud = make_cloud(replace(HALF_SPEED, speedup=2.0), cores=4, has_fixed_times=has_fixed_times)
    assert [run.is_alone for run in offer(cloud, 1, 2, 3, budget_s=budget_s)] == are_alone


@pytest.mark.parametrize(
    ("cause", "took_s", "slowdown"),
    [("error", 0.031, 2.0), ("error", 0.093, 2.2), ("cancel", 0.093, 2.2), ("preempt", 0.093, 2.4)],
)
def test_a_job_that_is_cut_short_shows_only_that_the_node_is_slow(
    cause: str, took_s: float, slowdown: float
) -> None:
    cloud, at_s = make_cloud(), 1.0 + took_s
    (run,) = offer(cloud, 1, is_late=True)
    if cause == "cancel":
        cloud.handle(received(Cancel(request_id=1), at_s=at_s))
    elif cause == "preempt":
        offer(cloud, 2, at_s=at_s)
    cloud.handle(fail_job(run, "internal", "stopped", at_s))
    assert cloud.node.scheduler.capacities.find_first().slowdown.last == pytest.approx(slowdown)


def test_a_job_that_ends_at_its_timeout_does_not_cancel_the_next_one() -> None:
    cloud = make_cloud()
    offer(cloud, 1, budget_s=0.5)
    offer(cloud, 2)
    assert CancelRun(0) not in cloud.handle(computed(1, 1.0, 1.5, [LOGITS]))


def test_a_wait_inside_an_accelerator_counts_as_queueing() -> None:
    """The second job is handed over 22 ms before the first one ends."""
    cloud = make_cloud(provider="cuda", cores=4)
    offer(cloud, 1, 2)
    assert cloud.next_tick_at_s == pytest.approx(1.04)
    cloud.handle(tick(1.04))
    cloud.handle(computed(1, 1.0, 1.062, [LOGITS]))
    done = replace(computed(2, 1.04, 1.124, [LOGITS]), worker=1, codec_s=0.01)
    ((span,),) = [result.spans for result in sent(cloud.handle(done), "down")]
    assert (span.queue_s, span.compute_s) == pytest.approx((0.062, 0.052), abs=0.002)
    assert cloud.node.scheduler.capacities.find_first().decoding_s == pytest.approx(0.002)


@pytest.mark.parametrize(("num_running", "excess_s"), [(0, 0.0), (1, 0.093), (2, 0.0)])
def test_a_job_on_a_free_core_is_expected_to_lose_time_to_the_running_ones(
    num_running: int, excess_s: float
) -> None:
    cloud = make_cloud(replace(HALF_SPEED, speedup=1.5), cores=2)
    offer(cloud, *range(num_running))
    request = make_request(hosted=cloud.node.models.find("tiny"), scale=3.0)
    assert cloud.node.scheduler.expect_excess_s(request, 1.0) == pytest.approx(excess_s)


def test_the_backlog_counts_the_fixed_part_of_a_batch_once() -> None:
    """Jobs take 186 ms, a quarter of which is fixed."""
    cloud = make_cloud(slowdown=3.0, batching=BatchingConfig(max_batch=2, fixed_fraction=0.25))
    offer(cloud, 1, 2, 3, 4)
    assert cloud.node.scheduler.queue.backlog_s(1.0) == pytest.approx(0.186 * (1 + 1.75 + 0.75))


@pytest.mark.parametrize(("provider", "backlog_s"), [(CPU, 0.0), ("cuda", 0.062)])
def test_a_cancelled_job_frees_a_cpu_at_once_but_not_an_accelerator(
    provider: str, backlog_s: float
) -> None:
    cloud = make_cloud(provider=provider)
    offer(cloud, 1)
    cloud.handle(received(Cancel(request_id=1), at_s=1.0))
    assert cloud.node.scheduler.queue.backlog_s(1.0) == pytest.approx(backlog_s)


def test_a_bad_row_of_a_batch_is_not_retried_and_other_sizes_join_no_batch() -> None:
    cloud = make_cloud(batching=BatchingConfig(max_batch=2, max_hold_s=1.0))
    (batch,) = offer(cloud, 1, 2)
    out = cloud.handle(fail_job(batch, "bad_input", "NaN", 1.1))
    assert [each.status for each in sent(out, "down")] == ["bad_input"] * 2
    larger = replace(batch.rows[0], scale=2.0)
    assert _make_batch_key(open_manifest(), larger, Capacity()) is None


def test_a_patient_job_is_not_preempted_for_a_request_that_is_refused() -> None:
    cloud = make_cloud()
    offer(cloud, 1, deadline_s=100.0)
    cloud.handle(computed(1, 1.0, 1.062, [LOGITS]))
    offer(cloud, 2, at_s=1.1, deadline_s=100.0)
    assert CancelRun(0) not in offer(cloud, 3, at_s=1.1, budget_s=0.05, deadline_s=0.05)
    assert cloud.node.scheduler.queue.backlog_s(1.1) == pytest.approx(0.062)
