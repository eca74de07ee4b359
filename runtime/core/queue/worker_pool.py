"""The busy workers of a node: how many there may be, and when they will be free."""

from __future__ import annotations

import math
from dataclasses import dataclass
from statistics import median

from drlctl.runtime.core.latency import LEAD_S
from drlctl.runtime.core.queue.capacity import Capacity

# The tuning constants are judgements, and do not come from measurements.
OVERLAP_SHARE = 0.15
"""Jobs count as lone if they overlap for less than this share of their time.

On a busy node nearly all jobs overlap a little, and it still needs lone ones to measure its
slowdown. The share bounds how much waiting can count as slowness.
"""
SERIAL_FROM = 0.8
"""From this serial fraction on, a machine is taken to compute one job at a time.

Jobs then stay in the queue until it is almost free. The value is below 1 because the estimate is
noisy. Such a machine could gain at most a quarter by overlapping jobs.
"""
HANDOVER_S = 0.002
"""The time in which a job gets from the queue to its worker.

A batch starts this long before an accelerator is free. With too short a time the accelerator would
idle between batches, and with too long a time batches would stop growing early.
"""


@dataclass(slots=True)
class BusyWorker:
    """A worker with a job or a batch, which takes `work_s` at a measured slowdown of 1."""

    capacity: Capacity
    work_s: float
    started_at_s: float
    competing_s: float
    """The other work on the machine when it started."""
    worker_time_s: float
    """The pool's total worker time when it started."""
    has_overlapped: bool
    is_exclusive: bool
    """Whether no further job starts until it ends, because its capacity needs a new measurement."""
    gives_way: bool = False
    """Whether it stops as soon as another job needs its worker."""


class WorkerPool:
    """The workers of a node. Their number follows the capacities for the models that run."""

    def __init__(self, num_workers: int = 1) -> None:
        self.num_workers = num_workers
        self.busy: dict[int, BusyWorker] = {}
        self._worker_time_s = 0.0
        """The sum of the busy times of all workers, until `_counted_at_s`."""
        self._counted_at_s = 0.0
        self._advanced_at_s = 0.0
        """When a job last ended, so that the next one inside an accelerator began."""

    @property
    def has_room(self) -> bool:
        """Whether another job may start."""
        if not self.busy:
            return True
        is_reserved = any(each.is_exclusive for each in self.busy.values())
        return len(self.busy) < self.num_workers and not is_reserved

    @property
    def idle_worker(self) -> int:
        """The worker that gets the next job. It is the first idle one, whose caches are warm."""
        worker = 0
        while worker in self.busy:
            worker += 1
        return worker

    def start(self, capacity: Capacity, work_s: float, at_s: float) -> None:
        """Give the idle worker a job."""
        competing_s = self._sum_competing_s(capacity, work_s, at_s)
        alone_s = capacity.slowdown.estimate(at_s) * work_s
        # A batch that starts just as an accelerator becomes free does not compete for it.
        is_in_turn = (
            capacity.max_batch > 1 and self.find_batch_start_s(capacity, work_s, at_s) <= at_s
        )
        may_compete = capacity.is_cpu or not is_in_turn
        has_overlapped = may_compete and competing_s > OVERLAP_SHARE * alone_s
        if has_overlapped:
            for other in self.busy.values():
                other.has_overlapped = True

        self.busy[self.idle_worker] = BusyWorker(
            capacity,
            work_s,
            started_at_s=at_s,
            competing_s=competing_s,
            worker_time_s=self._count_worker_time_s(at_s),
            has_overlapped=has_overlapped,
            is_exclusive=capacity.needs_retest(at_s),
        )
        self._count_workers()

    def measure(self, worker: int, took_s: float, at_s: float) -> None:
        """Let the capacity for a worker's model learn from the duration of its job."""
        job = self.busy[worker]
        capacity = job.capacity
        if capacity.is_fixed or not job.has_overlapped or at_s <= job.started_at_s:
            capacity.add_lone(took_s, job.work_s, at_s)
        else:
            competing_s = self._measure_competing_s(job, took_s, at_s)
            capacity.add_overlapping(took_s, job.work_s, competing_s, at_s)
        capacity.adjust_workers(len(self.busy))

    def _measure_competing_s(self, job: BusyWorker, took_s: float, at_s: float) -> float:
        """The time that a job would have lost on a machine without any parallelism."""
        capacity = job.capacity
        alone_s = capacity.slowdown.estimate(at_s) * job.work_s
        worker_time_s = self._count_worker_time_s(at_s) - job.worker_time_s
        concurrency = worker_time_s / (at_s - job.started_at_s)
        if_shared_s = max(0.0, concurrency * capacity.computing_share - 1) * alone_s
        if capacity.is_cpu:
            return if_shared_s
        # An accelerator may share its time, or take jobs in order, or do something in between.
        return median([if_shared_s, job.competing_s, took_s - alone_s])

    def finish(self, worker: int, at_s: float) -> None:
        """Free a worker."""
        self._count_worker_time_s(at_s)
        self.busy.pop(worker, None)
        self._advanced_at_s = at_s
        if self.busy:
            self._count_workers()

    def _count_worker_time_s(self, at_s: float) -> float:
        """Bring the sum of the workers' busy times up to date, and return it."""
        self._worker_time_s += len(self.busy) * (at_s - self._counted_at_s)
        self._counted_at_s = at_s
        return self._worker_time_s

    def _count_workers(self) -> None:
        """Set the number of workers to as many jobs as fit, given the mix of running models.

        Each job takes the share of the machine that one of its model's workers has.
        """
        used_share = sum([1 / each.capacity.num_workers for each in self.busy.values()])
        self.num_workers = math.ceil(len(self.busy) / used_share - 1e-9)

    # ------------------------------------------------------------ estimates

    def estimate_interference_s(self, capacity: Capacity, work_s: float, at_s: float) -> float:
        """The time that a job would lose to the running ones if it started now."""
        if not (self.busy and capacity.serial_fraction):
            return 0.0
        return capacity.serial_fraction * self._sum_competing_s(capacity, work_s, at_s)

    def _sum_competing_s(self, capacity: Capacity, work_s: float, at_s: float) -> float:
        """The seconds of running work that a new job would compete with for its processor."""
        others = [each for each in self.busy.values() if each.capacity.is_cpu == capacity.is_cpu]
        if not others:
            return 0.0
        if capacity.is_cpu:  # each other job competes for as long as this one runs
            return len(others) * capacity.slowdown.estimate(at_s) * work_s

        # An accelerator computes its jobs one after the other, while the CPU decodes the next.
        free_at_s = self._advanced_at_s
        for each in others:
            alone_s = each.capacity.slowdown.estimate(at_s) * each.work_s
            computing_s = max(0.0, alone_s - each.capacity.decoding_s)
            free_at_s = max(at_s, each.started_at_s + alone_s, free_at_s + computing_s)
        return max(0.0, free_at_s - at_s - capacity.decoding_s)

    def find_batch_start_s(self, capacity: Capacity, work_s: float, at_s: float) -> float:
        """When a batch must start so that an accelerator has no gap. Until then, it can grow."""
        if capacity.is_cpu:
            return -math.inf
        early_s = self._sum_competing_s(capacity, work_s, at_s) - HANDOVER_S
        return at_s + early_s if early_s > HANDOVER_S else -math.inf

    def find_job_start_s(self, capacity: Capacity, work_s: float, at_s: float) -> float:
        """When a single job should start on an accelerator that computes one job at a time.

        It stays in the queue until then, because no more deserving job could pass it inside the
        accelerator. On any other machine it may start at once, and the result is -inf.
        """
        if capacity.is_cpu or capacity.serial_fraction < SERIAL_FROM:
            return -math.inf
        # Enough overlap remains to notice a machine that can compute several jobs at once.
        lead_s = max(LEAD_S, 2 * OVERLAP_SHARE * capacity.slowdown.estimate(at_s) * work_s)
        return self.find_batch_start_s(capacity, work_s, at_s) - lead_s

    def estimate_wait_s(self, ahead_s: float, num_waiting: int, at_s: float) -> float:
        """The wait of a job behind others that will occupy workers for `ahead_s` in total."""
        num_idle = max(0, self.num_workers - len(self.busy))
        accelerated = [job for job in self.busy.values() if not job.capacity.is_cpu]
        if num_waiting < num_idle and not accelerated:
            return 0.0

        # If all running jobs take far longer than expected, the node has become slower.
        overrun = min([_estimate_overrun(job, at_s) for job in self.busy.values()], default=1.0)
        ahead_s *= overrun
        if accelerated:  # even with a worker, the job waits for those inside the accelerator
            # A small model's serial fraction is the noisier one, and says little about large jobs.
            largest = max(accelerated, key=lambda job: job.work_s)
            inner_s = overrun * self.estimate_interference_s(largest.capacity, 0.0, at_s)
            return inner_s + ahead_s / self.num_workers

        free_in_s = [_estimate_rest_s(job, overrun, at_s) for job in self.busy.values()]
        if num_idle:  # each idle worker is about to take a waiting job of the mean duration
            mean_job_s = ahead_s / num_waiting
            free_in_s.append(mean_job_s)
            ahead_s -= num_idle * mean_job_s
        return min(free_in_s) + max(0.0, ahead_s) / self.num_workers


def _estimate_duration_s(job: BusyWorker, at_s: float) -> float:
    """The expected time from a job's start to its end."""
    capacity = job.capacity
    alone_s = capacity.slowdown.estimate(at_s) * job.work_s
    return alone_s + capacity.serial_fraction * job.competing_s


def _estimate_overrun(job: BusyWorker, at_s: float) -> float:
    """How many times as long as expected a running job will take."""
    if job.gives_way:
        return 1.0
    running_s = at_s - job.started_at_s
    return job.capacity.slowdown.estimate_overrun(running_s, _estimate_duration_s(job, at_s))


def _estimate_rest_s(job: BusyWorker, overrun: float, at_s: float) -> float:
    """The rest of a job, plus a reserve for the spread of durations."""
    if job.gives_way:
        return 0.0
    duration_s = overrun * _estimate_duration_s(job, at_s)
    reserve_s = job.capacity.slowdown.deviation * duration_s
    return max(0.0, job.started_at_s + duration_s - at_s) + reserve_s
