"""Tests that nodes find the capacity of simulated machines, of which they are told nothing."""

from __future__ import annotations

import random
from collections import deque
from statistics import fmean

import pytest
from msgspec.structs import astuple, replace

from benchmarks.serving.sites.generator import BATCHING_GPU, SMALL_GPU
from benchmarks.serving.sites.nodes import SiteNodes
from benchmarks.serving.sites.physics import SitePhysics
from benchmarks.serving.sites.spec import Disturbance, Hardware, SiteSpec
from drlctl.runtime.core.node_spec import HostedModels
from drlctl.runtime.core.queue.capacity import Capacities, Capacity, _choose_max_batch
from drlctl.runtime.core.queue.worker_pool import WorkerPool
from drlctl.runtime.errors import OutOfMemory
from drlctl.runtime.inference.batch_cost import BatchCost, measure_batches
from drlctl.runtime.inference.providers import BACKEND, CPU
from drlctl.runtime.messages import Speed
from tests.support.core.machines import make_spec
from tests.support.core.parts import HALF_SPEED, HOSTED, make_capacity


def measure(site: SiteSpec) -> Capacity:
    physics = SitePhysics(site, seed=1)
    nodes = SiteNodes(physics)
    physics.run(nodes.submit)
    return nodes.hosts["edge"].machine.node.scheduler.capacities.find_first()


@pytest.mark.long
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


@pytest.mark.parametrize(
    ("used", "expected"),
    [
        (("openvino:CPU", CPU), (5, 5, 0.5, 4)),
        (("cuda", CPU), (5, 2, 1.0, 4)),
        ((BACKEND, CPU), (32, 2, 0.0, 1)),
    ],
)
def test_a_new_provider_starts_with_its_own_guess(
    used: tuple[str, ...], expected: tuple[float, ...]
) -> None:
    """Threads make a job three times as fast, which it is expected to lose on five busy cores."""
    spec = replace(make_spec("edge"), cores=5, backend_workers=32)
    capacities = Capacities(spec, HostedModels([HOSTED]))
    capacities.find_first()
    for speedup in (3.0, 1.0):
        capacities.follow(
            {"v0": Speed(), "v1": Speed(speedup=speedup, max_batch=4)}, {"tiny/fp32": used}
        )
    found = capacities.find_first()
    assert (
        found.max_workers,
        found.num_workers,
        found.serial_fraction,
        found.max_batch,
    ) == expected


def test_an_unchanged_speed_keeps_what_jobs_have_shown() -> None:
    capacities = Capacities(make_spec("edge"), HostedModels([HOSTED]))
    capacities.follow({"too large": Speed(absent=("fp32",)), "v0": HALF_SPEED}, {})
    capacities.find_first().add_lone(0.4, 0.1, at_s=1.0)
    capacities.follow({"v0": HALF_SPEED}, {})
    assert capacities.find_first().slowdown.last == pytest.approx(2.4)


def test_the_report_describes_full_load() -> None:
    capacity = make_capacity(8, "cuda", num_workers=5, serial_fraction=0.5, computing_share=0.8)
    capacity.max_batch, capacity.fixed_fraction = 4, 0.5
    assert astuple(capacity.report(0.0, 0.0)) == pytest.approx((0, 2.4 * 2.5, 20, 0))
    assert (capacity.batch_gain, capacity.parallelism) == (1.6, 2)
    assert make_capacity(8, BACKEND, computing_share=0.5).contention == 1


@pytest.mark.parametrize(("work_s", "retest_at_s"), [(0.01, 12.0), (0.1, 26.0)])
def test_only_a_crowded_accelerator_is_tested_again(work_s: float, retest_at_s: float) -> None:
    capacities = [make_capacity(8, "cuda", num_workers=4), make_capacity(2, "cuda")]
    capacities += [make_capacity(8, "cuda", serial_fraction=0.4)]
    capacities += [make_capacity(8, num_workers=4, serial_fraction=1.0)]
    for capacity in capacities:
        capacity.add_lone(2 * work_s, work_s, at_s=10.0)
    assert not capacities[0].needs_retest(retest_at_s - 0.01)
    assert [each.needs_retest(retest_at_s + 0.01) for each in capacities[:3]] == [
        True,
        False,
        False,
    ]
    assert not capacities[3].needs_retest(1e3)


@pytest.mark.parametrize(
    ("before", "num_workers", "took_s", "expected"),
    [
        pytest.param(0.5, 2, [0.25], (0.55, 2.0, 0.05), id="waiting explains the error"),
        pytest.param(0.5, 9, [0.25], (0.525, 2.0, 0.05), id="most workers were idle"),
        pytest.param(0.5, 2, [1.0, 1.0], (0.7, 2.0, 0.2), id="a stall counts once"),
        pytest.param(0.0, 2, [0.05], (0.0, 1.8, 0.1), id="faster than alone"),
        pytest.param(1.0, 2, [0.36], (1.0, 2.08, 0.04), id="slower than in turn"),
        pytest.param(1.0, 2, [0.36, 0.228], (1.0, 1.976, 0.082), id="that is taken back first"),
        pytest.param(1.0, 2, [0.25], (0.95, 2.0, 1 / 30), id="faster than in turn"),
    ],
)
def test_overlapping_jobs_by_hand(
    before: float, num_workers: int, took_s: list[float], expected: tuple[float, ...]
) -> None:
    """Each takes 100 ms alone, and competes with 200 ms of other work."""
    capacity = make_capacity(16, "cuda", serial_fraction=before, num_workers=num_workers)
    for each_s in took_s:
        capacity.add_overlapping(each_s, 0.05, 0.2, at_s=5.0)
    slowdown = capacity.slowdown
    assert (capacity.serial_fraction, slowdown.last, slowdown.deviation) == pytest.approx(expected)
    assert not capacity.needs_retest(6.9)


def test_decoding_makes_room_for_more_workers_on_an_accelerator_only() -> None:
    accelerator, cpu = make_capacity(8, "cuda"), make_capacity(8)
    for capacity in (accelerator, cpu):
        for decoding_s in (0.01, 1.0, 1.0):
            capacity.add_decoding(decoding_s, work_s=0.02)
        capacity.adjust_workers(num_running=5)
    assert (accelerator.computing_share, accelerator.decoding_s) == pytest.approx((0.653, 0.36128))
    assert (accelerator.num_workers, cpu.computing_share) == (3, 1)
