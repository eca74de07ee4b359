"""The compute queue of a node with several tenants: fair, bounded, with rate limits, admission control and batching.

    offer --> known tenant? space? rate? deadline feasible? --> the tenant's lane        else a Refusal
    start_next --> drop jobs that are too late --> next tenant --> form a batch --> start it, or wait briefly for more jobs

With one tenant and no batches it is a bounded queue that serves the earliest deadline first.

A job is one request's computation on this node. Each tenant has a lane. Late work waits apart, and starts only if all lanes are empty.
A job expires at its request's deadline. It is due earlier, by the time that the request needs afterwards.
The pace is the measured duration of this node's jobs divided by their expected duration.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Container
from itertools import count, groupby
from typing import NamedTuple

from drlctl.runtime.artifacts.segments import Segment
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.inference.batching import NO_BATCHING, BatchingConfig, BatchSeconds
from drlctl.runtime.inference.tenancy import ONE_TENANT, Quota, Refusal, TenancyConfig
from drlctl.runtime.messages import TenantBacklog
from drlctl.runtime.protocol.admission import ROUNDING_S, Pace, refuse_if_late
from drlctl.runtime.protocol.events import Run
from drlctl.runtime.protocol.queue.batcher import Batch, compute_hold_until_s, gather
from drlctl.runtime.protocol.queue.fair_queue import FairQueue, Lane, Waiting

LATE_RESERVE = 1.25
"""While others wait, a late job starts only with this multiple of its duration left. In overload, each would otherwise time out midway."""


class LateJob(NamedTuple):
    """A waiting job of a late request."""

    job: Run
    expected_s: float
    tenant: str
    due_at_s: float


class TenantQueue:
    """Queue of jobs for `num_workers` workers. The owner passes started jobs to the `idle_worker`, and calls `finished`.

    `batch_s` is required for batches of more than one job. Raises InvalidConfig without it.
    `pace` corrects expected durations; the owner measures it.
    """

    def __init__(
        self,
        max_waiting: int,
        tenancy: TenancyConfig = ONE_TENANT,
        batching: BatchingConfig = NO_BATCHING,
        batch_s: BatchSeconds | None = None,
        pace: Pace | None = None,
        num_workers: int = 1,
    ) -> None:
        if batching.max_batch > 1 and batch_s is None:
            raise InvalidConfig(f"max_batch is {batching.max_batch}: batches need batch_s, their expected duration")
        self._max_waiting = max_waiting
        self._admission = tenancy.admission
        self._batching = batching
        self._batch_s = batch_s
        self._pace = pace or Pace()
        self._tenancy = tenancy
        self._tenants = {tenant.name: tenant for tenant in tenancy.tenants}
        self._first = tenancy.tenants[0].name
        self._order = count()
        self.num_workers = num_workers
        self.running: dict[int, tuple[float, float]] = {}
        """Worker -> start and expected duration of its batch."""
        self.late: deque[LateJob] = deque()
        """The waiting jobs of late requests. No load figure includes them."""
        self.clear_waiting()

    def offer(
        self,
        job: Run,
        expected_s: float,
        expires_at_s: float,
        *,
        at_s: float,
        tenant: str = "",
        remainder_s: float = 0.0,
        key: Segment | None = None,
        is_late: bool = False,
        keeps_place: bool = False,
        overtaken: Container[int] = (),
    ) -> Refusal | None:
        """Queue a job that is expected to take `expected_s` alone. Returns None if it is accepted.

        `tenant`: "" is the first one. `remainder_s`: time that the request needs after this job. Jobs with the same `key` may run as a
        batch.
        """
        tenant = tenant or self._first
        refusal = self._check_room(tenant, [each.tenant for each in self.late] if is_late else [])
        if refusal is None:
            refusal = self._check_quota_and_time(tenant, expected_s, expires_at_s, remainder_s, overtaken, at_s)
        if refusal is not None:
            return refusal
        self._quotas[tenant].take(expected_s, at_s)
        if is_late:
            self.late.append(LateJob(job, expected_s, tenant, expires_at_s - remainder_s))
            return None
        if len(self.running) < self.num_workers and not self._fair.num_waiting:
            self._fair.rest()  # the queue was idle, so no tenant is held back for its earlier use
        item = Waiting(
            job=job,
            expected_s=expected_s,
            offered_at_s=at_s,
            expires_at_s=expires_at_s,
            due_at_s=expires_at_s - remainder_s,
            key=key,
            order=next(self._order),
            keeps_place=keeps_place,
        )
        self._fair.push(tenant, item, overtaken)
        return None

    def refund_request(self, tenant: str, at_s: float) -> None:
        """Call this before a preempted job is offered again, so that its request counts once."""
        self._quotas[tenant].refund_request(at_s)

    def count_passing(self, tenant: str, at_s: float) -> Refusal | None:
        """Count a request that is only passed on towards its tenant's rate limit. Returns None if it may pass."""
        quota = self._quotas.get(tenant)
        if quota is None:
            return None  # a tenant of a node above
        retry_after_s = quota.wait_s(0.0, at_s)
        if retry_after_s > 0:
            return _refuse_over_quota(tenant, retry_after_s)
        quota.take(0.0, at_s)
        return None

    def start_next(self, at_s: float) -> tuple[list[Run], list[Run]]:
        """If a worker is idle: (the jobs that start now, as one batch; the jobs that were dropped, because they would end too late).

        If no job starts although some wait, a batch waits for more: call again at `next_start_at_s`, or after the next `offer`.
        """
        self.next_start_at_s = math.inf
        if len(self.running) >= self.num_workers:
            return [], []
        late = self._drop_late(at_s)
        lead = self._fair.choose_tenant()
        while lead is None and self.late:
            job, expected_s, _, due_at_s = self.late.popleft()
            if self.late and self._admission and at_s + LATE_RESERVE * self._pace.estimate(at_s) * expected_s > due_at_s:
                late.append(job)
                continue
            self.running[self.idle_worker] = (at_s, expected_s)
            return [job], late
        if lead is None:
            return [], late
        batch = gather(self._fair, lead, self._batching, self._batch_s, at_s)
        until_s = compute_hold_until_s(self._fair, batch, self._batching, self._batch_s)
        if at_s < until_s:
            self.next_start_at_s = until_s
            return [], late
        self.running[self.idle_worker] = (at_s, batch.expected_s)
        return self._take(lead, batch), late

    @property
    def idle_worker(self) -> int:
        """The worker that gets the next batch. It is the first idle one, whose caches are warm."""
        worker = 0
        while worker in self.running:
            worker += 1
        return worker

    def finished(self, worker: int = 0) -> None:
        """The worker's batch is done."""
        self.running.pop(worker, None)

    def drop(self, request_id: int) -> None:
        """Remove the waiting job of a request."""
        self._fair.keep(lambda item: item.job.request_id != request_id)
        self.late = deque(each for each in self.late if each.job.request_id != request_id)

    def clear_waiting(self) -> None:
        """Remove all waiting jobs, and reset rate limits and shares. Running jobs continue."""
        bounds = self._tenancy.compute_bounds(self._max_waiting)
        lanes = {name: Lane(tenant.weight, bounds[name]) for name, tenant in self._tenants.items()}
        self._fair = FairQueue(lanes, self._tenancy.credit_s)
        self._quotas = {name: Quota(tenant) for name, tenant in self._tenants.items()}
        self.next_start_at_s = math.inf
        """When a batch that waits for more jobs starts at the latest; infinite if none waits."""

    # ------------------------------------------------------------ load

    @property
    def num_waiting(self) -> int:
        """Number of waiting jobs."""
        return self._fair.num_waiting

    def backlog_s(self, at_s: float) -> float:
        """Expected seconds until a job behind all others would start."""
        if not (self.running or self._fair.num_waiting):
            return 0.0
        return self._estimate_wait_s(self._fair.waiting_s, at_s)

    def list_backlogs(self) -> tuple[TenantBacklog, ...]:
        """The waiting jobs by tenant, in the order of the configuration."""
        lanes = self._fair.lanes.items()
        return tuple(TenantBacklog(tenant=name, num_waiting=len(lane.jobs), backlog_s=lane.waiting_s) for name, lane in lanes)

    def estimate_wait_s(self, tenant: str, at_s: float, deadline_at_s: float = math.inf, overtaken: Container[int] = ()) -> float:
        """Expected seconds that a job of the tenant ("": the first) would wait if offered now.

        Expiry shortens the actual wait; waiting for a batch adds at most max_hold_s. With several tenants, jobs that others
        offer later may add to it (`FairQueue.estimate_ahead_s`). Takes time proportional to the number of waiting jobs.
        """
        ahead_s = (
            self._fair.estimate_ahead_s(tenant if tenant in self._tenants else self._first, deadline_at_s, overtaken)
            if self._fair.num_waiting
            else 0.0
        )
        return self._estimate_wait_s(ahead_s, at_s)

    # ------------------------------------------------------------ details

    def _check_room(self, tenant: str, late_tenants: list[str]) -> Refusal | None:
        if tenant not in self._tenants:
            return Refusal(reason="unknown_tenant", message=f"tenant {tenant!r} does not exist; this node has {sorted(self._tenants)}")
        lane = self._fair.lanes[tenant]
        if self._fair.num_waiting + len(late_tenants) >= self._max_waiting:
            return Refusal(reason="queue_full", message=f"the queue is full with {self._max_waiting} jobs")
        if len(lane.jobs) + late_tenants.count(tenant) >= lane.max_waiting:
            return Refusal(reason="tenant_full", message=f"tenant {tenant!r} has {lane.max_waiting} waiting jobs already")
        return None

    def _check_quota_and_time(
        self, tenant: str, expected_s: float, expires_at_s: float, remainder_s: float, overtaken: Container[int], at_s: float
    ) -> Refusal | None:
        """Apply the tenant's rate limit, and then admission control (runtime/protocol/admission.py)."""
        retry_after_s = self._quotas[tenant].wait_s(expected_s, at_s)
        if retry_after_s > 0:
            return _refuse_over_quota(tenant, retry_after_s)
        objective_s = self._tenants[tenant].deadline_s
        left_s = min(expires_at_s - remainder_s - at_s, math.inf if objective_s is None else objective_s)
        if left_s == math.inf or not self._admission:
            return None
        wait_s = self.estimate_wait_s(tenant, at_s, expires_at_s, overtaken)
        pace = self._pace.estimate_least(at_s)
        # Without a recent measurement the pace may be 0. Only a job that need not wait profits, and shows if the node has become faster.
        if wait_s and not pace:
            pace = self._pace.usual
        return refuse_if_late(wait_s, pace * expected_s, left_s)

    def _drop_late(self, at_s: float) -> list[Run]:
        """Remove jobs that would end too late from the front of every lane, without a charge."""
        dropped = list[Run]()
        pace = self._pace.estimate_least(at_s) if self._admission else 0.0
        for name, lane in self._fair.lanes.items():
            while lane.jobs and self._is_late(lane.jobs[0], pace, at_s):
                dropped.append(self._fair.pop(name).job)
        return dropped

    def _is_late(self, item: Waiting, pace: float, at_s: float) -> bool:
        return at_s >= item.expires_at_s or (self._admission and at_s + pace * item.expected_s > item.due_at_s + ROUNDING_S)

    def _take(self, lead: str, batch: Batch) -> list[Run]:
        """Start a batch, and charge each row an equal share of its duration."""
        self._fair.begin(lead)
        for tenant in batch.tenants:
            self._fair.charge(tenant, batch.expected_s / len(batch.tenants))
        return [self._fair.pop(tenant).job for tenant in batch.tenants]

    def _estimate_wait_s(self, ahead_s: float, at_s: float) -> float:
        """The wait behind waiting jobs of this total duration: until the first worker is idle, and then for one worker's share of them."""
        num_idle = max(0, self.num_workers - len(self.running))
        num_waiting = self._fair.num_waiting
        if num_waiting < num_idle:
            return 0.0
        # If all running jobs take far longer than expected, the node is slower than its measured pace says.
        overruns = (self._pace.follow_overrun(at_s - started_at_s, expected_s) for started_at_s, expected_s in self.running.values())
        pace = max(self._pace.estimate(at_s), min(overruns, default=0.0))
        reserve = pace * self._pace.deviation
        # For each busy worker: the rest of its job, plus a reserve for the spread of durations.
        free_in_s = [max(0.0, pace * job_s - (at_s - started_at_s)) + reserve * job_s for started_at_s, job_s in self.running.values()]
        ahead_s *= pace * self._find_batched_share()
        if num_idle:  # each idle worker is about to take a waiting job of the mean duration
            free_in_s.append(ahead_s / num_waiting)
            ahead_s -= num_idle * free_in_s[-1]
        return min(free_in_s) + max(0.0, ahead_s) / self.num_workers

    def _find_batched_share(self) -> float:
        """Time of the waiting jobs in batches, divided by their time one by one. Adjacent jobs of a lane with one key form a batch."""
        if self._batching.max_batch == 1 or self._batch_s is None or not self._fair.waiting_s:
            return 1.0
        saved_s = 0.0
        for lane in self._fair.lanes.values():
            for key, jobs in groupby(lane.jobs, lambda item: item.key):
                if key is not None:
                    num_jobs = len(list(jobs))
                    # a batch takes a fixed time plus a time for each row; all its jobs but one save the fixed time
                    fixed_s = 2 * self._batch_s(key, 1) - self._batch_s(key, 2)
                    saved_s += fixed_s * (num_jobs - math.ceil(num_jobs / self._batching.max_batch))
        return 1 - saved_s / self._fair.waiting_s


def _refuse_over_quota(tenant: str, retry_after_s: float) -> Refusal:
    if retry_after_s == math.inf:
        return Refusal(reason="rate", message=f"a job of this length exceeds the burst_s of tenant {tenant!r}, so it can never run")
    return Refusal(reason="rate", message=f"tenant {tenant!r} exceeds its rate; try again in {retry_after_s:.3g} s")
