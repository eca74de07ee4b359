"""Tests of forming batches in a node's queue."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drlctl.runtime.artifacts.segments import Segment
from drlctl.runtime.core.queue.batcher import gather, is_holding_back, sum_work_s
from drlctl.runtime.core.queue.capacity import Capacity
from drlctl.runtime.core.queue.fair_queue import Waiting
from drlctl.runtime.inference.batching import BatchingConfig, estimate_batch_s
from drlctl.runtime.inference.tenancy import TenancyConfig, TenantConfig
from tests.support.core.parts import make_capacity, make_waiting
from tests.support.core.queue_simulation import KEY, Arrival, OneModelQueue, job_with_id, simulate

OTHER = Segment(model="m", variant="int8", start=0, stop=1, exit=None)
SECONDS = st.integers(1, 64).map(lambda sixteenths: sixteenths / 16)


def affine(rows: int) -> float:
    """Time of a batch when a single job takes 1 s, of which 0.4 s are fixed."""
    return estimate_batch_s(1.0, 0.4, rows)


def make_queue(tenants: str = "ab", **batching: float) -> OneModelQueue:
    """A large queue of tenants with equal weights and batches with affine cost."""
    config = TenancyConfig(
        tenants=tuple(TenantConfig(name=name, max_waiting=100) for name in tenants), admission=False
    )
    return OneModelQueue(100, config, BatchingConfig(**batching))  # type: ignore[arg-type]


def offer(
    queue: OneModelQueue,
    jobs: list[tuple[str, Segment | None]],
    left_s: float = math.inf,
    at_s: float = 0.0,
    first_id: int = 0,
) -> None:
    """Offer jobs of 1 s for these tenants, numbered in order."""
    for number, (tenant, key) in enumerate(jobs, first_id):
        assert (
            queue.offer_job(
                job_with_id(number), 1.0, at_s + left_s, at_s=at_s, tenant=tenant, key=key
            )
            is None
        )


def start(queue: OneModelQueue, at_s: float = 0.0) -> list[int]:
    """Ids of the jobs that start now."""
    return [job.request_id for job in queue.start(at_s)[0]]


def test_same_keys_run_together_up_to_the_limit() -> None:
    """Jobs with the same key run together, up to the maximum batch size."""
    queue = make_queue(max_batch=3)
    offer(queue, [("a", KEY)] * 5)
    assert start(queue) == [0, 1, 2]
    assert queue.backlog_s(0.0) == pytest.approx(affine(3) + 2 * 0.6), (
        "a new job joins the second batch"
    )
    queue.finished()
    assert start(queue, 2.2) == [3, 4]


def test_a_batch_passes_over_jobs_for_another_model() -> None:
    queue = make_queue(max_batch=4)
    offer(queue, [("a", KEY), ("a", KEY), ("a", OTHER), ("a", KEY)])
    assert start(queue) == [0, 1, 3]


def test_no_key_runs_alone() -> None:
    """Jobs without a key run alone."""
    queue = make_queue(max_batch=4, max_hold_s=1.0)
    offer(queue, [("a", None), ("a", None)])
    assert start(queue) == [0]


def test_tenants_join_in_turns() -> None:
    """Tenants take turns in filling a batch."""
    queue = make_queue(max_batch=4, max_stretch_s=9.0)
    offer(queue, [("a", KEY)] * 3 + [("b", KEY)] * 3)
    assert start(queue) == [0, 3, 1, 4]


def test_rows_pay_equal_shares() -> None:
    """Each row pays an equal share of the batch's time."""
    queue = make_queue(max_batch=4, max_stretch_s=9.0)
    offer(queue, [("a", KEY)] * 3 + [("b", KEY), ("a", OTHER), ("b", OTHER)])
    assert start(queue) == [0, 3, 1, 2]
    queue.finished()
    assert start(queue, 2.8) == [5, 4]


@pytest.mark.parametrize(("max_stretch_s", "expected"), [(0.0, 1), (0.6, 2), (1.2, 3), (9.0, 5)])
def test_the_stretch_of_other_tenants_is_limited(max_stretch_s: float, expected: int) -> None:
    """`max_stretch_s` limits by how much a batch delays other tenants."""
    queue = make_queue(max_batch=8, max_stretch_s=max_stretch_s + 1e-9)
    offer(queue, [("a", KEY)] * 5 + [("b", OTHER)])
    assert len(start(queue)) == expected


def test_tenants_in_the_batch_do_not_limit_it() -> None:
    """Tenants whose jobs are all in the batch do not limit its size."""
    queue = make_queue(max_batch=8)
    offer(queue, [("a", KEY), ("b", KEY), ("a", KEY)])
    assert start(queue) == [0, 1, 2]


def test_a_larger_batch_can_delay_others_less() -> None:
    """A batch may have four jobs where three would delay another tenant too much."""
    queue = make_queue(max_batch=4)
    offer(queue, [("a", KEY), ("b", KEY), ("a", KEY), ("b", KEY)])
    assert start(queue) == [0, 1, 2, 3]


def test_batch_ends_before_anybody_is_due() -> None:
    """A batch is only so large that all of its jobs meet their deadlines."""
    queue = make_queue(max_batch=8)
    offer(queue, [("a", KEY)] * 5, left_s=2.0)
    assert start(queue) == [0, 1]


def test_idle_worker_holds_back_for_more() -> None:
    """With an idle worker, a single job waits for others up to `max_hold_s`."""
    queue = make_queue(max_batch=3, max_hold_s=0.5)
    offer(queue, [("a", KEY)], at_s=10.0)
    assert start(queue, 10.0) == []
    assert queue.next_start_at_s == 10.5
    assert start(queue, 10.25) == []
    assert start(queue, 10.5) == [0]
    assert queue.next_start_at_s == math.inf


def test_full_batch_is_not_held() -> None:
    """A full batch starts at once."""
    queue = make_queue(max_batch=2, max_hold_s=0.5)
    offer(queue, [("a", KEY)])
    assert start(queue) == []
    offer(queue, [("b", KEY)], at_s=0.25, first_id=1)
    assert start(queue, 0.25) == [0, 1]


def test_nothing_is_held_while_other_work_waits() -> None:
    """A job that cannot join the batch ends the waiting."""
    queue = make_queue(max_batch=3, max_hold_s=0.5)
    offer(queue, [("a", KEY)])
    assert start(queue) == []
    queue.offer_job(job_with_id(1), 9.0, math.inf, at_s=0.25, tenant="b")
    assert start(queue, 0.25) == [0]


def test_holding_makes_nobody_late() -> None:
    """A job waits only as long as a batch would still meet its deadline."""
    queue = make_queue(max_batch=3, max_hold_s=0.5)
    offer(queue, [("a", KEY)], left_s=1.8)
    assert start(queue) == []
    assert queue.next_start_at_s == pytest.approx(0.2)


def test_clearing_drops_waiting_jobs() -> None:
    """Clearing the queue also drops jobs that wait for others."""
    queue = make_queue(max_batch=3, max_hold_s=0.5)
    offer(queue, [("a", KEY)])
    start(queue)
    queue.clear_waiting()
    assert queue.next_start_at_s == math.inf
    assert start(queue, 1.0) == []


JOBS = st.lists(st.tuples(st.sampled_from("abc"), st.sampled_from([KEY, OTHER])), max_size=30)


@given(
    JOBS,
    st.integers(1, 6),
    st.sampled_from([0.0, 0.6, 1.2, 3.0]),
    st.floats(0, 20),
    st.sampled_from([0.0, 0.2, 5.0]),
)
def test_a_new_job_waits_for_one_batch_per_tenant(
    jobs: list[tuple[str, Segment]],
    max_batch: int,
    max_stretch_s: float,
    at_s: float,
    credit_s: float,
) -> None:
    """An idle tenant's new job waits at most for the running batch and one batch of each other
    tenant.
    """
    arrivals = [Arrival(at_s=0.0, seconds=1.0, tenant=name, key=key) for name, key in jobs]
    arrivals.append(Arrival(at_s=at_s, seconds=1.0, tenant="new"))
    tenants = tuple(TenantConfig(name=name, max_waiting=100) for name in ("a", "b", "c", "new"))
    config = TenancyConfig(tenants=tenants, credit_s=credit_s)
    batching = BatchingConfig(max_batch=max_batch, max_stretch_s=max_stretch_s)
    fates = simulate(OneModelQueue(100, config, batching), arrivals, lambda rows: affine(len(rows)))
    (own,) = [fate for fate in fates if fate.arrival.tenant == "new"]
    running_s = max(
        [
            fate.ended_at_s - at_s
            for fate in fates
            if fate.started_at_s <= at_s < fate.ended_at_s and fate is not own
        ],
        default=0.0,
    )
    assert own.wait_s <= running_s + 2 * (1.0 + max_stretch_s) + 1e-6
    for fate in fates:
        if fate.started_at_s > at_s and fate.ended_at_s < own.started_at_s:
            assert fate.ended_at_s - fate.started_at_s <= 1.0 + max_stretch_s + 1e-6


@given(JOBS, st.integers(1, 6))
def test_batching_never_takes_longer(jobs: list[tuple[str, Segment]], max_batch: int) -> None:
    """With batching, all work is completed no later than without."""
    arrivals = [
        Arrival(at_s=index / 4, seconds=1.0, tenant=name, key=key)
        for index, (name, key) in enumerate(jobs)
    ]
    plain = simulate(make_queue("abc"), arrivals, lambda rows: affine(len(rows)))
    fates = simulate(
        make_queue("abc", max_batch=max_batch, max_stretch_s=9.0),
        arrivals,
        lambda rows: affine(len(rows)),
    )
    assert (
        max((fate.ended_at_s for fate in fates), default=0)
        <= max((fate.ended_at_s for fate in plain), default=0) + 1e-9
    )


def test_a_batch_stays_on_time_for_its_most_urgent_job() -> None:
    """Two jobs take 1.6 s, and three would take 2.2 s. The second tenant's has only 2 s."""
    queue = make_queue("abc", max_batch=3, max_stretch_s=10.0)
    offer(queue, [("a", KEY)], left_s=10.0)
    offer(queue, [("b", KEY)], left_s=2.0, first_id=1)
    offer(queue, [("c", KEY)], left_s=10.0, first_id=2)
    assert start(queue) == [0, 1]


def test_a_patient_job_does_not_extend_the_time_of_a_batch() -> None:
    queue = make_queue(max_batch=3)
    offer(queue, [("a", KEY)], left_s=2.0)
    offer(queue, [("a", KEY)] * 2, left_s=10.0, first_id=1)
    assert start(queue) == [0, 1]


@pytest.mark.parametrize(
    ("dues_s", "size", "key", "holds_back"),
    [
        ((1.2, 3.1, 3.1), 1, KEY, True),
        ((1.2, 3.1, 3.3), 1, KEY, False),
        ((1.2, 3.1, 3.1), 1, OTHER, False),
        ((1.7, 4, 4, 4), 2, KEY, True),
        ((1.7, 2, 2, 2), 2, KEY, False),
        ((1.7, 2, 2, 2, 2), 2, KEY, True),
        ((3,) * 9, 4, KEY, False),
    ],
)
def test_a_small_batch_holds_back_if_more_jobs_are_on_time_without_its_lead(
    dues_s: tuple[float, ...], size: int, key: Segment, *, holds_back: bool
) -> None:
    fields = {"capacity": make_capacity(1, max_batch=4), "fixed_s": 0.4}
    jobs = [
        make_waiting(order, due_at_s=each, key=key, **fields) for order, each in enumerate(dues_s)
    ]
    jobs[0].key = KEY
    assert is_holding_back(jobs[:size], jobs, lambda work_s: work_s) == holds_back


@pytest.mark.parametrize(("left_s", "start_at_s"), [(9.0, 0.5), (2.4, 0.3)])
def test_the_oldest_and_the_most_urgent_job_limit_the_hold(
    left_s: float, start_at_s: float
) -> None:
    queue = make_queue(max_batch=4, max_hold_s=0.5)
    offer(queue, [("a", KEY)])
    offer(queue, [("a", KEY)], left_s, at_s=0.1, first_id=1)
    assert (start(queue, 0.1), queue.next_start_at_s) == ([], pytest.approx(start_at_s))


def test_a_batch_keeps_a_reserve_for_the_spread_of_durations() -> None:
    """Three jobs take 4.4 s, and 5.5 s with half a deviation."""
    queue = make_queue(max_batch=4)
    queue.capacity = make_capacity(1, max_batch=4)
    queue.capacity.slowdown.deviation = 0.5
    offer(queue, [("a", KEY)] * 4, left_s=5.4)
    assert start(queue) == [0, 1]


@pytest.mark.parametrize(
    ("tenants", "admission", "first"), [("a", 1, 1), ("a", 0, 0), ("ab", 1, 0)]
)
def test_only_a_lone_tenants_lead_is_dropped_for_a_larger_batch(
    tenants: str, first: int, *, admission: bool
) -> None:
    lanes = tuple(TenantConfig(name=name) for name in tenants)
    config = TenancyConfig(tenants=lanes, admission=admission, credit_s=0.0)
    queue = OneModelQueue(100, config, BatchingConfig(max_batch=4))
    for request_id, left_s in enumerate((1.2, 3.1, 3.1)):
        offer(queue, [("a", KEY)], left_s, first_id=request_id)
    assert start(queue)[0] == first


@pytest.mark.parametrize(
    ("num_waiting", "left_s", "size"), [(9, 9.0, 8), (11, 9.0, 11), (11, 3.1, 8), (8, 9.0, 8)]
)
def test_an_accelerator_pads_a_batch_only_if_that_pays_and_is_on_time(
    num_waiting: int, left_s: float, size: int
) -> None:
    """Batches of 8 and 12 take 2.4 and 3.2 s."""
    capacity = Capacity(provider="cuda")
    capacity.max_batch = 16
    job = Waiting(
        job=job_with_id(0),
        capacity=capacity,
        work_s=1.0,
        fixed_s=0.8,
        key=KEY,
        tenant="a",
        offered_at_s=0.0,
        expires_at_s=left_s,
        due_at_s=left_s,
    )
    batch = gather([job] * num_waiting, 0.0, lambda work_s: work_s)
    assert len(batch) == size
    assert sum_work_s(batch) == pytest.approx(2.4 if size == 8 else 3.2)
