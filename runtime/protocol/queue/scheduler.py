"""The scheduler of a node: queues the stages of requests for its workers.

The pipeline (runtime/node/pipeline.py) calls `offer`, which turns a decision into a Run and puts it into the TenantQueue, or refuses it.
`start_next` gives an idle worker its next Run or batch. `finished` frees the worker, and updates the pace: the ratio of real to
expected durations (runtime/protocol/admission.py).

A job is one Run: this node's stages of one request. The jobs of a batch are its rows. Each tenant's jobs wait in a lane of their own.
An emulated or simulated node `has_fixed_times`: its jobs take the expected time.

The other methods mostly estimate durations, here and on the tiers above, for admission control, hedging and telemetry.
"""

from __future__ import annotations

import statistics
from collections.abc import Collection, Mapping

import msgspec

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.artifacts.segments import Segment
from drlctl.runtime.inference.batching import estimate_batch_s
from drlctl.runtime.inference.tenancy import Refusal
from drlctl.runtime.messages import TIERS, Decision, Speed, TenantBacklog, extract_client
from drlctl.runtime.protocol.admission import Pace
from drlctl.runtime.protocol.events import CancelRun, Run, RunBatch
from drlctl.runtime.protocol.identity import HostedModel, Identity
from drlctl.runtime.protocol.peers.connection import Connection
from drlctl.runtime.protocol.peers.table import Peers
from drlctl.runtime.protocol.queue.estimates import PayloadSizes
from drlctl.runtime.protocol.queue.tenant_queue import TenantQueue
from drlctl.runtime.protocol.task import Task
from drlctl.runtime.routes import estimate_min_answer_s


class Scheduler:
    """Turns decisions into jobs, and selects the job that starts next."""

    def __init__(self, identity: Identity, peers: Peers) -> None:
        self._identity = identity
        self._peers = peers
        self.pace = Pace(identity.has_fixed_times)
        self._queue = TenantQueue(
            identity.max_waiting, identity.tenancy, identity.batching, self._estimate_batch_s, self.pace, identity.cores
        )
        self._started: dict[int, Run] = {}
        """Worker -> the run that it computes; the first row for a batch."""
        self._last_expected_s = 0.0
        """Expected duration of the last job that has updated the pace."""
        self._sizes = PayloadSizes()
        self._alone_s: dict[Segment, float] = {}
        """Batch key -> the reference time of one row."""
        self._above = list(zip(TIERS[TIERS.index(identity.tier) + 1 :], identity.slowdowns_above, strict=False))
        """The tiers above with their slowdowns, nearest first."""

    # ------------------------------------------------------------ offering

    def offer(self, task: Task, decision: Decision, at_s: float) -> Refusal | None:
        """Queue this node's stages of a request. Returns None if they are accepted."""
        hosted = task.hosted
        manifest = hosted.manifest
        tier = self._identity.tier
        lane = self._identity.tenancy.choose_lane(task.tenant)
        start, stop = manifest.get_stage_range(decision, tier)
        run = Run(
            request_id=task.request_id,
            model=hosted.key,
            variant=decision.variant,
            start=start,
            stop=stop,
            exit=decision.exit if stop == manifest.end(decision) else None,
            early=manifest.list_early_exits(decision, tier),
            payload=task.payload,
            codec=decision.codec,
            slowdown=self._identity.slowdown,
            wants_objects=task.wants_objects,
            has_waited=len(self._queue.running) >= self._queue.num_workers,
        )
        self._queue.make_room(lane, at_s)  # jobs of expired requests stay in the queue until their turn
        return self._queue.offer(
            run,
            self.estimate_s(hosted, decision) + self._estimate_decode_s(manifest, run),
            task.expires_at_s,
            at_s=at_s,
            tenant=lane,
            remainder_s=self._estimate_remainder_s(task, decision, stop, at_s),
            key=self._make_batch_key(manifest, run),
        )

    def count_passing(self, task: Task, at_s: float) -> Refusal | None:
        """Count a request without stages on this node towards its tenant's rate limit. Returns None if it may pass."""
        return self._queue.count_passing(self._identity.tenancy.choose_lane(task.tenant), at_s)

    # ------------------------------------------------------------ starting

    @property
    def may_start(self) -> bool:
        """Whether a worker is idle and a job waits; else `start_next` starts nothing."""
        return self._queue.may_start

    def start_next(self, tasks: Mapping[int, Task], at_s: float) -> tuple[Run | RunBatch | None, list[int]]:
        """The job that starts now, if any, and the requests that were dropped, because they would end too late.

        `tasks` are the unfinished requests; jobs of other requests are skipped.
        """
        dropped: list[int] = []
        while True:
            worker = self._queue.idle_worker
            jobs, late = self._queue.start_next(at_s)
            dropped += [job.request_id for job in late if _is_wanted(job, tasks)]
            if not jobs:
                return None, dropped
            rows = tuple(job for job in jobs if _is_wanted(job, tasks))
            if not rows:  # their requests have ended
                self._queue.finished(worker)
                continue
            # Other jobs run or wait, so this one must leave the other cores to them. A lone job has worker 0, the default of a Run.
            if self._queue.num_workers > 1 and (len(self._queue.running) > 1 or self._queue.num_waiting):
                rows = tuple(msgspec.structs.replace(row, worker=worker, is_alone=False) for row in rows)
            self._started[worker] = rows[0]
            return rows[0] if len(rows) == 1 else self._make_batch(rows), dropped

    def finished(self, worker: int, at_s: float) -> None:
        """Record that the worker's job is done. A job that only encodes has no expected duration, so it does not update the pace."""
        started = self._started.pop(worker, None)
        if started is not None and started.start < started.stop:
            started_at_s, self._last_expected_s = self._queue.running[worker]
            self.pace.add(at_s - started_at_s, self._last_expected_s, at_s)
        self._queue.finished(worker)

    def cancel(self, task: Task) -> list[CancelRun]:
        """Stop computing a task whose answer is no longer needed. Batches, and jobs on emulated or simulated tiers, are not stopped."""
        if self._identity.has_fixed_times:
            return []
        self._queue.drop(lambda request_id: request_id == task.request_id)
        if task.state != "computing" or task.rows > 1:
            return []
        del self._started[task.worker]  # its duration tells nothing
        return [CancelRun(task.worker)]

    def assume(self, speeds: Collection[Speed]) -> None:
        """Set the usual pace, which applies without a recent computation, to the geometric mean slowdown of the node's models."""
        if speeds and not self._identity.has_fixed_times:
            self.pace.assume(statistics.geometric_mean(speed.slowdown for speed in speeds))

    def resize(self, num_workers: int) -> None:
        """Change the number of workers. Running jobs continue."""
        self._queue.num_workers = num_workers

    def drop_client(self, client: int) -> None:
        """Remove this client's waiting jobs."""
        self._queue.drop(lambda request_id: extract_client(request_id) == client)

    def reset(self) -> None:
        """Remove all waiting jobs, and reset the tenants' shares."""
        self._queue.clear_waiting()

    @property
    def next_start_at_s(self) -> float:
        """When a batch that waits for more jobs starts at the latest; infinite if none waits."""
        return self._queue.next_start_at_s

    # ------------------------------------------------------------ load

    @property
    def num_waiting(self) -> int:
        """Number of waiting jobs."""
        return self._queue.num_waiting

    @property
    def is_busy(self) -> bool:
        """Whether a job runs."""
        return bool(self._started)

    @property
    def batch_gain(self) -> float:
        """The factor by which full batches raise the node's throughput, for the variant that gains least."""
        size = self._identity.batching.max_batch
        if size == 1:
            return 1.0
        fractions = (fraction for variants in self._identity.fixed_fractions.values() for fraction in variants.values())
        return size / estimate_batch_s(1.0, min(fractions, default=0.0), size)

    def backlog_s(self, at_s: float) -> float:
        """Expected seconds until a job behind all others would start."""
        return self._queue.backlog_s(at_s)

    def measure_queue(self, at_s: float) -> tuple[float, int]:
        """The backlog in seconds, and the number of waiting jobs without one that is about to start."""
        return self.backlog_s(at_s), self.num_waiting - self.may_start

    def estimate_load_s(self, hosted: HostedModel, decision: Decision, at_s: float) -> float:
        """The seconds that a decision adds to the backlog of a busy node, at the pace of the latest computations."""
        return self.pace.estimate(at_s) * self.estimate_s(hosted, decision) / (self._queue.num_workers * self.batch_gain)

    def estimate_s(self, hosted: HostedModel, decision: Decision) -> float:
        """Expected seconds for this node's stages of a decision, without a batch."""
        return self._identity.slowdown * hosted.manifest.expected_s(decision, self._identity.tier)

    def expect_excess_s(self, at_s: float) -> float:
        """Seconds by which a job like the last one may exceed the time at the node's reported speed; 0 if that job is not recent."""
        if self._identity.has_fixed_times or not (self.is_busy or self.pace.estimate_least(at_s)):
            return 0.0
        return max(0.0, self.pace.last * (1 + self.pace.deviation) - self.pace.usual) * self._last_expected_s

    def estimate_wait_s(self, tenant: str, at_s: float) -> float:
        """Expected seconds until a job offered now would start; 0 for an unknown tenant, whose job will be refused."""
        lane = self._identity.tenancy.choose_lane(tenant)
        if lane in self._identity.tenancy.names:
            return self._queue.estimate_wait_s(lane, at_s)
        return 0.0

    def list_backlogs(self) -> tuple[TenantBacklog, ...]:
        """The waiting jobs by tenant; empty on nodes with a single tenant."""
        if len(self._identity.tenancy.tenants) > 1:
            return self._queue.list_backlogs()
        return ()

    # ------------------------------------------------------------ estimates of a request's times, and batches

    def _estimate_decode_s(self, manifest: Manifest, run: Run) -> float:
        """Expected seconds to decode the job's input if it is a picture file."""
        if not manifest.is_input(run.start) or manifest.pictures is None or not manifest.is_file(run.payload.specs):
            return 0.0
        return self._identity.slowdown * manifest.pictures.estimate_reference_s(len(run.payload.frames[0]))

    def estimate_work_above_s(self, hosted: HostedModel, decision: Decision, up: Connection) -> list[float]:
        """Expected seconds of the request's computations on each tier above, nearest first; 0 on a tier that has not reported its pace."""
        manifest = hosted.manifest
        paces = up.paces
        return [slowdown * paces.get(tier, 0.0) * manifest.expected_s(decision, tier) for tier, slowdown in self._above]

    def expect_loads_above(self, hosted: HostedModel, decision: Decision, up: Connection) -> tuple[float, ...]:
        """The seconds that a device's request adds to the backlogs of edge and cloud. A tier without a recent pace has its usual speed."""
        loads_s = {}
        for node in up.last_telemetry:
            recent_slowdown = dict(self._above).get(node.tier, 1.0) * node.pace  # 0 without a recent pace
            slowdown = recent_slowdown or node.get_slowdown(hosted.version) or 0.0
            loads_s[node.tier] = (
                slowdown * node.time_factor * hosted.manifest.expected_s(decision, node.tier) / (node.cores * node.batch_gain)
            )
        return loads_s.get("edge", 0.0), loads_s.get("cloud", 0.0)

    def estimate_time_above_s(self, hosted: HostedModel, decision: Decision, up: Connection) -> float:
        """Least seconds from the end of sending the request up until its answer is back: computations, and link delays both ways."""
        manifest = hosted.manifest
        end = manifest.end(decision)
        delays_s = [
            delay_s
            for (tier, _), delay_s in zip(self._above, up.delays_s, strict=False)
            if manifest.get_stage_range(decision, tier)[0] < end
        ]
        # The next tier and the one after it. The zeros stand for tiers that do not take part.
        delay_s, next_delay_s = (*delays_s, 0.0, 0.0)[:2]
        work_s, next_work_s = (*self.estimate_work_above_s(hosted, decision, up), 0.0, 0.0)[:2]
        return estimate_min_answer_s(delay_s, work_s, next_delay_s, next_work_s)

    def _estimate_remainder_s(self, task: Task, decision: Decision, stop: int, at_s: float) -> float:
        """Least seconds that the request needs after its stages here, which end at `stop`."""
        hosted = task.hosted
        if stop == hosted.manifest.end(decision) or (up := self._peers.find_connection(task)) is None:
            return 0.0
        # A cascade that begins here has an answer even if the one from above comes too late.
        if self._identity.tier == "device" and hosted.manifest.has_own_answer(decision):
            return 0.0
        sending_s = up.estimate_sending_s(self._sizes.estimate_bytes(hosted, decision, stop), at_s)
        return sending_s + self.estimate_time_above_s(hosted, decision, up)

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

    def _make_batch(self, rows: tuple[Run, ...]) -> RunBatch:
        return RunBatch(rows=rows, fixed_fraction=self._identity.fixed_fractions[rows[0].model][rows[0].variant])


def _is_wanted(job: Run, tasks: Mapping[int, Task]) -> bool:
    """Whether the job's request is unfinished. A later request with the same id has another payload."""
    task = tasks.get(job.request_id)
    return task is not None and task.payload is job.payload
