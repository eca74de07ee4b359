"""Tests of when a node's workers will be free. Jobs take twice their `work_s`."""

from __future__ import annotations

import math

import pytest

from drlctl.runtime.core.queue.capacity import Capacity
from drlctl.runtime.core.queue.worker_pool import WorkerPool
from tests.support.core.parts import make_capacity


def start(capacity: Capacity, *works_s: float) -> WorkerPool:
    """A pool whose jobs have started at 1 s."""
    pool = WorkerPool()
    for work_s in works_s:
        pool.start(capacity, work_s, 1.0)
    return pool


@pytest.mark.parametrize(
    ("num_workers", "serial_fraction", "at_s", "wait_s"),
    [
        (2, 0, 1.05, 0.15 + 0.3),
        (2, 0.5, 1.05, 0.25 + 0.3),
        (4, 0, 1.05, 0.1 + 0.1),
        (2, 0, 2, 1.125),
    ],
    ids=["busy", "competing", "two idle workers", "all take 3.75 times as long or more"],
)
def test_the_wait_behind_six_jobs_on_a_cpu(
    num_workers: int, serial_fraction: float, at_s: float, wait_s: float
) -> None:
    pool = start(make_capacity(num_workers, serial_fraction=serial_fraction), 0.2, 0.1)
    assert pool.estimate_wait_s(0.6, 6, at_s) == pytest.approx(wait_s)


def test_work_stays_in_the_queue_until_an_accelerator_is_almost_free() -> None:
    """It is free at 1.1 s."""
    capacity = make_capacity(8, "cuda")
    pool = start(capacity, 0.05)
    assert pool.estimate_wait_s(0.2, 0, 1.02) == pytest.approx(0.08 + 0.1)
    assert pool.find_batch_start_s(capacity, 0.05, 1.02) == pytest.approx(1.098)
    assert pool.find_batch_start_s(capacity, 0.05, 1.097) == -math.inf
    starts_s = [pool.find_job_start_s(capacity, work_s, 1.02) for work_s in (0.01, 0.05)]
    assert starts_s == pytest.approx([1.078, 1.068])
    assert pool.estimate_interference_s(make_capacity(2, serial_fraction=1), 1.0, 1.02) == 0
    for serial_fraction, start_s in ((0.8, 1.068), (0.7, -math.inf)):
        capacity.serial_fraction = serial_fraction
        assert pool.find_job_start_s(capacity, 0.05, 1.02) == pytest.approx(start_s)


def test_the_next_job_in_an_accelerator_begins_when_the_last_one_ends() -> None:
    capacity = make_capacity(8, "cuda")
    pool = start(capacity, 0.05, 0.05)
    pool.finish(0, 1.15)
    assert pool.estimate_interference_s(capacity, 0.05, 1.2) == pytest.approx(0.05)


@pytest.mark.parametrize(
    ("max_batch", "work_s", "at_s", "has_overlapped"),
    [(1, 0.05, 1.08, 1), (1, 0.05, 1.09, 0), (1, 0.005, 1.097, 1), (4, 0.005, 1.097, 0)],
)
def test_a_brief_overlap_or_a_batch_in_its_turn_counts_as_alone(
    max_batch: int, work_s: float, at_s: float, has_overlapped: int
) -> None:
    capacity = make_capacity(8, "cuda", max_batch=max_batch)
    pool = start(capacity, 0.05)
    pool.start(capacity, work_s, at_s)
    assert [job.has_overlapped for job in pool.busy.values()] == [has_overlapped] * 2


def test_jobs_that_share_a_cpu_measure_the_serial_fraction_and_not_the_slowdown() -> None:
    """A job of 100 ms takes 150 ms, with 1.5 other jobs beside it on average."""
    capacity = make_capacity(3)
    pool = start(capacity, 0.05, 0.05, 0.05)
    pool.finish(2, 1.075)
    pool.measure(0, 0.15, 1.15)
    assert (capacity.serial_fraction, capacity.slowdown.last) == pytest.approx((0.2 / 3, 2.0))


def test_the_number_of_workers_follows_the_mix_of_running_models() -> None:
    pool = start(make_capacity(4), 0.1)
    pool.start(make_capacity(8, "cuda"), 0.1, 1.0)
    assert pool.num_workers == 3
    pool.finish(1, 1.1)
    assert pool.num_workers == 4


def test_a_job_that_tests_a_crowded_machine_has_it_to_itself() -> None:
    capacity = make_capacity(8, "cuda", num_workers=4)
    capacity.add_lone(0.02, 0.01, at_s=0.0)
    pool = start(capacity, 0.01)
    assert pool.has_room
    pool.start(capacity, 0.01, at_s=2.0)
    assert not pool.has_room


def test_a_small_model_does_not_make_a_backend_look_full() -> None:
    """Its jobs seem to take turns, while those of the large model run in parallel."""
    pool = WorkerPool()
    pool.start(make_capacity(8, "backend", num_workers=6, serial_fraction=0.1), 1.0, at_s=0.0)
    alone_s = pool.estimate_wait_s(0.0, 0, at_s=0.0)
    pool.start(make_capacity(8, "backend", num_workers=6, serial_fraction=1.0), 0.01, at_s=0.0)
    assert 0 < pool.estimate_wait_s(0.0, 0, at_s=0.0) < 1.5 * alone_s
