"""Tests of when late jobs may use a machine. Jobs take twice their `work_s`."""

from __future__ import annotations

import pytest

from drlctl.runtime.core.queue.late_queue import LateQueue
from drlctl.runtime.core.queue.worker_pool import WorkerPool
from drlctl.runtime.inference.providers import CPU
from tests.support.core.parts import make_capacity, make_waiting


@pytest.mark.parametrize(
    ("slacks_s", "gap_s", "provider", "num_busy", "longest_s"),
    [
        ([1.0], 0, "cuda", 2, 0.125),
        ([1.0, 0.4], 0, "cuda", 2, 0.05),
        ([0.4, 4.4], 1, "cuda", 2, 0.075),
        ([0.4, 4.4], 2, "cuda", 2, 0.55),
        ([1.0], 0, CPU, 1, 0.25),
    ],
)
def test_a_late_job_may_take_a_quarter_of_the_slack_of_others(
    slacks_s: list[float], gap_s: float, provider: str, num_busy: int, longest_s: float
) -> None:
    late, pool = LateQueue(), WorkerPool()
    capacity = make_capacity(8, provider, num_workers=6, serial_fraction=0.5)
    for _ in range(num_busy):
        pool.start(capacity, 1.0, gap_s)
    for slack_s, at_s in zip(slacks_s, (0, gap_s), strict=False):
        late.protect(slack_s, at_s)
    late.jobs = [make_waiting(0, longest_s * each, capacity=capacity) for each in (1.02, 0.98, 0.5)]
    assert late.take_next(pool, gap_s).work_s == longest_s * 0.98
    late.note_overload(gap_s)
    assert late.take_next(pool, gap_s) is None


@pytest.mark.parametrize(("num_busy", "work_s", "starts"), [(1, 9.0, True), (3, 0.001, False)])
def test_late_work_leaves_an_accelerator_room_for_one_more_job(
    num_busy: int, work_s: float, *, starts: bool
) -> None:
    late, pool, capacity = LateQueue(), WorkerPool(), make_capacity(8, "cuda", num_workers=6)
    for _ in range(num_busy):
        pool.start(capacity, 1.0, 0.0)
    late.protect(1.0, 0.0)
    late.jobs = [make_waiting(0, work_s, capacity=capacity)]
    assert (late.take_next(pool, 0.0) is not None) == starts


def test_long_jobs_trickle_on_an_idle_machine_until_it_is_overloaded() -> None:
    late, pool, capacity = LateQueue(), WorkerPool(), make_capacity(8, "cuda")
    late.protect(0.0, 10.0)
    late.jobs = [make_waiting(0, 0.01, capacity=capacity)]
    assert late.take_next(pool, 10.0)
    assert late.find_next_start_s(pool) == pytest.approx(10.4)
    late.note_overload(10.5)
    assert late.find_next_start_s(pool) == 12.0
    late.protect(0.0, 11.0)
    assert late.find_next_start_s(pool) == 12.5
    pool.start(capacity, 1.0, 11.0)
    assert late.find_next_start_s(pool) == 13.0


def test_members_take_turns() -> None:
    late = LateQueue()
    late.jobs = [make_waiting(order, member=member) for order, member in enumerate("aabbc")]
    assert [late.take_next(WorkerPool(), 0.0).order for _ in range(5)] == [0, 2, 4, 1, 3]
