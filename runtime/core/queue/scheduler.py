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

# The tuning constants are judgements, and do not come from measurements.
MAX_PREEMPTED = 3
"""A patient job that was preempted this often runs to its end, so that it does not starve.

Each preemption discards what the job has computed, so it wastes at most three times its own work.
"""
STUCK_S = 1.0
"""A job counts as stuck after this time, plus STUCK_FACTOR times its expected duration.

For a short job, even that multiple is less than a stall of the host, which this second allows for.
"""
STUCK_FACTOR = 10.0
"""The multiple of its expected duration that a job may take, beyond STUCK_S, before it is stuck.

It is generous because a stuck job becomes late work, which a merely wrong estimate should not
cause.
"""
SINGLE_THREAD_RESERVE = 1.5
"""The factor on a job's time with one thread, when it is compared with the job's deadline.

It is above 1 because busy cores compete for memory bandwidth. It is kept low because a job that
fails this test takes threads from the others.
"""
PREEMPTED_FACTOR = 2.0
"""A job that overruns and is preempted counts as this many times as long as it has run.

Its true duration is unknown, and on average it is taken to be half done. At 1, the measured
slowdown would never show that jobs take longer than the SLO, and each job would preempt the one
before it.
"""


@dataclass(slots=True)
class _RunningJob:
    """A job or a batch that a worker is computing."""

    attempts: dict[int, Attempt]
    """The attempts that still wait for it, by local id."""
    worker: BusyWorker
    has_stages: bool
    """A job that only encodes says nothing about the node's capacity."""
    late_at_s: float
    """When it becomes late work, which other jobs may preempt.

    That is when all its requests have missed their SLO, which never happens if one has a hard
    deadline, and at the latest when it is stuck. On an accelerator, only being stuck counts.
    """
    stuck_at_s: float = math.inf
    is_stopping: bool = False
    """Whether its worker has been told to cancel it."""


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
        """When `start_next` is due without another event.

        A batch then stops waiting for more jobs, or a running job becomes late.
        """
        self._spec = spec
        self._tier = TIERS.index(spec.tier)
        self._out = out
        self._dropped: list[Attempt] = []
        """The attempts that the queue has dropped, or has not taken back after a preemption."""
        self._last_measured: BusyWorker | None = None
        self.configure(spec)

    def configure(self, spec: NodeSpec) -> None:
        """Use these settings from now on. Running and waiting jobs stay."""
        if spec.cores != self._spec.cores:
            self.pool.num_workers = spec.cores
        self._spec = spec
        self._has_rate_limits = any(
            tenant.rate_requests_per_s is not None for tenant in spec.tenancy.tenants
        )
        self.capacities.configure(spec)
        self.queue.configure(spec.max_waiting, spec.tenancy, spec.batching)

    # ------------------------------------------------------------ jobs

    def offer(self, attempt: Attempt, at_s: float) -> Refusal | None:
        """Queue this node's stages of an attempt. Returns None if they are accepted."""
        request = attempt.request
        item = self._make_waiting(attempt, at_s)
        alone_s = item.capacity.slowdown.estimate(at_s) * item.work_s
        needed_s = alone_s + attempt.estimate.remainder_s

        # The queue admits a job on trial if the measured slowdown is stale. A request with an SLO
        # would then preempt the late work that measures it, so such a request is checked here.
        has_slo = request.due_at_s < request.expires_at_s
        if has_slo and self._spec.tenancy.admission:
            refusal = refuse_if_late(0.0, needed_s, request.due_at_s - at_s)
            if refusal is not None:
                return refusal

        overtaken, preempted = self._make_way(request, needed_s, at_s)
        item.keeps_place = request.keeps_place or bool(overtaken or preempted)

        # The queue judges the wait as if the preempted worker were free already.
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

    def queue_lent(self, attempt: Attempt, at_s: float) -> None:
        """Queue an attempt that a device computes for a neighbour.

        It takes no tenant's quota, and preempts the audits that can wait.
        """
        for worker, job in self.running.items():
            if all(each.request.yields_to_lent for each in job.attempts.values()):
                self._stop(worker, job)

        attempt.state = "queued"
        self.queued[attempt.request.request_id] = attempt
        self.queue.late.jobs.append(self._make_waiting(attempt, at_s))

    def _make_way(
        self, request: Request, needed_s: float, at_s: float
    ) -> tuple[set[int], list[int]]:
        """Choose the patient jobs that give way to an urgent request, which needs `needed_s`.

        Returns:
            The ids of the queued requests that it passes, and at most one worker to preempt. Of
            the possible workers, that is the one that started last.
        """
        if len(self.running) + len(self.queued) < self.pool.num_workers:
            return set(), []

        overtaken = {
            request_id
            for request_id, each in self.queued.items()
            if request.overtakes(each.request)
        }
        for worker, job in reversed(self.running.items()):
            if not _may_preempt(request, job):
                continue
            wait_s = self.queue.estimate_wait_s(
                request.tenant, at_s, request.due_at_s, overtaken, request.member
            )
            left_s = request.due_at_s - at_s
            tolerable_wait_s = max(SAFETY_SHARE * (left_s - needed_s), left_s / 2 - needed_s)
            if wait_s > tolerable_wait_s:
                return overtaken, [worker]
        return overtaken, []

    def _make_waiting(self, attempt: Attempt, at_s: float) -> Waiting:
        """The queue's entry for this node's stages of an attempt."""
        request = attempt.request
        capacity = self.capacities.find(request.hosted)
        stages_s, decoding_s = estimate_work(request, attempt.plan, self._tier, capacity.speed)
        emulated_slowdown = self._spec.slowdown
        item = Waiting(
            job=self._make_run(attempt),
            capacity=capacity,
            work_s=emulated_slowdown * (stages_s + decoding_s),
            is_lent=request.is_lent,
            member=request.member,
            tenant=self._spec.tenancy.choose_lane(request.tenant),
            offered_at_s=at_s,
            expires_at_s=request.due_at_s,
            due_at_s=request.due_at_s - attempt.estimate.remainder_s,
        )

        if capacity.max_batch > 1 and not attempt.is_suspect:
            item.key = _make_batch_key(request.hosted.manifest, item.job, capacity)
            item.fixed_s = emulated_slowdown * capacity.fixed_fraction * stages_s
            if not capacity.is_cpu:  # the idle cores decode the rows in parallel
                item.fixed_s += decoding_s * (1 - 1 / self._spec.cores)
        return item

    def _make_run(self, attempt: Attempt) -> Run:
        """The instruction with which a worker computes this node's stages of an attempt."""
        request = attempt.request
        manifest = request.hosted.manifest
        decision = attempt.plan.decision
        start, stop = manifest.get_stage_range(decision, self._spec.tier)
        early = manifest.list_early_exits(decision, self._spec.tier)
        if request.is_lent:  # its sender has computed the first stages
            start = request.stage
            early = tuple(exit for exit in early if manifest.exit_ends[exit] > start)
        return Run(
            request_id=request.request_id,
            model=request.hosted.key,
            variant=decision.variant,
            start=start,
            stop=stop,
            exit=decision.exit if attempt.plan.top == self._tier else None,
            early=early,
            payload=request.payload,
            codec=decision.codec,
            slowdown=self._spec.slowdown,
            wants_objects=request.wants_objects,
            wants_map=request.wants_map,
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
        """Move the attempts whose jobs the queue has dropped from `queued` to `_dropped`."""
        while self.queue.dropped:
            run = self.queue.dropped.pop(0)
            self._dropped.append(self.queued.pop(run.request_id))

    def _preempt_late(self, at_s: float) -> None:
        """Stop one late job for each job that lacks a worker, and any batch that is stuck."""
        num_needed = self.queue.num_waiting
        if num_needed and self.queue.next_start_at_s < math.inf:  # they wait for a larger batch
            num_needed -= self.pool.num_workers - len(self.running)

        for worker, job in self.running.items():
            if at_s < job.late_at_s and not job.is_stopping:
                self.next_start_at_s = min(self.next_start_at_s, job.late_at_s)
                continue

            if not job.is_stopping:
                job.worker.gives_way = True
            is_stuck_batch = at_s >= job.stuck_at_s and len(job.attempts) > 1
            if num_needed > 0 or is_stuck_batch:
                self._stop(worker, job)
            num_needed -= 1

    def _start(self, worker: int, rows: list[Run], at_s: float) -> Run | RunBatch:
        """Record that a worker starts these rows, and return its instruction."""
        busy = self.pool.busy[worker]
        has_stages = rows[0].start < rows[0].stop and busy.work_s > 0
        job = self.running[worker] = _RunningJob({}, busy, has_stages, late_at_s=at_s)
        for row in rows:
            attempt = job.attempts[row.request_id] = self.queued.pop(row.request_id)
            attempt.state = "computing"
            attempt.started_at_s = at_s
            attempt.batch = len(rows)
            request = attempt.request
            if not request.is_late:
                has_slo = request.due_at_s < request.expires_at_s
                job.late_at_s = max(job.late_at_s, request.due_at_s if has_slo else math.inf)
        if not self._spec.has_fixed_times:
            _set_stuck_time(job, at_s)

        is_alone = self._has_spare_cores() or _needs_threads(job, at_s)
        if worker != 0 or not is_alone:  # otherwise the defaults of Run are correct
            rows = [replace(row, worker=worker, is_alone=is_alone) for row in rows]
        if len(rows) == 1:
            return rows[0]

        by_variant = self._spec.fixed_fractions.get(rows[0].model, {})
        fixed_fraction = by_variant.get(rows[0].variant, busy.capacity.fixed_fraction)
        return RunBatch(rows=tuple(rows), fixed_fraction=fixed_fraction)

    def _has_spare_cores(self) -> bool:
        """Whether a job may use several threads, because there are two cores for every job."""
        cores = self._spec.cores
        num_jobs = len(self.running) + self.queue.num_waiting
        if self._spec.has_fixed_times:  # a profile has the gain of threads only for a lone job
            return num_jobs == 1 or cores == 1
        return 2 * num_jobs <= cores or cores == 1

    def finish(self, rows: Sequence[Computed], at_s: float) -> dict[int, Attempt]:
        """Free the worker that has computed these rows.

        Returns the attempts that get their results. Those of a preempted job or a failed batch are
        queued again instead.
        """
        worker = rows[0].worker
        job = self.running.pop(worker, None)
        if job is None:
            return {}

        # A cancellation that has not been sent yet would hit the worker's next job.
        if job.is_stopping and CancelRun(worker) in self._out:
            self._out.remove(CancelRun(worker))
        if job.has_stages:
            self._measure(job, rows[0], at_s)
        self.pool.finish(worker, at_s)

        is_batch = len(rows) > 1
        if job.is_stopping or is_batch:
            for row in rows:
                if row.error and row.status == "internal" and row.request_id in job.attempts:
                    self._retry(job.attempts.pop(row.request_id), job, at_s, is_batch=is_batch)
        return job.attempts

    def _retry(self, attempt: Attempt, job: _RunningJob, at_s: float, *, is_batch: bool) -> None:
        """Queue an attempt again, because its job was preempted or its batch has failed."""
        attempt.state = "queued"
        attempt.wasted_s += (at_s - attempt.started_at_s) / attempt.batch
        attempt.started_at_s = 0.0
        has_failed = not job.is_stopping
        if at_s >= job.stuck_at_s or has_failed:
            attempt.is_suspect = True

        # Another row may be to blame for a batch, so each gets a chance to be on time alone.
        may_retry_alone = is_batch and at_s < attempt.request.due_at_s and attempt.is_suspect
        if at_s < job.late_at_s or may_retry_alone:
            self._offer_again(attempt, at_s)
        else:
            self._queue_as_late_work(attempt, at_s)

    def _offer_again(self, attempt: Attempt, at_s: float) -> None:
        """Offer an attempt to the queue again, without counting it twice for the rate limit."""
        attempt.num_preempted += 1
        self.queue.refund_request(self._spec.tenancy.choose_lane(attempt.request.tenant), at_s)
        refusal = self.offer(attempt, at_s)
        if refusal is not None:
            self._dropped.append(attempt)
            self.next_start_at_s = at_s  # `start_next` reports it

    def _queue_as_late_work(self, attempt: Attempt, at_s: float) -> None:
        """Put an attempt at the front of the late work, or at the back if it is suspect."""
        request = attempt.request
        request.is_late = True
        request.due_at_s = request.expires_at_s
        self.queued[request.request_id] = attempt

        late_jobs = self.queue.late.jobs
        index = len(late_jobs) if attempt.is_suspect else 0
        late_jobs.insert(index, self._make_waiting(attempt, at_s))

    def _measure(self, job: _RunningJob, first_row: Computed, at_s: float) -> None:
        """Learn from a job's duration, and note how much of it was a wait inside an accelerator."""
        busy = job.worker
        capacity = busy.capacity
        took_s = at_s - busy.started_at_s
        if busy.has_overlapped and not capacity.is_cpu:
            alone_s = capacity.slowdown.estimate(at_s) * busy.work_s
            for attempt in job.attempts.values():
                attempt.inner_wait_s = max(0.0, took_s - alone_s)

        # A job that was cut short shows only that the node is at least this slow.
        if job.is_stopping or first_row.error:
            is_preempted = bool(job.is_stopping and job.attempts and first_row.error)
            measured = capacity.slowdown.estimate(at_s) if is_preempted else capacity.slowdown.last
            expected_s = measured * busy.work_s + capacity.serial_fraction * busy.competing_s
            if took_s <= expected_s:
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
        """Tell a worker, once, to cancel its job. Only on a CPU does it then count as free."""
        if job.is_stopping:
            return
        job.is_stopping = True
        if job.worker.capacity.is_cpu:
            job.worker.gives_way = True
        self._out.append(CancelRun(worker))

    # ------------------------------------------------------------ estimates

    def list_own(self) -> list[Attempt]:
        """The attempts that wait or run, except those that a device computes for neighbours."""
        attempts = list(self.queued.values())
        for job in self.running.values():
            attempts.extend(job.attempts.values())
        return [attempt for attempt in attempts if not attempt.request.is_lent]

    @property
    def is_busy(self) -> bool:
        """Whether a job runs."""
        return bool(self.running)

    def estimate_work_s(self, request: Request, plan: Plan) -> float:
        """The seconds for this node's stages of a request, and for decoding its image file.

        They include the emulated slowdown, but neither the measured one nor the gain from a batch.
        """
        speed = self.capacities.find(request.hosted).speed
        return self._spec.slowdown * sum(estimate_work(request, plan, self._tier, speed))

    def estimate_s(self, request: Request, plan: Plan, at_s: float) -> float:
        """The seconds of `estimate_work_s`, at the present measured slowdown."""
        measured_slowdown = self.capacities.find(request.hosted).slowdown.estimate(at_s)
        return measured_slowdown * self.estimate_work_s(request, plan)

    def estimate_wait_s(self, request: Request, at_s: float) -> float:
        """Expected seconds until a job of this request would start."""
        if not (self.running or self.queued):
            return 0.0
        wait_s = self.queue.estimate_wait_s(
            request.tenant, at_s, request.due_at_s, (), request.member
        )
        if request.is_late:  # it also waits for the other late work
            running = [job.worker for job in self.running.values() if job.late_at_s <= at_s]
            late: list[BusyWorker | Waiting] = [*running, *self.queue.late.jobs]
            late_s = sum([each.capacity.slowdown.estimate(at_s) * each.work_s for each in late])
            wait_s += late_s / self.pool.num_workers
        return wait_s

    def expect_excess_s(self, request: Request, at_s: float) -> float:
        """How much longer a job of this request may take than the node's reported speed implies."""
        capacity = self.capacities.find(request.hosted)
        if capacity.is_fixed:
            return 0.0
        slowness_s = self._expect_slowness_s(capacity, at_s)
        return slowness_s + self._expect_sharing_s(capacity, request, at_s)

    def _expect_sharing_s(self, capacity: Capacity, request: Request, at_s: float) -> float:
        """The time that the full model would lose to the running jobs on a CPU."""
        if not (capacity.is_cpu and self.running and self.pool.has_room):
            return 0.0
        work_s = request.hosted.manifest.full_reference_s * request.scale
        return self.pool.estimate_interference_s(capacity, work_s, at_s)

    def _expect_slowness_s(self, capacity: Capacity, at_s: float) -> float:
        """The excess of the last job, if that was recent and for the same model."""
        last = self._last_measured
        if last is None or last.capacity is not capacity:
            return 0.0
        measured = capacity.slowdown
        if not (self.running or measured.estimate_least(at_s)):  # the latter is 0 when stale
            return 0.0

        cautious_slowdown = measured.last * (1 + measured.deviation)
        return max(0.0, cautious_slowdown - measured.usual) * last.work_s


def _may_preempt(request: Request, job: _RunningJob) -> bool:
    """Whether a job can be stopped, and all its requests have to give way to this one."""
    if not job.worker.capacity.is_cpu or job.is_stopping:
        return False
    return all(
        request.overtakes(each.request) and each.num_preempted < MAX_PREEMPTED
        for each in job.attempts.values()
    )


def _set_stuck_time(job: _RunningJob, at_s: float) -> None:
    """Set when a job that starts now will count as stuck, and so as late work."""
    busy = job.worker
    capacity = busy.capacity
    expected_s = capacity.slowdown.last * busy.work_s + capacity.serial_fraction * busy.competing_s
    job.stuck_at_s = at_s + STUCK_S + STUCK_FACTOR * expected_s
    if capacity.is_cpu:
        job.late_at_s = min(job.late_at_s, job.stuck_at_s)
    else:  # an accelerator would finish a preempted job anyway, and then compute it again
        job.late_at_s = job.stuck_at_s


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


def _make_batch_key(manifest: Manifest, run: Run, capacity: Capacity) -> Segment | None:
    """The key that runs of one batch share; None: the run is computed alone."""
    is_batchable = manifest.any_batch(run.variant, run.start, run.stop, run.exit) and run.scale == 1
    if run.start == run.stop or run.early or not is_batchable:
        return None
    # Each batch size takes a copy of the weights there, so only whole networks have them.
    if not capacity.is_cpu and (run.start, run.stop, run.exit) != manifest.whole_segment:
        return None
    return Segment(
        model=run.model, variant=run.variant, start=run.start, stop=run.stop, exit=run.exit
    )
