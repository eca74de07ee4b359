"""The scheduler of a node: it turns attempts into jobs, queues them, and hands them to its workers.

A job is this node's stages of one attempt, or of several in a batch. Workers get only Run, RunBatch and CancelRun, and answer each job
with one Computed or ComputedBatch. These are plain data, so a worker may be a thread, a process or a simulation.

Late work runs only on a worker that nothing else needs. It is preempted as soon as other work waits, and then starts again.
A patient job is preempted if an urgent request of its tenant would otherwise need over half of its time.
A job that takes far longer than expected becomes late work. If a batch does, or fails, each of its requests is retried alone.
"""

from __future__ import annotations

import math
import statistics
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.artifacts.segments import Segment
from drlctl.runtime.inference.batching import estimate_batch_s
from drlctl.runtime.inference.tenancy import Refusal
from drlctl.runtime.latency import SAFETY_SHARE
from drlctl.runtime.messages import TIERS, Speed
from drlctl.runtime.protocol.admission import Pace, refuse_if_late
from drlctl.runtime.protocol.events import CancelRun, Computed, Instruction, Run, RunBatch
from drlctl.runtime.protocol.identity import Identity, Plan
from drlctl.runtime.protocol.queue.tenant_queue import LateJob, TenantQueue
from drlctl.runtime.protocol.request import Attempt, Request

MAX_PREEMPTED = 3
"""A patient job that was preempted this often runs to its end, so that it does not starve."""
STUCK_S, STUCK_FACTOR = 1.0, 10.0
"""A job counts as stuck after this time plus this multiple of its expected duration."""
PREEMPTED_FACTOR = 2.0
"""A job that overruns and is preempted counts as this many times as long.

Otherwise the pace would never show that jobs take longer than the SLO, and each job would preempt the one before it.
"""


@dataclass(slots=True)
class _RunningJob:
    attempts: dict[int, Attempt]
    """The attempts that still wait for it, by local id."""
    started_at_s: float
    expected_s: float
    late_at_s: float
    """When all its requests have missed their SLO; never if one has a hard deadline. At the latest when it is stuck."""
    stuck_at_s: float = math.inf
    is_stopping: bool = False


class Scheduler:
    """Keeps a node's workers busy. It puts their instructions at the front of `out`, so that they start before messages are sent."""

    def __init__(self, identity: Identity, out: list[Instruction]) -> None:
        self.pace = Pace(identity.has_fixed_times)
        self.queue = TenantQueue(
            identity.max_waiting, identity.tenancy, identity.batching, self._estimate_batch_s, self.pace, identity.cores
        )
        self.queued: dict[int, Attempt] = {}
        """By local id."""
        self.running: dict[int, _RunningJob] = {}
        """By worker."""
        self.next_start_at_s = math.inf
        """When `start_next` is due without another event: a batch stops waiting for more jobs, or a running job becomes late."""
        self._identity = identity
        self._tier = TIERS.index(identity.tier)
        self._has_rate_limits = any(tenant.rate_requests_per_s is not None for tenant in identity.tenancy.tenants)
        self._out = out
        self._dropped: list[Attempt] = []
        """Preempted attempts that the queue has not taken back."""
        self._last_expected_s = 0.0
        """Expected duration of the last job that has updated the pace."""
        self._alone_s: dict[Segment, float] = {}
        """Batch key -> the reference time of one row."""

    # ------------------------------------------------------------ jobs

    def offer(self, attempt: Attempt, at_s: float) -> Refusal | None:
        """Queue this node's stages of an attempt. Returns None if they are accepted."""
        request = attempt.request
        expected_s = self.estimate_s(request, attempt.plan)
        remainder_s = attempt.estimate.remainder_s
        # The queue tries a job if its pace is stale. A request with an SLO would then preempt the late work that measures the pace.
        if request.due_at_s < request.expires_at_s and self._identity.tenancy.admission:
            refusal = refuse_if_late(0.0, self.pace.estimate(at_s) * expected_s + remainder_s, request.due_at_s - at_s)
            if refusal is not None:
                return refusal
        run = self._make_run(attempt)
        overtaken, preempted = self._make_way(request, self.pace.estimate(at_s) * expected_s + remainder_s, at_s)
        running = self.queue.running.copy()
        self.queue.running.update(dict.fromkeys(preempted, (at_s, 0.0)))
        refusal = self.queue.offer(
            run,
            expected_s,
            request.due_at_s,
            at_s=at_s,
            tenant=self._identity.tenancy.choose_lane(request.tenant),
            remainder_s=remainder_s,
            key=None if attempt.is_suspect else self._make_batch_key(request.hosted.manifest, run),
            is_late=request.is_late,
            keeps_place=request.keeps_place or bool(overtaken or preempted),
            overtaken=overtaken,
        )
        self.queue.running.update(running)
        if refusal is None:
            attempt.state = "queued"
            self.queued[request.request_id] = attempt
            for worker in preempted:
                self._stop(worker, self.running[worker], at_s)
        return refusal

    def _make_way(self, request: Request, needed_s: float, at_s: float) -> tuple[set[int], list[int]]:
        """The ids of the patient requests that an urgent one passes, and at most one worker to preempt: the one that started last."""
        if len(self.running) + len(self.queued) < self.queue.num_workers:
            return set(), []
        overtaken = {request_id for request_id, each in self.queued.items() if request.overtakes(each.request)}
        for worker, job in reversed(self.running.items()):
            if not job.is_stopping and all(
                request.overtakes(each.request) and each.num_preempted < MAX_PREEMPTED for each in job.attempts.values()
            ):
                wait_s = self.queue.estimate_wait_s(request.tenant, at_s, request.due_at_s, overtaken)
                left_s = request.due_at_s - at_s
                if wait_s > max(SAFETY_SHARE * (left_s - needed_s), left_s / 2 - needed_s):
                    return overtaken, [worker]
        return overtaken, []

    def _make_run(self, attempt: Attempt) -> Run:
        request = attempt.request
        manifest = request.hosted.manifest
        decision = attempt.plan.decision
        start, stop = manifest.get_stage_range(decision, self._identity.tier)
        return Run(
            request_id=request.request_id,
            model=request.hosted.key,
            variant=decision.variant,
            start=start,
            stop=stop,
            exit=decision.exit if attempt.plan.top == self._tier else None,
            early=manifest.list_early_exits(decision, self._identity.tier),
            payload=request.payload,
            codec=decision.codec,
            slowdown=self._identity.slowdown,
            wants_objects=request.wants_objects,
            has_waited=len(self.running) >= self.queue.num_workers,
            scale=request.scale,
        )

    def count_passing(self, request: Request, at_s: float) -> Refusal | None:
        """Count a request without stages on this node towards its tenant's rate limit. Returns None if it may pass."""
        if not self._has_rate_limits:
            return None
        return self.queue.count_passing(self._identity.tenancy.choose_lane(request.tenant), at_s)

    def start_next(self, counters: Counter[str], at_s: float) -> list[Attempt]:
        """Start jobs on idle workers, and preempt late work. Returns the attempts that were dropped, because they would end too late."""
        queue = self.queue
        dropped = [attempt for attempt in self._dropped if attempt.state == "queued"]
        self._dropped.clear()
        self.next_start_at_s = math.inf
        num_started = 0
        while self.queued and len(self.running) < queue.num_workers:
            worker = queue.idle_worker
            rows, too_late = queue.start_next(at_s)
            dropped += [self.queued.pop(run.request_id) for run in too_late]
            if not rows:
                self.next_start_at_s = queue.next_start_at_s
                break
            self._out.insert(num_started, self._start(worker, rows, at_s))
            num_started += 1
            if len(rows) > 1:
                counters.update(batches=1, batched_requests=len(rows))
        num_needed = queue.num_waiting - (queue.num_workers - len(self.running))
        for worker, job in self.running.items():
            if at_s < job.late_at_s and not job.is_stopping:
                self.next_start_at_s = min(self.next_start_at_s, job.late_at_s)
                continue
            queue.running[worker] = (at_s, 0.0)  # nothing has to wait for it
            if num_needed > 0 or (at_s >= job.stuck_at_s and len(job.attempts) > 1):
                self._stop(worker, job, at_s)
            num_needed -= 1
        return dropped

    def _start(self, worker: int, rows: list[Run], at_s: float) -> Run | RunBatch:
        # A job that only encodes has no expected duration, so it does not update the pace.
        expected_s = self.queue.running[worker][1] if rows[0].start < rows[0].stop else 0.0
        job = self.running[worker] = _RunningJob({}, at_s, expected_s, late_at_s=at_s)
        for row in rows:
            attempt = job.attempts[row.request_id] = self.queued.pop(row.request_id)
            attempt.state = "computing"
            attempt.started_at_s = at_s
            attempt.batch = len(rows)
            if not (request := attempt.request).is_late:
                job.late_at_s = max(job.late_at_s, request.due_at_s if request.due_at_s < request.expires_at_s else math.inf)
        if not self._identity.has_fixed_times:
            job.stuck_at_s = at_s + STUCK_S + STUCK_FACTOR * self.pace.last * expected_s
            job.late_at_s = min(job.late_at_s, job.stuck_at_s)
        # Other jobs run or wait, so this one must leave the other cores to them. A lone job has worker 0, the default of a Run.
        if self.queue.num_workers > 1 and (len(self.running) > 1 or self.queued):
            rows = [replace(row, worker=worker, is_alone=False) for row in rows]
        if len(rows) == 1:
            return rows[0]
        return RunBatch(rows=tuple(rows), fixed_fraction=self._identity.fixed_fractions[rows[0].model][rows[0].variant])

    def finish(self, rows: Sequence[Computed], at_s: float) -> dict[int, Attempt]:
        """Free the worker that has computed these rows. Returns the attempts that get their results; preempted ones are queued again."""
        job = self.running.pop(rows[0].worker, None)
        self.queue.finished(rows[0].worker)
        if job is None:
            return {}
        if job.is_stopping and (stop := CancelRun(rows[0].worker)) in self._out:  # it would hit the worker's next job
            self._out.remove(stop)
        took_s = at_s - job.started_at_s
        is_preempted = job.is_stopping and job.attempts and rows[0].error
        pace = self.pace.estimate(at_s) if is_preempted else self.pace.last
        # A job that was cut short shows only that the node is at least this slow.
        if job.expected_s and (not job.is_stopping or took_s > pace * job.expected_s):
            self._last_expected_s = job.expected_s
            self.pace.add(took_s * (PREEMPTED_FACTOR if is_preempted else 1.0), job.expected_s, at_s)
        is_batch = len(rows) > 1
        for row in rows:
            is_retried = row.error and row.status == "internal" and (job.is_stopping or is_batch)
            if is_retried and (attempt := job.attempts.pop(row.request_id, None)) is not None:
                attempt.state = "queued"
                attempt.started_at_s = 0.0
                tenant = self._identity.tenancy.choose_lane(attempt.request.tenant)
                attempt.is_suspect |= at_s >= job.stuck_at_s or not job.is_stopping
                if at_s < job.late_at_s or (is_batch and at_s < attempt.request.due_at_s and attempt.is_suspect):
                    attempt.num_preempted += 1
                    self.queue.refund_request(tenant, at_s)
                    if self.offer(attempt, at_s) is not None:
                        self._dropped.append(attempt)
                        self.next_start_at_s = at_s
                    continue
                attempt.request.is_late = True
                attempt.request.due_at_s = attempt.request.expires_at_s
                self.queued[row.request_id] = attempt
                expected_s = self.estimate_s(attempt.request, attempt.plan)
                place = len(self.queue.late) if attempt.is_suspect else 0
                self.queue.late.insert(place, LateJob(self._make_run(attempt), expected_s, tenant, attempt.request.due_at_s))
        return job.attempts

    def cancel(self, attempt: Attempt, at_s: float) -> None:
        """Remove an attempt from the queue, or stop its job. A batch goes on while any of its attempts waits for it."""
        request_id = attempt.request.request_id
        if self.queued.get(request_id) is attempt:
            del self.queued[request_id]
            self.queue.drop(request_id)
        for worker, job in self.running.items():
            if job.attempts.get(request_id) is attempt:
                del job.attempts[request_id]
                attempt.computed_at_s = at_s
                if not job.attempts:
                    self._stop(worker, job, at_s)

    def _stop(self, worker: int, job: _RunningJob, at_s: float) -> None:
        if not job.is_stopping:
            job.is_stopping = True
            self.queue.running[worker] = (at_s, 0.0)
            self._out.append(CancelRun(worker))

    # ------------------------------------------------------------ estimates

    def assume(self, speeds: Collection[Speed]) -> None:
        """Set the usual pace, which applies without a recent computation, to the geometric mean slowdown of the node's models."""
        if speeds and not self._identity.has_fixed_times:
            self.pace.assume(statistics.geometric_mean(speed.slowdown for speed in speeds))

    @property
    def is_busy(self) -> bool:
        """Whether a job runs."""
        return bool(self.running)

    @property
    def batch_gain(self) -> float:
        """The factor by which full batches raise the node's throughput, for the variant that gains least."""
        size = self._identity.batching.max_batch
        if size == 1:
            return 1.0
        fractions = (fraction for variants in self._identity.fixed_fractions.values() for fraction in variants.values())
        return size / estimate_batch_s(1.0, min(fractions, default=0.0), size)

    def estimate_s(self, request: Request, plan: Plan) -> float:
        """Seconds for this node's stages of a request, with the decoding of an image file, at pace 1 and without a batch."""
        reference_s = plan.reference_s[self._tier] * request.scale
        if request.is_file and (pictures := request.hosted.manifest.pictures) is not None:
            reference_s += pictures.estimate_reference_s(request.input_bytes)
        return self._identity.slowdown * reference_s

    def estimate_wait_s(self, request: Request, at_s: float) -> float:
        """Expected seconds until a job of this request would start."""
        if not (self.running or self.queued):
            return 0.0
        wait_s = self.queue.estimate_wait_s(self._identity.tenancy.choose_lane(request.tenant), at_s, request.due_at_s)
        if request.is_late:
            late_s = [job.expected_s for job in self.running.values() if job.late_at_s <= at_s] + [
                each.expected_s for each in self.queue.late
            ]
            wait_s += self.pace.estimate(at_s) * sum(late_s) / self.queue.num_workers
        return wait_s

    def expect_excess_s(self, at_s: float) -> float:
        """Seconds by which a job like the last one may exceed the time at the node's reported speed; 0 if that job is not recent."""
        if self._identity.has_fixed_times or not (self.running or self.pace.estimate_least(at_s)):
            return 0.0
        return max(0.0, self.pace.last * (1 + self.pace.deviation) - self.pace.usual) * self._last_expected_s

    def _make_batch_key(self, manifest: Manifest, run: Run) -> Segment | None:
        """The key that runs of one batch share; None: the run is computed alone."""
        if self._identity.batching.max_batch == 1 or run.start == run.stop or run.early:
            return None
        if not manifest.any_batch(run.variant, run.start, run.stop, run.exit):
            return None
        key = Segment(model=run.model, variant=run.variant, start=run.start, stop=run.stop, exit=run.exit)
        if key not in self._alone_s:
            self._alone_s[key] = manifest.sum_reference_s(run.variant, run.start, run.stop, run.exit)
        return key

    def _estimate_batch_s(self, key: Segment, num_rows: int) -> float:
        """Expected seconds of a batch."""
        alone_s = self._alone_s[key]
        return estimate_batch_s(self._identity.slowdown * alone_s, self._identity.fixed_fractions[key.model][key.variant], num_rows)
