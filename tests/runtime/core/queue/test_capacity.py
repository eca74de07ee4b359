"""Tests that nodes find the capacity of simulated machines, of which they are told nothing."""

from __future__ import annotations

import random
from collections import deque
from statistics import fmean

import pytest

from benchmarks.serving.sites.generator import BATCHING_GPU, SMALL_GPU
from benchmarks.serving.sites.nodes import SiteNodes
from benchmarks.serving.sites.physics import SitePhysics
from benchmarks.serving.sites.spec import Disturbance, Hardware, SiteSpec
from drlctl.runtime.core.queue.capacity import Capacity, _choose_max_batch
from drlctl.runtime.core.queue.worker_pool import WorkerPool
from drlctl.runtime.errors import OutOfMemory
from drlctl.runtime.inference.batch_cost import BatchCost, measure_batches
from drlctl.runtime.messages import Speed


def measure(site: SiteSpec) -> Capacity:
    physics = SitePhysics(site, seed=1)
    nodes = SiteNodes(physics)
    physics.run(nodes.submit)
    return nodes.hosts["edge"].machine.node.scheduler.capacities.find_first()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("edge", "useful_workers"),
    [
        (SMALL_GPU, range(2, 4)),
        (SMALL_GPU._replace(is_time_sliced=True), range(2, 4)),
        (Hardware(1.0, cores=6), range(6, 7)),
        (Hardware(1.0, cores=2, provider="backend", instances=6), range(6, 25)),
    ],
    ids=["gpu", "time-sliced gpu", "cpu", "backend"],
)
def test_overload_sets_the_workers_and_not_the_slowdown(
    edge: Hardware, useful_workers: range
) -> None:
    capacity = measure(SiteSpec((130,), 0.3, edge, duration_s=2))
    assert capacity.num_workers in useful_workers
    assert capacity.slowdown.last == pytest.approx(edge.slowdown, rel=0.25)
    assert capacity.max_batch == 1


@pytest.mark.slow
def test_a_stall_is_forgotten_within_two_seconds() -> None:
    stall = Disturbance("stall", 0, 1.5)
    capacity = measure(SiteSpec((90,), 0.1, BATCHING_GPU, disturbance=stall, duration_s=3.5))
    assert capacity.slowdown.last == pytest.approx(BATCHING_GPU.slowdown, rel=0.25)


@pytest.mark.parametrize("seed", range(3))
def test_a_serial_accelerator_on_a_busy_host_does_not_look_parallel(seed: int) -> None:
    """A job takes 10 ms on the accelerator.

    Before that, it decodes and sometimes waits for a core.
    """
    rng = random.Random(seed)
    capacity = Capacity(16, "cuda", is_fixed=False)
    capacity.assume(Speed((("fp32", 1.0),)))
    pool = WorkerPool()
    work_s = 0.014
    now_s = free_at_s = 0.0
    running = deque[tuple[int, float, float]]()
    fractions = []
    for _ in range(2000):
        while pool.has_room:
            decoding_s = 0.003 + rng.expovariate(1 / 0.002) + 0.04 * (rng.random() < 0.02)
            free_at_s = max(free_at_s, now_s + decoding_s) + 0.01
            running.append((pool.idle_worker, decoding_s, free_at_s))
            pool.start(capacity, work_s, now_s)

        worker, decoding_s, done_at_s = running.popleft()
        now_s = max(now_s, done_at_s + rng.expovariate(1 / 0.001))
        capacity.add_decoding(decoding_s, work_s)
        pool.measure(worker, now_s - pool.busy[worker].started_at_s, now_s)
        pool.finish(worker, now_s)
        fractions.append(capacity.serial_fraction)

    assert fmean(fractions[1000:]) > 0.75


def test_decoding_overlaps_the_wait_for_an_accelerator() -> None:
    """Jobs decode for 4 ms, and then compute for 6 ms. Two that start at 0 end at 10 and 16 ms."""
    capacity = Capacity(8, "cuda", is_fixed=False)
    capacity.decoding_s = 0.004
    pool = WorkerPool()
    pool.start(capacity, 0.01, at_s=0.0)
    pool.start(capacity, 0.01, at_s=0.0)
    assert pool.estimate_interference_s(capacity, 0.01, at_s=0.002) == pytest.approx(0.01)


@pytest.mark.parametrize(
    ("fixed_fraction", "expected"),
    [(0.0, (1, 0.0)), (0.15, (1, 0.0)), (0.5, (16, 0.5)), (0.9, (32, 0.9))],
)
def test_batches_grow_while_that_pays(fixed_fraction: float, expected: tuple[int, float]) -> None:
    found = measure_batches(lambda size: fixed_fraction + (1 - fixed_fraction) * size)
    assert found == pytest.approx(expected)


@pytest.mark.parametrize(("fixed_fraction", "pays"), [(0.0, False), (0.5, True)])
def test_noise_does_not_decide_whether_an_accelerator_batches(
    fixed_fraction: float, *, pays: bool
) -> None:
    rng = random.Random(0)

    def time_batch_s(size: int) -> float:
        return 0.05 * (fixed_fraction + (1 - fixed_fraction) * size) * rng.lognormvariate(0, 0.15)

    is_correct = [(measure_batches(time_batch_s).max_batch > 1) == pays for _ in range(500)]
    assert fmean(is_correct) >= 0.99


@pytest.mark.parametrize(
    ("setting", "measured", "expected"),
    [(None, 8, 8), (4, 8, 4), (16, 8, 8), (16, 1, 16), (1, 8, 1)],
)
def test_a_setting_limits_or_forces_batches(
    setting: int | None, measured: int, expected: int
) -> None:
    assert _choose_max_batch(setting, Speed(max_batch=measured)) == expected


def test_batches_stay_within_the_setting_and_the_memory() -> None:
    def time_batch_s(size: int) -> float:
        if size > 4:
            raise OutOfMemory("the accelerator is full")
        return 0.01

    assert measure_batches(time_batch_s) == BatchCost(4, 1.0)
    assert measure_batches(time_batch_s, max_batch=3) == BatchCost(3, 1.0)
