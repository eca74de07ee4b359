"""The compute queue of a node: fair among tenants, bounded, and with rate limits and batching.

    offer        checks the tenant, its rate limit, the deadline (admission control) and the space.
                 It then queues the job in its tenant's lane, or returns a Refusal.
    start_next   chooses the next member and tenant, drops the jobs that are too late, and forms a
                 batch. It then starts the batch, or waits briefly for more jobs.

With one device, one tenant and no batches, it serves the earliest deadline first.

A job is one request's computation on this node. It expires at its request's deadline. It is due
earlier, by the time that the request needs afterwards. Late work waits apart, in a LateQueue.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Container
from functools import partial
from itertools import count

from drlctl.runtime.core.admission import ROUNDING_S, refuse_if_late
from drlctl.runtime.core.events import Run
from drlctl.runtime.core.peers.congestion import CLIENT_RESERVE_S
from drlctl.runtime.core.queue import batcher
from drlctl.runtime.core.queue.capacity import Capacity
from drlctl.runtime.core.queue.fair_queue import Waiting
from drlctl.runtime.core.queue.late_queue import LateQueue
from drlctl.runtime.core.queue.member_queue import MemberQueue
from drlctl.runtime.core.queue.worker_pool import WorkerPool
from drlctl.runtime.inference.batching import DEFAULT_BATCHING, BatchingConfig
from drlctl.runtime.inference.tenancy import ONE_TENANT, Quota, Refusal, TenancyConfig
from drlctl.runtime.messages import TenantBacklog

# The tuning constants are judgements, and do not come from measurements.
LATE_RESERVE = 1.25
"""While others wait, a late job starts only with this multiple of its duration left.

In overload, each would otherwise start at its last moment and time out midway, which wastes the
worker.
"""
INTERFERENCE_SHARE = 0.9
"""A job that would lose more than this share of its slack to the running ones waits for them.

It starts when one of them ends. The share leaves it the same tenth in reserve as admission control
does.
"""
CPU_INTERFERENCE_SHARE = 0.6
"""Replaces INTERFERENCE_SHARE on a CPU.

It is lower because there the jobs that start later slow a job down too, and it delays the running
ones.
"""
LASTING_FACTOR = 3.0
"""Overload counts as lasting after this many of a job's time budgets without spare capacity.

Only lasting overload drops the jobs that would be barely on time. All jobs of a single burst end
within one budget, so a node that stays busy for three is getting more than it can do.
"""
BATCH_DEVIATIONS = 0.5
"""A batch must be on time even if it takes this many mean deviations longer.

A batch grows up to a deadline, and without a reserve it would miss it half of the time. The reserve
is small because it costs batch size, and so throughput.
"""
RESERVE_DEVIATIONS = 2.0
"""The same reserve for a job that takes capacity which others need.

Without it, every job in overload would start at its last moment, and half would be late. It can be
generous, because another job takes the place of one that is dropped.
"""


class TenantQueue:
    """Queue of jobs for a pool of workers.

    The owner runs the started jobs, and frees their workers.
    """

    def __init__(
        self,
        max_waiting: int,
        tenancy: TenancyConfig = ONE_TENANT,
        batching: BatchingConfig = DEFAULT_BATCHING,
        num_workers: int = 1,
    ) -> None:
        self.pool = WorkerPool(num_workers)
        self.late = LateQueue()
        """No load figure includes these jobs."""
        self.dropped: list[Run] = []
        """Accepted jobs that will not run, because they are too late or have lost their room."""
        self._order = count()
        self._had_spare_at_s = -math.inf
        """When a job last found the queue empty, and room to run at full speed."""
        self._use_tenancy(tenancy)
        self.configure(max_waiting, tenancy, batching)

    def configure(self, max_waiting: int, tenancy: TenancyConfig, batching: BatchingConfig) -> None:
        """Use these settings from now on. The waiting jobs stay, even beyond a lower limit."""
        self._max_waiting = max_waiting
        self._bounds = tenancy.compute_bounds(max_waiting)
        self._batching = batching
        if tenancy == self._tenancy:
            return

        waiting = self._fair.list_in_order()
        self._use_tenancy(tenancy)
        for item in (*waiting, *self.late.jobs):
            if item.tenant not in self._tenants:
                item.tenant = tenancy.tenants[0].name
        for item in waiting:
            self._fair.push(item, is_node_idle=False)

    def _use_tenancy(self, tenancy: TenancyConfig) -> None:
        self._admission = tenancy.admission
        self._tenancy = tenancy
        self._tenants = {tenant.name: tenant for tenant in tenancy.tenants}
        self.clear_waiting()

    def offer(
        self, item: Waiting, overtaken: Container[int] = (), *, is_late: bool = False
    ) -> Refusal | None:
        """Queue a job, or refuse it.

        Args:
            item: The job.
            overtaken: The ids of the requests that it passes whatever their deadlines are.
            is_late: Whether its request has missed its SLO, so that it gives way to other work.

        Returns:
            The refusal; None if the job is accepted.
        """
        at_s = item.offered_at_s
        alone_s = item.capacity.slowdown.estimate(at_s) * item.work_s
        if item.tenant not in self._tenants:
            text = f"tenant {item.tenant!r} does not exist; this node has {sorted(self._tenants)}"
            return Refusal(reason="unknown_tenant", message=text)

        retry_after_s = self._quotas[item.tenant].wait_s(alone_s, at_s)
        if retry_after_s > 0:
            return _refuse_over_quota(item.tenant, retry_after_s)

        refusal = self._check_time(item, overtaken)
        if refusal is None:
            refusal = self._make_room(item, is_late=is_late)
        if refusal is not None:
            if refusal.reason == "wait" and not is_late:
                self._note_shed(item, at_s)
            return refusal

        self._quotas[item.tenant].take(alone_s, at_s)
        item.order = next(self._order)
        item.expected_s = alone_s * item.capacity.contention
        if is_late:
            self.late.jobs.append(item)
            return None

        is_empty = not self._fair.jobs
        if is_empty and len(self.pool.busy) < item.capacity.parallelism:
            self._had_spare_at_s = at_s
        self.late.protect(max(0.0, item.due_at_s - at_s - alone_s), at_s)
        self._fair.push(item, overtaken, is_node_idle=is_empty and self.pool.has_room)
        return None

    def refund_request(self, tenant: str, at_s: float) -> None:
        """Call this before a preempted job is offered again, so that its request counts once."""
        if tenant in self._quotas:  # new settings may have removed it
            self._quotas[tenant].refund_request(at_s)

    def count_passing(self, tenant: str, at_s: float) -> Refusal | None:
        """Count a request that is only passed on towards its tenant's rate limit.

        Returns None if it may pass.
        """
        quota = self._quotas.get(tenant)
        if quota is None:
            return None  # a tenant of an upstream node
        retry_after_s = quota.wait_s(0.0, at_s)
        if retry_after_s > 0:
            return _refuse_over_quota(tenant, retry_after_s)
        quota.take(0.0, at_s)
        return None

    def start_next(self, at_s: float) -> list[Run]:
        """The jobs that start now on the pool's idle worker, as one batch.

        If none starts although some wait, call again at `next_start_at_s`, or after the next event.
        """
        self.next_start_at_s = math.inf
        if not self.pool.has_room:
            return []
        batch = self._choose_batch(at_s)
        if not batch:
            return [] if self._fair.jobs else self._start_late(at_s)

        start_at_s = self._find_start_s(batch, at_s)
        if at_s + ROUNDING_S < start_at_s:
            self.next_start_at_s = start_at_s
            return []

        capacity = batch[0].capacity
        work_s = batcher.sum_work_s(batch)
        alone_s = capacity.slowdown.estimate(at_s) * work_s
        self._fair.serve(batch, alone_s * capacity.contention)
        self.pool.start(capacity, work_s, at_s)
        return [item.job for item in batch]

    def drop(self, request_id: int) -> None:
        """Remove the waiting job of a request."""
        matching = [each for each in self._fair.jobs.values() if each.job.request_id == request_id]
        for item in matching:
            self._fair.remove(item)
        self.late.jobs = [each for each in self.late.jobs if each.job.request_id != request_id]

    def clear_waiting(self) -> None:
        """Remove the waiting jobs, and reset rate limits and shares. Running and late jobs stay."""
        self._fair = MemberQueue(self._tenancy)
        self._quotas = {name: Quota(tenant) for name, tenant in self._tenants.items()}
        self.next_start_at_s = math.inf
        """When a job that is held back starts at the latest; infinite if there is none."""

    # ------------------------------------------------------------ load

    @property
    def num_waiting(self) -> int:
        """Number of waiting jobs."""
        return len(self._fair.jobs)

    def backlog_s(self, at_s: float, member: str | None = None) -> float:
        """The expected wait behind all jobs of a member, or by default behind those of all."""
        if not (self.pool.busy or self._fair.jobs):
            return 0.0
        if member is None:
            ahead_s = sum([item.expected_s for item in self._fair.jobs.values()])
        else:
            ahead_s = self._fair.estimate_ahead_s(member, None, math.inf)
        return self._estimate_wait_s(ahead_s, at_s)

    def list_backlogs(self) -> tuple[TenantBacklog, ...]:
        """The waiting jobs by tenant, in the order of the configuration."""
        backlogs = []
        for name in self._tenants:
            times_s = [item.expected_s for item in self._fair.jobs.values() if item.tenant == name]
            backlogs.append(
                TenantBacklog(tenant=name, num_waiting=len(times_s), backlog_s=sum(times_s))
            )
        return tuple(backlogs)

    def estimate_wait_s(
        self,
        tenant: str,
        at_s: float,
        deadline_at_s: float = math.inf,
        overtaken: Container[int] = (),
        member: str = "",
    ) -> float:
        """Expected seconds that a job of the tenant ("": the first) would wait if offered now.

        Expiry shortens the actual wait; waiting for a batch adds at most max_hold_s. With several
        tenants, jobs that others offer later may add to it (`FairQueue.estimate_ahead_s`). Takes
        time proportional to the number of waiting jobs.
        """
        if not self._fair.jobs:
            return self._estimate_wait_s(0.0, at_s) if self.pool.busy else 0.0
        lane = tenant if tenant in self._tenants else self._tenancy.tenants[0].name
        ahead_s = self._fair.estimate_ahead_s(member, lane, deadline_at_s, overtaken)
        return self._estimate_wait_s(ahead_s, at_s)

    def _estimate_wait_s(self, ahead_s: float, at_s: float) -> float:
        """The wait behind the running jobs, and behind waiting ones that take `ahead_s` singly."""
        if ahead_s:
            ahead_s *= _compute_batched_share(self._fair.jobs.values())
        return self.pool.estimate_wait_s(ahead_s, len(self._fair.jobs), at_s)

    # ------------------------------------------------------------ admission

    def _check_time(self, item: Waiting, overtaken: Container[int]) -> Refusal | None:
        """Refuse a job that is not expected to be on time (runtime/core/admission.py)."""
        at_s = item.offered_at_s
        left_s = item.due_at_s - at_s
        tenant_deadline_s = self._tenants[item.tenant].deadline_s
        if tenant_deadline_s:
            left_s = min(left_s, tenant_deadline_s)
        if left_s == math.inf or not self._admission:
            return None

        wait_s = self.estimate_wait_s(item.tenant, at_s, item.expires_at_s, overtaken, item.member)
        measured_slowdown = item.capacity.slowdown.estimate_least(at_s)
        # Without a recent measurement, that may be 0. Only a job that need not wait profits from
        # it, and shows whether the node has become faster.
        if wait_s and not measured_slowdown:
            measured_slowdown = item.capacity.slowdown.usual
        return refuse_if_late(wait_s, measured_slowdown * item.work_s, left_s)

    def _make_room(self, item: Waiting, *, is_late: bool) -> Refusal | None:
        """If a limit on waiting jobs is reached, drop a job of a member that has more, or refuse.

        A late job displaces only other late jobs.
        """
        jobs = [*self._fair.jobs.values(), *(self.late.jobs if is_late else ())]
        bound = self._bounds[item.tenant]
        if len(jobs) < bound:
            return None

        own = [each for each in jobs if each.tenant == item.tenant]
        if len(jobs) >= self._max_waiting:
            text = f"the queue is full with {self._max_waiting} jobs"
            refusal = Refusal(reason="queue_full", message=text)
        elif len(own) >= bound:
            text = f"tenant {item.tenant!r} has {bound} waiting jobs already"
            refusal = Refusal(reason="tenant_full", message=text)
        else:
            return None

        rivals = [each for each in self.late.jobs if each.tenant == item.tenant] if is_late else own
        counts = Counter(each.member for each in rivals)
        # The victim is the last job of the member that has the most.
        victim = max(reversed(rivals), key=lambda each: counts[each.member], default=item)
        if counts[victim.member] <= counts[item.member] + 1:
            return refusal

        if is_late:
            self.late.jobs.remove(victim)
            self.dropped.append(victim.job)
        else:
            self._discard(victim, item.offered_at_s)
        return None

    # ------------------------------------------------------------ starting

    def _discard(self, item: Waiting, at_s: float) -> None:
        """Drop a waiting job, and count it as shed."""
        self._fair.remove(item)
        self.dropped.append(item.job)
        self._note_shed(item, at_s)

    def _note_shed(self, item: Waiting, at_s: float) -> None:
        self.late.note_overload(at_s)
        self._fair.note_shed(item.member)

    def _choose_batch(self, at_s: float) -> list[Waiting]:
        """The next jobs that can be on time. Those before them are dropped without a charge."""
        while self._fair.jobs:
            lead = self._fair.choose_next(at_s)
            if self._is_crowded_out(lead, at_s):
                break
            if not self._is_too_late(lead, at_s) and (batch := self._gather(lead, at_s)):
                return batch
            self._discard(lead, at_s)
        return []

    def _is_crowded_out(self, item: Waiting, at_s: float) -> bool:
        """Whether a job should wait although a worker is idle.

        So short deadlines limit the concurrency.
        """
        interference_s = self.pool.estimate_interference_s(item.capacity, item.work_s, at_s)
        if not interference_s:
            return False
        latest_at_s = item.due_at_s - item.capacity.slowdown.estimate(at_s) * item.work_s
        slack_s = latest_at_s - item.offered_at_s
        share = CPU_INTERFERENCE_SHARE if item.capacity.is_cpu else INTERFERENCE_SHARE
        return at_s < latest_at_s and interference_s > share * slack_s

    def _gather(self, lead: Waiting, at_s: float) -> list[Waiting]:
        """The batch of the job whose turn it is.

        The result is empty if more jobs are on time without that one.
        """
        if lead.key is None or self.num_waiting == 1:
            return [lead]
        waiting = [lead, *(item for item in self._fair.list_in_order() if item is not lead)]
        if lead.capacity.is_cpu and not self._batching.max_hold_s:
            # Idle cores share the jobs that have arrived together.
            num_idle = max(1, self.pool.num_workers - len(self.pool.busy))
            del waiting[math.ceil(len(waiting) / num_idle) :]
        end_of = partial(self._estimate_end_s, lead.capacity, at_s, BATCH_DEVIATIONS)
        batch = batcher.gather(waiting, self._batching.max_stretch_s, end_of)

        has_one_tenant = len(self._tenants) == 1
        may_drop = self._admission and has_one_tenant and not self._fair.has_credit(lead.member)
        if may_drop and batcher.is_holding_back(batch, waiting, end_of):
            return []
        return batch

    def _find_start_s(self, batch: list[Waiting], at_s: float) -> float:
        """Until when a batch waits for more jobs, or for room in an accelerator.

        The result is in the past if it need not wait.
        """
        capacity = batch[0].capacity
        if batch[0].key is None:  # the job cannot be batched
            return self.pool.find_job_start_s(capacity, batch[0].work_s, at_s)
        until_s = self.pool.find_batch_start_s(capacity, batcher.sum_work_s(batch), at_s)
        if len(batch) < self.num_waiting:
            return until_s

        measured_slowdown = capacity.slowdown.estimate(at_s)
        max_hold_s = self._batching.max_hold_s
        return max(until_s, batcher.compute_hold_until_s(batch, max_hold_s, measured_slowdown))

    def _estimate_end_s(
        self, capacity: Capacity, at_s: float, deviations: float, work_s: float
    ) -> float:
        """When work that starts now will have ended, with a reserve of this many deviations."""
        interference_s = self.pool.estimate_interference_s(capacity, work_s, at_s)
        duration_s = capacity.slowdown.estimate(at_s) * work_s + interference_s
        return at_s + duration_s * (1 + deviations * capacity.slowdown.deviation)

    def _is_too_late(self, item: Waiting, at_s: float) -> bool:
        """Whether a job should be dropped, and not started.

        That holds if it cannot be on time, or if it is at risk and other jobs need the capacity.
        """
        if at_s >= item.expires_at_s:
            return True
        if not self._admission:
            return False

        capacity = item.capacity
        has_uncertain_duration = not capacity.is_fixed  # an emulated machine has fixed times
        if self.num_waiting > 1 and has_uncertain_duration:
            if self._is_needless_risk(item, at_s):
                return True
            safe_end_at_s = self._estimate_end_s(capacity, at_s, RESERVE_DEVIATIONS, item.work_s)
            if safe_end_at_s <= item.due_at_s:
                return False
            if self._is_overbooked(at_s):
                return True

        least_s = capacity.slowdown.estimate_least(at_s) * item.work_s
        interference_s = self.pool.estimate_interference_s(capacity, item.work_s, at_s)
        return at_s + least_s + interference_s > item.due_at_s + ROUNDING_S

    def _is_needless_risk(self, item: Waiting, at_s: float) -> bool:
        """Whether a job would be barely on time in lasting overload, with newer ones to replace it.

        Its client might see it late. A device applies a similar rule to its own requests
        (peers/congestion.py), but does not know the wait behind those of other devices.
        """
        if not self._fair.is_overloaded(item.member) or self.num_waiting <= item.capacity.max_batch:
            return False
        budget_s = item.due_at_s - item.offered_at_s
        if at_s - self._had_spare_at_s < LASTING_FACTOR * budget_s:  # a mere burst
            return False

        left_s = item.due_at_s - self._estimate_end_s(item.capacity, at_s, 0.0, item.work_s)
        waited_s = at_s - item.offered_at_s
        return left_s < min(CLIENT_RESERVE_S, waited_s)

    def _is_overbooked(self, at_s: float) -> bool:
        """Whether the job with the latest deadline is at risk if all others run before it."""
        last = max(self._fair.jobs.values(), key=lambda each: each.due_at_s)
        needed_s = self.backlog_s(at_s) + last.capacity.slowdown.estimate(at_s) * last.work_s
        return at_s + needed_s > last.due_at_s

    def _start_late(self, at_s: float) -> list[Run]:
        """Start a late job if one may run. While more wait, drop those that would time out."""
        while (item := self.late.take_next(self.pool, at_s)) is not None:
            reserve = 1.0 if item.is_lent else LATE_RESERVE  # it was admitted for its deadline
            needed_s = reserve * item.capacity.slowdown.estimate(at_s) * item.work_s
            may_time_out = at_s + needed_s > item.due_at_s
            if self.late.jobs and self._admission and may_time_out:
                self.dropped.append(item.job)
            else:
                self.pool.start(item.capacity, item.work_s, at_s)
                return [item.job]

        if self.late.jobs:
            self.next_start_at_s = self.late.find_next_start_s(self.pool)
        return []


def _compute_batched_share(jobs: Collection[Waiting]) -> float:
    """The time of these jobs in full batches, divided by their time one by one.

    A new job joins the last batch, so the fixed part of that one is its own time, and not a wait.
    """
    sizes: dict[object, int] = {}
    total_s = 0.0
    saved_s = 0.0
    for item in jobs:
        total_s += item.expected_s
        if item.key is not None and item.fixed_s:
            size = sizes[item.key] = sizes.get(item.key, 0) + 1
            if size % item.capacity.max_batch:  # only the job that fills a batch pays that part
                saved_s += item.expected_s * item.fixed_s / item.work_s
    return 1 - saved_s / total_s if saved_s else 1.0


def _refuse_over_quota(tenant: str, retry_after_s: float) -> Refusal:
    if retry_after_s == math.inf:
        text = f"a job of this length exceeds the burst_s of tenant {tenant!r}, so it can never run"
    else:
        text = f"tenant {tenant!r} exceeds its rate; try again in {retry_after_s:.3g} s"
    return Refusal(reason="rate", message=text)
