"""Tests of the compute queue for several tenants."""

from __future__ import annotations

import itertools
import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drlctl.runtime.core.admission import compute_max_wait_s
from drlctl.runtime.core.queue.capacity import Capacity
from drlctl.runtime.inference.batching import BatchingConfig
from drlctl.runtime.inference.providers import BACKEND, CPU
from drlctl.runtime.inference.tenancy import Refusal, TenancyConfig, TenantConfig
from drlctl.runtime.messages import TenantBacklog
from tests.support.core.fifo_queue import FifoQueue
from tests.support.core.parts import make_capacity
from tests.support.core.queue_simulation import (
    KEY,
    Arrival,
    Fate,
    OneModelQueue,
    job_with_id,
    simulate,
)

SECONDS = st.integers(1, 64).map(lambda sixteenths: sixteenths / 16)
TWO = TenancyConfig(tenants=(TenantConfig(name="a"), TenantConfig(name="b")), admission=False)


def reason(refusal: Refusal | None) -> str | None:
    """The reason of a refusal, or None."""
    return refusal.reason if refusal is not None else None


CREDITS = st.sampled_from([0.0, TenancyConfig().credit_s, 5.0])
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("offer"), SECONDS, st.one_of(st.just(math.inf), SECONDS)),
        st.tuples(st.just("start"), SECONDS),
        st.tuples(st.just("finish"), SECONDS),
        st.tuples(st.just("clear"), SECONDS),
    ),
    max_size=60,
)


@given(STEPS, st.integers(1, 6), CREDITS)
def test_jobs_that_keep_their_place_are_served_in_order(
    steps: list[tuple[object, ...]], max_waiting: int, credit_s: float
) -> None:
    """With one tenant, the queue then equals a FIFO queue."""
    plain, queue = (
        FifoQueue(max_waiting),
        OneModelQueue(max_waiting, TenancyConfig(credit_s=credit_s, admission=False)),
    )
    at_s = 0.0
    for number, (kind, seconds, *rest) in enumerate(steps):
        assert isinstance(seconds, float)
        if kind == "offer":
            (left_s,) = rest
            assert isinstance(left_s, float)
            job = job_with_id(number)
            assert plain.offer(job, seconds, at_s + left_s) == (
                queue.offer_job(job, seconds, at_s + left_s, at_s=at_s, keeps_place=True) is None
            )
        elif kind == "start":
            job_or_none, expired = plain.start_next(at_s)
            assert queue.start(at_s) == ([job_or_none] if job_or_none is not None else [], expired)
        elif kind == "finish":
            plain.finished()
            queue.finished()
        else:
            plain.clear_waiting()
            queue.clear_waiting()

        at_s += seconds if kind in ("start", "finish") else 0.0
        assert queue.num_waiting == plain.num_waiting
        assert queue.backlog_s(at_s) == queue.estimate_wait_s("", at_s) == plain.backlog_s(at_s)
        assert queue.next_start_at_s == math.inf


ARRIVALS = st.lists(
    st.builds(
        Arrival,
        at_s=st.integers(0, 400).map(lambda sixteenths: sixteenths / 16),
        seconds=st.just(1.0),
        tenant=st.sampled_from(["a", "b", "c", "stranger"]),
        left_s=st.one_of(st.just(math.inf), SECONDS),
        remainder_s=st.sampled_from([0.0, 0.5]),
        key=st.sampled_from([None, KEY, "other"]),
    ),
    max_size=60,
)
CONFIGS = st.builds(
    TenancyConfig,
    tenants=st.just(
        (
            TenantConfig(name="a", weight=3),
            TenantConfig(name="b", rate_s_per_s=0.5, burst_s=4.0),
            TenantConfig(
                name="c", rate_requests_per_s=1.0, burst_requests=3.0, deadline_s=3.0, max_waiting=2
            ),
        )
    ),
    admission=st.booleans(),
    credit_s=CREDITS,
)
BATCHING = st.builds(
    BatchingConfig,
    max_batch=st.integers(1, 5),
    max_hold_s=st.sampled_from([0.0, 0.5]),
    max_stretch_s=st.sampled_from([0.0, 0.7, 9.0]),
)


def affine(rows: int) -> float:
    """Time of a batch when a single job takes 1 s, of which 0.4 s are fixed."""
    return 0.4 + 0.6 * rows


def ends(fate: Fate) -> list[bool]:
    """Whether the job was refused, expired or started."""
    return [
        fate.refused is not None,
        not math.isnan(fate.expired_at_s),
        not math.isnan(fate.started_at_s),
    ]


@given(ARRIVALS, CONFIGS, BATCHING, st.integers(1, 12))
def test_each_job_ends_in_one_way(
    arrivals: list[Arrival], tenancy: TenancyConfig, batching: BatchingConfig, max_waiting: int
) -> None:
    """Each job is either refused, expired or started, and never starts late."""
    queue = OneModelQueue(max_waiting, tenancy, batching)
    fates = simulate(queue, arrivals, lambda rows: affine(len(rows)))
    assert queue.num_waiting == 0
    assert queue.list_backlogs() == tuple(
        TenantBacklog(tenant=name, num_waiting=0, backlog_s=0.0) for name in "abc"
    )
    for fate in fates:
        assert sum(ends(fate)) == 1
        assert (fate.refused == "unknown_tenant") == (fate.arrival.tenant == "stranger")
        assert not fate.started_at_s >= fate.arrival.at_s + fate.arrival.left_s
        assert fate.num_together <= batching.max_batch

    for name in "abc":
        started = [fate for fate in fates if fate.arrival.tenant == name and ends(fate)[2]]
        for first, second in itertools.permutations(started, 2):
            if (
                first.num_together == 1
                and second.arrival.at_s < first.started_at_s < second.started_at_s
            ):
                assert (
                    first.arrival.at_s + first.arrival.left_s
                    <= second.arrival.at_s + second.arrival.left_s
                ), "earliest deadline first"


@given(ARRIVALS, BATCHING)
def test_batches_make_nobody_late(arrivals: list[Arrival], batching: BatchingConfig) -> None:
    """A batch ends before the deadlines of all its jobs."""
    tenancy = TenancyConfig(
        tenants=tuple(TenantConfig(name=name) for name in ("a", "b", "c", "stranger"))
    )
    fates = simulate(
        OneModelQueue(100, tenancy, batching), arrivals, lambda rows: affine(len(rows))
    )
    for fate in fates:
        if fate.num_together > 1:
            assert (
                fate.ended_at_s
                <= fate.arrival.at_s + fate.arrival.left_s - fate.arrival.remainder_s + 1e-9
            )


@given(ARRIVALS, SECONDS)
def test_admitted_jobs_of_one_tenant_are_in_time(arrivals: list[Arrival], left_s: float) -> None:
    """With equal deadlines, no job overtakes.

    So admission control refuses exactly the jobs that would wait too long.
    """
    alone = [
        Arrival(at_s=item.at_s, seconds=item.seconds, left_s=left_s, remainder_s=item.remainder_s)
        for item in arrivals
    ]
    fates = simulate(OneModelQueue(100), alone)
    free_at_s = 0.0
    for fate in fates:
        arrival = fate.arrival
        on_time = max(0.0, free_at_s - arrival.at_s) <= compute_max_wait_s(
            arrival.left_s - arrival.seconds - arrival.remainder_s
        )
        assert (fate.refused is None) == on_time
        if on_time:
            assert fate.started_at_s == max(free_at_s, arrival.at_s)
            free_at_s = fate.ended_at_s


def test_refusals_say_why() -> None:
    """Each limit has its own reason for refusals, and refused jobs are not charged."""
    tenants = (
        TenantConfig(name="a", max_waiting=2),
        TenantConfig(name="b", rate_s_per_s=0.5, burst_s=2.0, max_waiting=4),
        TenantConfig(name="c"),
    )
    queue = OneModelQueue(4, TenancyConfig(tenants=tenants))

    def offer(tenant: str, expected_s: float, left_s: float) -> Refusal | None:
        return queue.offer_job(job_with_id(0), expected_s, left_s, at_s=0.0, tenant=tenant)

    assert reason(offer("z", 1.0, 99.0)) == "unknown_tenant"
    assert reason(offer("b", 3.0, 99.0)) == "rate"
    assert reason(offer("b", 2.0, 1.0)) == "deadline"
    assert offer("b", 2.0, 99.0) is None
    refusal = offer("b", 1.0, 99.0)
    assert refusal is not None
    assert refusal.reason == "rate"
    assert refusal.message.endswith("try again in 2 s")
    assert offer("a", 1.0, 99.0) is None
    assert offer("", 1.0, 99.0) is None
    assert reason(offer("a", 1.0, 99.0)) == "tenant_full"
    assert offer("c", 1.0, 99.0) is None
    assert reason(offer("c", 1.0, 99.0)) == "queue_full"


def test_tenants_objective_refuses_before_its_deadline() -> None:
    """A job is refused if it would miss the tenant's latency objective."""
    tenancy = TenancyConfig(tenants=(TenantConfig(name="a", deadline_s=2.5),))
    queue = OneModelQueue(10, tenancy)
    assert [
        reason(queue.offer_job(job_with_id(number), 1.0, 1e9, at_s=0.0)) for number in range(3)
    ] == [
        None,
        None,
        "wait",
    ]


def test_expired_jobs_are_not_charged() -> None:
    """A tenant is not charged for expired jobs."""
    queue = OneModelQueue(10, TWO)
    queue.offer_job(job_with_id(0), 1.0, 1e9, at_s=0.0, tenant="a")
    queue.offer_job(job_with_id(1), 5.0, 0.5, at_s=0.0, tenant="b")
    queue.offer_job(job_with_id(2), 1.0, 1e9, at_s=0.0, tenant="a")
    queue.offer_job(job_with_id(3), 5.0, 1e9, at_s=0.0, tenant="b")
    assert queue.start(0.0) == ([job_with_id(0)], [])
    queue.finished()
    assert queue.start(1.0) == ([job_with_id(3)], [job_with_id(1)])


def test_clearing_begins_anew() -> None:
    """Clearing resets rate limits and shares, so that episodes are reproducible."""
    tenants = (TenantConfig(name="a", rate_s_per_s=0.1, burst_s=5.0), TenantConfig(name="b"))
    queue = OneModelQueue(10, TenancyConfig(tenants=tenants))
    queue.offer_job(job_with_id(0), 5.0, math.inf, at_s=0.0, tenant="a")
    queue.start(0.0)
    assert reason(queue.offer_job(job_with_id(1), 5.0, math.inf, at_s=0.0, tenant="a")) == "rate"
    queue.clear_waiting()
    assert queue.backlog_s(1.0) == 4.0
    for number, tenant in enumerate("ab", 2):
        assert queue.offer_job(job_with_id(number), 5.0, math.inf, at_s=1.0, tenant=tenant) is None

    queue.finished()
    assert queue.start(5.0) == ([job_with_id(2)], [])


def make_real_queue(capacity: Capacity, *, admission: bool = True) -> OneModelQueue:
    queue = OneModelQueue(99, TenancyConfig(admission=admission))
    queue.capacity = capacity
    return queue


def start_ids(queue: OneModelQueue, at_s: float) -> list[int]:
    return [job.request_id for job in queue.start(at_s)[0]]


@pytest.mark.parametrize(("provider", "least_slack_s"), [(CPU, 0.06 / 0.6), (BACKEND, 0.06 / 0.9)])
@pytest.mark.parametrize("factor", [0.98, 1.02])
def test_a_job_with_little_slack_waits_for_the_running_one(
    provider: str, least_slack_s: float, factor: float
) -> None:
    """It takes 100 ms alone, and would lose 60 ms."""
    queue = make_real_queue(make_capacity(2, provider, serial_fraction=0.6), admission=False)
    queue.pool.start(queue.capacity, 0.05, 10.0)
    queue.offer_job(job_with_id(1), 0.05, 10.1 + factor * least_slack_s, at_s=10.0)
    assert queue.list_backlogs()[0].backlog_s == pytest.approx(0.16), "beside the other job"
    assert queue.start(10.0) == ([job_with_id(1)] * (factor > 1), [])


@pytest.mark.parametrize(
    ("dues_s", "first"), [((0.14, 0.28), 1), ((0.16, 0.28), 0), ((0.14, 0.32), 0)]
)
def test_a_job_at_risk_is_dropped_if_others_need_the_capacity(
    dues_s: tuple[float, float], first: int
) -> None:
    """A job takes 100 ms, and 150 ms with two deviations."""
    queue = make_real_queue(make_capacity(1))
    queue.capacity.slowdown.deviation = 0.25
    for request_id, due_s in enumerate(dues_s):
        assert queue.offer_job(job_with_id(request_id), 0.05, due_s, at_s=0.0) is None
    assert start_ids(queue, 0.0) == [first]


@pytest.mark.parametrize(("at_s", "started"), [(0.1, [0]), (0.11, [])])
def test_a_job_starts_until_its_last_moment(at_s: float, started: list[int]) -> None:
    queue = OneModelQueue(9)
    queue.offer_job(job_with_id(0), 0.2, 0.3, at_s=0.0)
    assert start_ids(queue, at_s) == started


@pytest.mark.parametrize(
    ("busy_s", "shed_s", "left_s", "first"),
    [(1, 0.2, 0.3, 1), (0.6, 0.2, 0.3, 0), (1, 0.05, 0.3, 0), (1, 0.2, 0.32, 0)],
    ids=["lasting overload", "a burst", "only hopeless jobs were refused", "50 ms to spare"],
)
def test_in_lasting_overload_a_job_that_is_barely_on_time_is_dropped(
    busy_s: float, shed_s: float, left_s: float, first: int
) -> None:
    """Jobs of 100 ms arrive 170 ms before the worker is free."""
    queue, at_s = make_real_queue(make_capacity(1)), 10 + busy_s
    queue.offer_job(job_with_id(9), (busy_s + 0.17) / 2, 99.0, at_s=10.0)
    queue.start(10.0)
    for request_id, each_s in enumerate([left_s, 9.0, shed_s, shed_s, shed_s]):
        queue.offer_job(job_with_id(request_id), 0.05, at_s + each_s, at_s=at_s)
    queue.finished()
    assert start_ids(queue, at_s + 0.17) == [first]


@pytest.mark.parametrize(
    ("dues_s", "admission", "first"),
    [((0.24, 9), True, 1), ((0.26, 9), True, 0), ((0.24,), True, 0), ((0.24, 9), False, 0)],
)
def test_a_late_job_needs_a_reserve_while_others_wait(
    dues_s: tuple[float, ...], first: int, *, admission: bool
) -> None:
    queue = make_real_queue(make_capacity(1), admission=admission)
    for request_id, due_s in enumerate(dues_s):
        queue.offer_job(job_with_id(request_id), 0.1, due_s, at_s=0.0, is_late=True)
    assert start_ids(queue, 0.0) == [first]


@pytest.mark.parametrize(
    ("work_s", "has_shed", "starts"), [(0.12, 0, 1), (0.13, 0, 0), (0.12, 1, 0)]
)
def test_late_work_on_an_accelerator_respects_the_slack_of_the_last_job(
    work_s: float, has_shed: int, starts: int
) -> None:
    """That job has had 1 s of slack."""
    queue = make_real_queue(make_capacity(2, "cuda"))
    queue.late.note_overload(10.0)
    queue.offer_job(job_with_id(0), 0.1, 11.2, at_s=10.0)
    if has_shed:
        assert reason(queue.offer_job(job_with_id(1), 0.5, 11.21, at_s=10.0)) == "wait"
    queue.drop(0)
    queue.offer_job(job_with_id(2), work_s, 99.0, at_s=10.0, is_late=True)
    assert (len(start_ids(queue, 10.0)), queue.next_start_at_s) == (
        starts,
        math.inf if starts else 12,
    )


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize(("members", "dropped"), [("aaab", [2]), ("aacb", [])])
def test_a_full_queue_takes_room_from_a_member_that_has_clearly_more(
    members: str, dropped: list[int], *, is_late: bool
) -> None:
    queue = OneModelQueue(4)
    for request_id, member in enumerate(members + "b"):
        refusal = queue.offer_job(
            job_with_id(request_id), 1, 99, at_s=0, member=member, is_late=is_late
        )
    assert [job.request_id for job in queue.dropped] == dropped
    assert reason(refusal) == (None if dropped else "queue_full")
    assert queue.num_waiting + len(queue.late.jobs) == 4
