"""The scheduler of a node: it turns attempts into jobs, queues them, and hands them to its workers.

A job is this node's stages of one attempt, or of several in a batch. Workers get only Run, RunBatch
and CancelRun, and answer each job with one Computed or ComputedBatch. These are plain data, so a
worker may be a thread, a process or a simulation.

Late work runs only on spare capacity (late_queue.py). On a CPU it is preempted as soon as other
work waits, and then starts again. A patient job is preempted if an urgent request of its tenant
would otherwise need over half of its time. A job that takes far longer than expected becomes late
work. If a batch does, or fails, each of its requests is retried alone.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.artifacts.segments import Segment
from drlctl.runtime.core.admission import refuse_if_late
from drlctl.runtime.core.events import CancelRun, Computed, Instruction, Run, RunBatch
from drlctl.runtime.core.latency import SAFETY_SHARE
from drlctl.runtime.core.node_spec import HostedModels, NodeSpec, Plan
from drlctl.runtime.core.queue.capacity import Capacities, Capacity
from drlctl.runtime.core.queue.estimates import estimate_work
from drlctl.runtime.core.queue.fair_queue import Waiting
from drlctl.runtime.core.queue.tenant_queue import TenantQueue
from drlctl.runtime.core.queue.worker_pool import BusyWorker
from drlctl.runtime.core.request import Attempt, Request
from drlctl.runtime.inference.tenancy import Refusal
from drlctl.runtime.messages import TIERS

MAX_PREEMPTED = 3
"""A patient job that was preempted this often runs to its end, so that it does not starve."""
STUCK_S, STUCK_FACTOR = 1.0, 10.0
"""A job counts as stuck after this time plus this multiple of its expected duration."""
SINGLE_THREAD_RESERVE = 1.5
"""Factor on the time with one thread, because busy cores compete for memory bandwidth."""
PREEMPTED_FACTOR = 2.0
"""A job that overruns and is preempted counts as this many times as long.

Otherwise the slowdown would never show that jobs take longer than the SLO, and each job would
preempt the one before it.
"""


@dataclass(slots=True)
class _RunningJob:
    attempts: dict[int, Attempt]
    """The attempts that still wait for it, by local id."""
    worker: BusyWorker
    has_stages: bool
    """A job that only encodes says nothing about the node's capacity."""
    late_at_s: float
    """When all its requests have missed their SLO; never if one has a hard deadline.

    At the latest when it is stuck.
    """
    stuck_at_s: float = math.inf
    is_stopping: bool = False


class Scheduler:
    """Keeps a node's workers busy.

    It puts their instructions at the front of `out`, so that they start before messages are sent.
    """

    def __init__(self, spec: NodeSpec, models: HostedModels, out: list[Instruction]) -> None:
        self.capacities = Capacities(spec, models)
        self.queue = TenantQueue(spec.max_waiting, spec.tenancy, spec.batching, spec.cores)
        self.pool = self.queue.pool
        self.queued: dict[int, Attempt] = {}
        """By local id."""
        self.running: dict[int, _RunningJob] = {}
        """By worker."""
        self.next_start_at_s = math.inf
        """When `start_next` is due without another event: a batch stops waiting for more jobs, or a
        running job becomes late.
        """
        self._spec = spec
        self._tier = TIERS.index(spec.tier)
        self._has_rate_limits = any(
            tenant.rate_requests_per_s is not None for tenant in spec.tenancy.tenants
        )
        self._out = out
        self._dropped: list[Attempt] = []
        """Preempted attempts that the queue has not taken back."""
        self._last_measured: BusyWorker | None = None

    # ------------------------------------------------------------ jobs

    def offer(self, attempt: Attempt, at_s: float) -> Refusal | None:
        """Queue this node's stages of an attempt. Returns None if they are accepted."""
        request = attempt.request
        item = self._make_waiting(attempt, at_s)
        needed_s = (
            item.capacity.slowdown.estimate(at_s) * item.work_s + attempt.estimate.remainder_s
        )
        # The queue tries a job if its slowdown is stale. A request with an SLO would then preempt
        # the late work that measures the slowdown.
        if request.due_at_s < request.expires_at_s and self._spec.tenancy.admission:
            refusal = refuse_if_late(0.0, needed_s, request.due_at_s - at_s)
            if refusal is not None:
                return refusal

        overtaken, preempted = self._make_way(request, needed_s, at_s)
        item.keeps_place = request.keeps_place or bool(overtaken or preempted)
        for worker in preempted:
            self.pool.busy[worker].gives_way = True
        refusal = self.queue.offer(item, overtaken, is_late=request.is_late)
        for worker in preempted:
            self.pool.busy[worker].gives_way = False
        self._collect_dropped()

        if refusal is None:
            attempt.state = "queued"
            self.queued[request.request_id] = attempt
            for worker in preempted:
                self._stop(worker, self.running[worker])
        return refusal

    def _make_way(
        self, request: Request, needed_s: float, at_s: float
    ) -> tuple[set[int], list[int]]:
        """The ids of the patient requests that an urgent one passes, and at most one worker to
        preempt: the one that started last.
        """
        if len(self.running) + len(self.queued) < self.pool.num_workers:
            return set(), []
        overtaken = {
            request_id
            for request_id, each in self.queued.items()
            if request.overtakes(each.request)
        }
        for worker, job in reversed(self.running.items()):
            can_stop = job.worker.capacity.is_cpu and not job.is_stopping
            if can_stop and all(
                request.overtakes(each.request) and each.num_preempted < MAX_PREEMPTED
                for each in job.attempts.values()
            ):
                wait_s = self.queue.estimate_wait_s(
                    request.tenant, at_s, request.due_at_s, overtaken, request.member
                )
                left_s = request.due_at_s - at_s
                if wait_s > max(SAFETY_SHARE * (left_s - needed_s), left_s / 2 - needed_s):
                    return overtaken, [worker]
        return overtaken, []

    def _make_waiting(self, attempt: Attempt, at_s: float) -> Waiting:
        request = attempt.request
        capacity = self.capacities.find(request.hosted)
        stages_s, decoding_s = estimate_work(request, attempt.plan, self._tier, capacity.speed)
        item = Waiting(
            job=self._make_run(attempt),
            capacity=capacity,
            work_s=self._spec.slowdown * (stages_s + decoding_s),
            member=request.member,
            tenant=self._spec.tenancy.choose_lane(request.tenant),
            offered_at_s=at_s,
            expires_at_s=request.due_at_s,
            due_at_s=request.due_at_s - attempt.estimate.remainder_s,
        )
        if capacity.max_batch > 1 and not attempt.is_suspect:
            item.key = _make_batch_key(request.hosted.manifest, item.job)
            item.fixed_s = self._spec.slowdown * capacity.fixed_fraction * stages_s
            if not capacity.is_cpu:  # the idle cores decode the rows in parallel
                item.fixed_s += decoding_s * (1 - 1 / self._spec.cores)
        return item

    def _make_run(self, attempt: Attempt) -> Run:
        request = attempt.request
        manifest = request.hosted.manifest
        decision = attempt.plan.decision
        start, stop = manifest.get_stage_range(decision, self._spec.tier)
        return Run(
            request_id=request.request_id,
            model=request.hosted.key,
            variant=decision.variant,
            start=start,
            stop=stop,
            exit=decision.exit if attempt.plan.top == self._tier else None,
            early=manifest.list_early_exits(decision, self._spec.tier),
            payload=request.payload,
            codec=decision.codec,
            slowdown=self._spec.slowdown,
            wants_objects=request.wants_objects,
            omitted=request.omitted,
            has_waited=len(self.running) >= self.pool.num_workers,
            scale=request.scale,
        )

    def count_passing(self, request: Request, at_s: float) -> Refusal | None:
        """Count a request without stages on this node towards its tenant's rate limit.

        Returns None if it may pass.
        """
        if not self._has_rate_limits:
            return None
        return self.queue.count_passing(self._spec.tenancy.choose_lane(request.tenant), at_s)

    def start_next(self, counters: Counter[str], at_s: float) -> list[Attempt]:
        """Start jobs on idle workers, and preempt late work.

        Returns the attempts that were dropped, because they would end too late.
        """
        queue = self.queue
        self.next_start_at_s = math.inf
        num_started = 0
        while self.queued:
            worker = self.pool.idle_worker
            rows = queue.start_next(at_s)
            self._collect_dropped()
            if not rows:
                self.next_start_at_s = queue.next_start_at_s
                break
            self._out.insert(num_started, self._start(worker, rows, at_s))
            num_started += 1
            if len(rows) > 1:
                counters.update(batches=1, batched_requests=len(rows))

        if self.running:
            self._preempt_late(at_s)
        dropped = [attempt for attempt in self._dropped if attempt.state == "queued"]
        self._dropped.clear()
        return dropped

    def _collect_dropped(self) -> None:
        while self.queue.dropped:
            self._dropped.append(self.queued.pop(self.queue.dropped.pop(0).request_id))

    def _preempt_late(self, at_s: float) -> None:
        """Stop as many late jobs as there are others without a worker, and any batch that is stuck."""
        num_needed = self.queue.num_waiting
        if num_needed and self.queue.next_start_at_s < math.inf:  # they wait for a larger batch
            num_needed -= self.pool.num_workers - len(self.running)

        for worker, job in self.running.items():
            if at_s < job.late_at_s and not job.is_stopping:
                self.next_start_at_s = min(self.next_start_at_s, job.late_at_s)
                continue
            job.worker.gives_way |= not job.is_stopping
            if num_needed > 0 or (at_s >= job.stuck_at_s and len(job.attempts) > 1):
                self._stop(worker, job)
            num_needed -= 1

    def _start(self, worker: int, rows: list[Run], at_s: float) -> Run | RunBatch:
        busy = self.pool.busy[worker]
        capacity = busy.capacity
        has_stages = rows[0].start < rows[0].stop and busy.work_s > 0
        job = self.running[worker] = _RunningJob({}, busy, has_stages, late_at_s=at_s)
        for row in rows:
            attempt = job.attempts[row.request_id] = self.queued.pop(row.request_id)
            attempt.state = "computing"
            attempt.started_at_s = at_s
            attempt.batch = len(rows)
            if not (request := attempt.request).is_late:
                job.late_at_s = max(
                    job.late_at_s,
                    request.due_at_s if request.due_at_s < request.expires_at_s else math.inf,
                )
        if not self._spec.has_fixed_times:
            expected_s = (
                capacity.slowdown.last * busy.work_s + capacity.serial_fraction * busy.competing_s
            )
            job.stuck_at_s = at_s + STUCK_S + STUCK_FACTOR * expected_s
            # An accelerator would finish a preempted job anyway, and then compute it again.
            job.late_at_s = (
                min(job.late_at_s, job.stuck_at_s) if capacity.is_cpu else job.stuck_at_s
            )

        is_alone = self._has_spare_cores() or _needs_threads(job, at_s)
        if worker or not is_alone:
            rows = [replace(row, worker=worker, is_alone=is_alone) for row in rows]
        if len(rows) == 1:
            return rows[0]
        profiled = self._spec.fixed_fractions.get(rows[0].model, {})
        fixed_fraction = profiled.get(rows[0].variant, capacity.fixed_fraction)
        return RunBatch(rows=tuple(rows), fixed_fraction=fixed_fraction)

    def _has_spare_cores(self) -> bool:
        """Whether a job may use several threads: if each running and waiting job can have two
        cores.
        """
        cores = self._spec.cores
        num_jobs = len(self.running) + self.queue.num_waiting
        if self._spec.has_fixed_times:  # a profile has the gain of threads only for a lone job
            return num_jobs == 1 or cores == 1
        return 2 * num_jobs <= cores or cores == 1

    def finish(self, rows: Sequence[Computed], at_s: float) -> dict[int, Attempt]:
        """Free the worker that has computed these rows.

        Returns the attempts that get their results; preempted ones are queued again.
        """
        job = self.running.pop(rows[0].worker, None)
        if job is None:
            return {}
        # It would hit the worker's next job.
        if job.is_stopping and (stop := CancelRun(rows[0].worker)) in self._out:
            self._out.remove(stop)
        if job.has_stages:
            self._measure(job, rows[0], at_s)
        self.pool.finish(rows[0].worker, at_s)

        is_batch = len(rows) > 1
        for row in rows:
            is_retried = row.error and row.status == "internal" and (job.is_stopping or is_batch)
            if is_retried and (attempt := job.attempts.pop(row.request_id, None)) is not None:
                attempt.state = "queued"
                attempt.started_at_s = 0.0
                tenant = self._spec.tenancy.choose_lane(attempt.request.tenant)
                attempt.is_suspect |= at_s >= job.stuck_at_s or not job.is_stopping
                if at_s < job.late_at_s or (
                    is_batch and at_s < attempt.request.due_at_s and attempt.is_suspect
                ):
                    attempt.num_preempted += 1
                    self.queue.refund_request(tenant, at_s)
                    if self.offer(attempt, at_s) is not None:
                        self._dropped.append(attempt)
                        self.next_start_at_s = at_s
                    continue
                attempt.request.is_late = True
                attempt.request.due_at_s = attempt.request.expires_at_s
                self.queued[row.request_id] = attempt
                late = self.queue.late.jobs
                late.insert(
                    len(late) if attempt.is_suspect else 0, self._make_waiting(attempt, at_s)
                )
        return job.attempts

    def _measure(self, job: _RunningJob, first_row: Computed, at_s: float) -> None:
        """Learn from a job's duration, and note how much of it was a wait inside an accelerator."""
        busy = job.worker
        capacity = busy.capacity
        took_s = at_s - busy.started_at_s
        if busy.has_overlapped and not capacity.is_cpu:
            for attempt in job.attempts.values():
                attempt.inner_wait_s = max(
                    0.0, took_s - capacity.slowdown.estimate(at_s) * busy.work_s
                )

        # A job that was cut short shows only that the node is at least this slow.
        if job.is_stopping or first_row.error:
            is_preempted = job.is_stopping and job.attempts and first_row.error
            slowdown = capacity.slowdown.estimate(at_s) if is_preempted else capacity.slowdown.last
            if took_s <= slowdown * busy.work_s + capacity.serial_fraction * busy.competing_s:
                return
            if is_preempted:
                took_s *= PREEMPTED_FACTOR
        self._last_measured = busy
        capacity.add_decoding(first_row.codec_s, busy.work_s)
        self.pool.measure(first_row.worker, took_s, at_s)

    def cancel(self, attempt: Attempt, at_s: float) -> None:
        """Remove an attempt from the queue, or stop its job.

        A batch goes on while any of its attempts waits for it.
        """
        request_id = attempt.request.request_id
        if self.queued.get(request_id) is attempt:
            del self.queued[request_id]
            self.queue.drop(request_id)
        for worker, job in self.running.items():
            if job.attempts.get(request_id) is attempt:
                del job.attempts[request_id]
                attempt.computed_at_s = at_s
                if not job.attempts:
                    self._stop(worker, job)

    def _stop(self, worker: int, job: _RunningJob) -> None:
        if not job.is_stopping:
            job.is_stopping = True
            job.worker.gives_way |= job.worker.capacity.is_cpu
            self._out.append(CancelRun(worker))

    # ------------------------------------------------------------ estimates

    @property
    def is_busy(self) -> bool:
        """Whether a job runs."""
        return bool(self.running)

    def estimate_work_s(self, request: Request, plan: Plan) -> float:
        """Seconds for this node's stages of a request, with the decoding of an image file, at
        slowdown 1 and without a batch.
        """
        speed = self.capacities.find(request.hosted).speed
        return self._spec.slowdown * sum(estimate_work(request, plan, self._tier, speed))

    def estimate_s(self, request: Request, plan: Plan, at_s: float) -> float:
        """The same at the present slowdown."""
        slowdown = self.capacities.find(request.hosted).slowdown
        return slowdown.estimate(at_s) * self.estimate_work_s(request, plan)

    def estimate_wait_s(self, request: Request, at_s: float) -> float:
        """Expected seconds until a job of this request would start."""
        if not (self.running or self.queued):
            return 0.0
        wait_s = self.queue.estimate_wait_s(
            request.tenant, at_s, request.due_at_s, (), request.member
        )
        if request.is_late:
            running = [job.worker for job in self.running.values() if job.late_at_s <= at_s]
            late: list[BusyWorker | Waiting] = [*running, *self.queue.late.jobs]
            late_s = sum([each.capacity.slowdown.estimate(at_s) * each.work_s for each in late])
            wait_s += late_s / self.pool.num_workers
        return wait_s

    def expect_excess_s(self, request: Request, at_s: float) -> float:
        """Seconds by which a job of this request may exceed the time at the node's reported speed."""
        capacity = self.capacities.find(request.hosted)
        if capacity.is_fixed:
            return 0.0
        return self._expect_slowness_s(capacity, at_s) + self._expect_sharing_s(
            capacity, request, at_s
        )

    def _expect_sharing_s(self, capacity: Capacity, request: Request, at_s: float) -> float:
        """The time that the full model would lose on a CPU, if it started beside the running jobs."""
        if not (capacity.is_cpu and self.running and self.pool.has_room):
            return 0.0
        work_s = request.hosted.manifest.full_reference_s * request.scale
        return self.pool.estimate_interference_s(capacity, work_s, at_s)

    def _expect_slowness_s(self, capacity: Capacity, at_s: float) -> float:
        """The excess of the last job, if that was recent and for the same model."""
        last = self._last_measured
        if last is None or last.capacity is not capacity:
            return 0.0
        slowdown = capacity.slowdown
        if not (self.running or slowdown.estimate_least(at_s)):
            return 0.0
        return max(0.0, slowdown.last * (1 + slowdown.deviation) - slowdown.usual) * last.work_s


def _needs_threads(job: _RunningJob, at_s: float) -> bool:
    """Whether a job would risk its deadline on one thread."""
    capacity = job.worker.capacity
    if capacity.speed.speedup == 1:
        return False
    single_s = capacity.speed.speedup * capacity.slowdown.estimate(at_s) * job.worker.work_s
    return any(
        at_s + SINGLE_THREAD_RESERVE * single_s > each.request.due_at_s
        for each in job.attempts.values()
    )


def _make_batch_key(manifest: Manifest, run: Run) -> Segment | None:
    """The key that runs of one batch share; None: the run is computed alone."""
    is_batchable = manifest.any_batch(run.variant, run.start, run.stop, run.exit) and run.scale == 1
    if run.start == run.stop or run.early or not is_batchable:
        return None
    return Segment(
        model=run.model, variant=run.variant, start=run.start, stop=run.stop, exit=run.exit
    )
