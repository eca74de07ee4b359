"""Runs a node's jobs in its worker process.

It replaces that process when it dies or hangs, and finds who is to blame.

    what happens to the process          its jobs
    it crashes, or is killed             they are retried, each alone on the node
    it ignores a cancellation or a Poll  it is killed, and all are retried
    it crashes or hangs again            that job fails as `bad_input`, which no node retries, if
        with such a job                  the machine is healthy
    it is killed again                   that job fails as `overload`, since another machine may
        with such a job alone            have more memory
    its successor fails the self-test    the machine is sick, so jobs fail as `internal` until a
                                         process passes
    it cannot start an accelerator, or   it computes them on the CPU until a successor has loaded
        has lost one                     the models, and that one repeats those that still run
    a release changes its settings       the same, but with its old settings

A new process runs the self-test before it gets any job, on the node's own inputs. So no request
can make it fail. crash_history.py chooses its length.
Batches and cancelled jobs are retried by the scheduler, and the others here.
"""

from __future__ import annotations

import asyncio
import math
import signal
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from msgspec import DecodeError
from msgspec.structs import replace

from drlctl.runtime.core.events import (
    CodingJob,
    ComputedBatch,
    DropModel,
    Event,
    Inspect,
    Run,
    RunBatch,
    Tick,
    fail_job,
)
from drlctl.runtime.errors import InvalidConfig, MalformedMessage, SystemFailure, UnknownModel
from drlctl.runtime.host.child import describe_exit
from drlctl.runtime.host.durations import BusyTime
from drlctl.runtime.host.limits import read_free_memory_bytes
from drlctl.runtime.host.logs import log_state
from drlctl.runtime.messages import Status
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.workers.channel import (
    Call,
    CallReply,
    Channel,
    Done,
    EngineStatus,
    Interrupt,
    Job,
    LoadModel,
    Poll,
    StartSlots,
    Trial,
    TryProviders,
    WorkerStatus,
)
from drlctl.runtime.node.workers.crash_history import CrashHistory
from drlctl.runtime.node.workers.renewal_schedule import RenewalSchedule
from drlctl.runtime.node.workers.worker_handle import (
    CALL_S,
    CODERS,
    INSPECTOR,
    WorkerHandle,
    list_worker_settings,
)

GRACE_S = 1.0
"""The fixed part of the grace period, in which a cancelled job must stop.

The time for loading the models, which a kill would cost, is added to it.
"""
SILENT_PERIODS = 3
"""Grace periods in which an inspection or a video codec must end, and a Poll be answered."""
ISOLATED_PERIODS = 6
"""The grace periods for which a suspect has the node to itself, per process it may have ended."""
FROZEN_S = 3.0
"""A longer time without a call of `watch` means that the whole machine was suspended."""
PAUSE_S = 5.0
"""Time between two attempts to start a process."""
LONG_TEST_S, MIN_TEST_RUNS, MAX_TEST_RUNS = 2.0, 4, 50
"""A long self-test runs each model until the time is over, within these numbers of runs."""
SICK_FACTOR = 3
"""A sick machine's self-test is this many times as long, and allows each run as much more time."""
HUNG_FACTOR = 10
"""A run of the self-test hangs after SILENT_PERIODS plus this multiple of its expected time."""
RELOAD_S = 30.0
"""Loading a model again hangs after this time plus HUNG_FACTOR times the longest first load."""
PROVIDER_START_S = 120.0
"""An accelerator hangs if it takes longer to start. CUDA may have to compile its kernels first."""
UNMEASURED_SLOWDOWN = 100.0
"""The slowdown that the self-test assumes for a model whose speed is unknown."""


@dataclass(slots=True, eq=False)
class _Task:
    job: Job
    slot: int
    request_ids: list[int]
    started_at_s: float = 0.0
    kill_at_s: float = math.inf
    """When it counts as hung."""
    is_cancelled: bool = False
    has_crashed: bool = False
    """Whether it was alone in a process that crashed."""
    accusation: str = ""
    """How it has ended a second process. It then only waits for the result of the self-test."""


class WorkerSupervisor:
    """The node's side of its worker process.

    `call` blocks, and is for any thread. The other methods are for the event loop.
    """

    def __init__(self, config: NodeConfig) -> None:
        self.models: dict[str, LoadModel] = {}
        """The loaded models by key."""
        self.status = WorkerStatus()
        self.fault = ""
        """Why the machine is sick, and computes nothing; else empty."""
        self.can_start = True
        """Whether the last new process got as far as its self-test."""
        self.lacks_files = False
        """Whether a model's files may be missing or damaged. Whoever fetches them resets it."""
        self._history = CrashHistory()
        self._model_errors: dict[str, str] = {}
        """Key -> the error of a model that has failed its self-test, and has not worked since."""
        self.busy = BusyTime()
        self._config = config
        self._child = WorkerHandle(config)
        self._serving: WorkerHandle | None = None
        """The process that takes jobs; None while it is being replaced."""
        self._successor: WorkerHandle | None = None
        """The latest process that was started to take over from a working one."""
        self._renewals = RenewalSchedule()
        self._start: StartSlots | None = None
        self._calling = threading.Lock()
        self._closed = threading.Event()
        self._grace_s = GRACE_S
        self._longest_load_s = 0.0
        self._watched_at_s = self._spared_until_s = 0.0
        self._silent_at_s = math.inf
        """When the oldest unanswered Poll is overdue."""
        self._waiting: list[_Task] = []
        self._running: dict[int, _Task] = {}
        self._suspects: deque[int] = deque(maxlen=256)
        """The ids of the latest requests that may have ended a process."""
        self._isolated: deque[int] = deque(maxlen=256)
        """Those of them that must run alone."""

    def close(self) -> None:
        """Kill the process, whatever it does. Safe to call twice."""
        self._closed.set()
        for child in filter(None, (self._child, self._serving, self._successor)):
            child.end()

    # ------------------------------------------------------------ models

    def call(self, call: Call) -> CallReply:
        """Let the worker perform a call, and remember it for its successors.

        Raises UnknownModel, InvalidConfig and SystemFailure.
        """
        with self._calling:
            began_at_s = time.perf_counter()
            if isinstance(call, DropModel):
                del self.models[call.key]
                self._model_errors.pop(call.key, None)
                with suppress(ChildProcessError):  # that has freed the memory too
                    self._child.call(call)
                return CallReply()

            try:
                try:
                    reply = self._revive().call(call)
                # A request may have been the cause, and the new process gets none during the call.
                except OSError:
                    reply = self._revive().call(call)
            except OSError as exc:
                raise SystemFailure(str(exc)) from exc

            if reply.error:
                raise {kind.exit_code: kind for kind in (UnknownModel, InvalidConfig)}.get(
                    reply.exit_code, SystemFailure
                )(reply.error)
            if isinstance(call, LoadModel):
                self.models[call.key] = replace(call, is_recovery=True)
                load_s = time.perf_counter() - began_at_s
                self._longest_load_s = max(self._longest_load_s, load_s)
                self._grace_s = max(self._grace_s, GRACE_S + load_s)
            elif isinstance(call, StartSlots):
                self._start = replace(call, is_hurried=True)

            self.status = reply.status or self.status
            return reply

    def _revive(self) -> WorkerHandle:
        """The process, or a new one with the same models if it has ended. Raises OSError."""
        if self._child.exit_code is None or self._closed.is_set():
            return self._child

        began_at_s = time.perf_counter()
        limit_s = min(RELOAD_S + HUNG_FACTOR * self._longest_load_s, CALL_S)
        try:
            self._child = WorkerHandle(self._config, self._child)
            for call in filter(None, (*self.models.values(), self._start)):
                if error := self._child.call(call, limit_s).error:
                    log_state(
                        "a model has failed in the new worker process", {"reason": error}, "warning"
                    )
        except OSError:
            self.can_start = False
            raise
        self.can_start = True
        self._grace_s = GRACE_S + time.perf_counter() - began_at_s
        return self._child

    # ------------------------------------------------------------ health

    def describe_health(self) -> str:
        """The worst fault, as the rest of a sentence that begins with the node's name, or ""."""
        if self.fault:
            return self.fault
        for key, error in self._model_errors.copy().items():
            return f"cannot compute {key.partition('@')[0]}: {error}"
        return self._history.describe_unexplained(time.perf_counter())

    def _recover(self) -> None:
        """Start processes until one passes the self-test. It runs in a thread."""
        while not self._closed.is_set():
            try:
                with self._calling:
                    child = self._revive()
                    self._run_self_test(child)
                    self._call_in_loop(self._serve, child)
                return
            except OSError as exc:
                self._history.record_failed_test(time.perf_counter())
                advice = "check its memory, disk and drivers, or run `drlctl rollback`"
                self._call_in_loop(self._set_fault, f"cannot compute: {exc}; {advice}")
                self._closed.wait(PAUSE_S)

    def _call_in_loop(self, function: Callable[..., None], *arguments: object) -> None:
        with suppress(RuntimeError):  # the event loop may have closed
            self._loop.call_soon_threadsafe(function, *arguments)

    def _run_self_test(self, child: WorkerHandle) -> None:
        """Raises ChildProcessError if the process crashes or hangs, or if no model works."""
        began_at_s = time.perf_counter()
        factor = SICK_FACTOR if self.fault else 1
        is_long = bool(self.fault) or self._history.needs_long_test(began_at_s)

        errors: dict[str, str] = {}
        for number in range(factor * MAX_TEST_RUNS if is_long else 1):
            is_over = time.perf_counter() > began_at_s + factor * LONG_TEST_S
            if is_over and number >= factor * MIN_TEST_RUNS:
                break
            for key in self.models.keys() - errors.keys():
                limit_s = min(factor * self._find_trial_limit_s(key), CALL_S)
                if error := child.call(self._make_trial(key), limit_s).error:
                    errors[key] = error

        self._model_errors = errors
        self.lacks_files |= bool(errors)
        if errors and errors.keys() == self.models.keys():
            child.end()
            raise ChildProcessError(next(iter(errors.values())))
        if is_long:
            self._history.record_long_test(began_at_s, time.perf_counter())

    def _make_trial(self, key: str) -> Trial:
        return Trial(key, self.status.engines.get(key, EngineStatus()).is_testable)

    def _find_trial_limit_s(self, key: str) -> float:
        manifest = self.models[key].manifest
        speed = self.status.speeds.get(manifest.version)
        slowdown = UNMEASURED_SLOWDOWN if speed is None else speed.slowdown * speed.speedup
        return SILENT_PERIODS * self._grace_s + HUNG_FACTOR * slowdown * manifest.full_reference_s

    def _set_fault(self, fault: str) -> None:
        has_changed = bool(fault) != bool(self.fault)
        self.fault = fault
        if has_changed and fault:
            log_state("the machine is sick", {"reason": fault}, "error")
        elif has_changed:
            log_state("the machine computes again", {})
        self._dispatch()
        if has_changed:
            self._deliver(Tick(at_s=time.perf_counter(), is_sick=bool(fault)))

    # ------------------------------------------------------------ successors

    def configure(self, config: NodeConfig, emulated_slowdown: float | None) -> None:
        """Compute with this configuration from now on. It blocks, like `call`.

        If the process reads a setting that has changed, a new one takes over. The old one works
        until then, unless the memory is too small for both. Raises SystemFailure, and then keeps
        the configuration.
        """
        start = StartSlots(emulated_slowdown, is_hurried=True)
        with self._calling:
            settings = (list_worker_settings(config), start)
            if settings != (list_worker_settings(self._config), self._start):
                try:
                    self._change_settings(config, start)
                except OSError as exc:
                    raise SystemFailure(f"it cannot compute with these settings: {exc}") from exc
            self._config = config
            self._start = start

    def _change_settings(self, config: NodeConfig, start: StartSlots) -> None:
        """Replace the process by one with these settings, within `_calling`. Raises OSError."""
        old = self._child
        reason = "the node's settings have changed"
        fits_twice = read_free_memory_bytes() >= self.status.memory_bytes
        if not fits_twice:
            self._call_in_loop(self._hand_over, old, None, reason)
            old.has_ended.wait(self._grace_s)

        self._successor = new = WorkerHandle(config, old)
        self._prepare_successor(old, new, replace(start, is_hurried=not fits_twice), reason)

    def _renew(self, old: WorkerHandle, status: WorkerStatus) -> None:
        """Try a process's stuck providers in a new one, which may replace it. It runs in a thread.

        A process that has lost its device is replaced in any case. It may hold memory or exclusive
        access, without which the provider cannot start in another.
        """
        must_replace = False
        reason = f"{', '.join(status.stuck)} cannot start in the old one"
        try:
            self._successor = new = WorkerHandle(self._config, old)
            error = new.call(TryProviders(status.stuck), PROVIDER_START_S).error
            must_replace = not error or status.has_lost_device
            if not must_replace:
                new.end()
            elif read_free_memory_bytes() < status.memory_bytes:  # the models do not fit twice
                new.end()
                self._call_in_loop(self._hand_over, old, None, reason)
            else:
                self._replace_working(old, new, reason)
        except OSError as exc:
            log_state("no new worker process takes over", {"reason": str(exc)}, "warning")
        finally:
            self._renewals.end(time.perf_counter(), has_reloaded=must_replace)

    def _replace_working(self, old: WorkerHandle, new: WorkerHandle, reason: str) -> None:
        """Let a new process take over, unless another has. Raises ChildProcessError."""
        with self._calling:
            if old is not self._child or old.exit_code is not None or self._closed.is_set():
                new.end()
                return
            assert self._start is not None
            self._prepare_successor(old, new, replace(self._start, is_hurried=False), reason)

    def _prepare_successor(
        self, old: WorkerHandle, new: WorkerHandle, start: StartSlots, reason: str
    ) -> None:
        """Load and try all models in a new process, which then takes over, within `_calling`.

        Raises ChildProcessError.
        """
        calls: list[Call] = [
            replace(load, is_recovery=False, is_hurried=False) for load in self.models.values()
        ]
        calls += map(self._make_trial, self.models.keys() - self._model_errors.keys())
        for call in (*calls, start):
            if error := new.call(call).error:
                new.end()
                raise ChildProcessError(error)
        self._child = new
        self._call_in_loop(self._hand_over, old, new, reason)

    def _hand_over(self, old: WorkerHandle, new: WorkerHandle | None, reason: str) -> None:
        """End a process without blaming its jobs, and repeat them in `new`, or in a later one."""
        if self._serving is not old or self._closed.is_set():  # `_recover` provides the next
            return
        self._stop_reading(old)
        old.end()
        self._serving = None
        log_state("a new worker process takes over", {"reason": reason})

        self._waiting[:0] = self._running.values()
        self._running.clear()
        if new is None:
            self._start_recovery()
        else:
            self._serve(new)

    # ------------------------------------------------------------ jobs

    def attach(self, loop: asyncio.AbstractEventLoop, deliver: Callable[[Event], None]) -> None:
        """Begin to take jobs.

        The loop calls `deliver` with each result, and with a Tick if `status` or `fault` has
        changed.
        """
        self._loop = loop
        self._deliver = deliver
        self._serve(self._child)

    def _serve(self, child: WorkerHandle) -> None:
        self._serving = child
        self._silent_at_s = math.inf
        for slot, channel in (*child.slots.items(), (None, child.control)):
            self._loop.add_reader(channel.socket, self._read, channel, slot)
        self._set_fault("")

    def _stop_reading(self, child: WorkerHandle) -> None:
        for channel in (child.control, *child.slots.values()):
            self._loop.remove_reader(channel.socket)

    def submit(self, job: Job) -> None:
        """Run a job. It gets exactly one result."""
        if isinstance(job, Inspect):
            self._waiting.append(_Task(job, INSPECTOR, [job.request_id]))
        elif isinstance(job, CodingJob):
            slot = CODERS[hash(job.chain) % len(CODERS)]
            self._waiting.append(_Task(job, slot, [job.request_id]))
        else:
            self._waiting.append(
                _Task(job, job.rows[0].worker, [row.request_id for row in job.rows])
            )
        self._dispatch()

    def _dispatch(self) -> None:
        for task in self._waiting.copy():
            if failure := self._find_failure(task):
                self._waiting.remove(task)
                self._fail(task, *failure)

        for task in self._waiting.copy():
            if self._serving is None or (self._isolated and self._must_wait(task)):
                break
            # A slot of new settings comes with the process that is about to take over.
            if task.slot not in self._running and task.slot in self._serving.slots:
                self._waiting.remove(task)
                self._running[task.slot] = task
                task.started_at_s = time.perf_counter()
                task.kill_at_s = (
                    task.started_at_s + SILENT_PERIODS * self._grace_s
                    if task.slot == INSPECTOR or task.slot in CODERS
                    else math.inf
                )
                self._serving.slots[task.slot].send(task.job)
        self.busy.set(is_busy=bool(self._running))

    def _find_failure(self, task: _Task) -> tuple[Status, str] | None:
        """Why a waiting task will not run; None if it may."""
        if self.fault:
            return "internal", self.fault
        if not task.accusation:
            return ("internal", "has cancelled the computation") if task.is_cancelled else None
        if self._serving is None:
            return None
        if self._history.may_blame_inputs(time.perf_counter()):
            return "bad_input", f"refuses this input: {task.accusation}"

        # After `internal`, the scheduler would retry a cancelled job, which would hang again.
        status: Status = "overload" if task.is_cancelled else "internal"
        return status, f"has been unreliable lately, and {task.accusation}"

    def _must_wait(self, task: _Task) -> bool:
        """Whether this task or a running one must run alone.

        A job that takes long does not block the others for ever.
        """
        for other in self._running.values():
            count = self._isolated.count(task.request_ids[0]) + self._isolated.count(
                other.request_ids[0]
            )
            if time.perf_counter() < other.started_at_s + count * ISOLATED_PERIODS * self._grace_s:
                return True
        return False

    def cancel(self, slot: int, expected_s: float) -> None:
        """Stop a slot's job, unless it has ended.

        It still gets a result. One operator may take all of its expected time.
        """
        for task in (*self._waiting, *self._running.values()):
            task.is_cancelled |= task.slot == slot
        if self._serving is not None and slot in self._running:
            self._running[slot].kill_at_s = (
                max(time.perf_counter(), self._running[slot].started_at_s + 2 * expected_s)
                + self._grace_s
            )
            self._serving.control.send(Interrupt(slot, self._serving.slots[slot].num_sent))
        self._dispatch()

    def withdraw(self, request_id: int) -> None:
        """Drop a job that has not started. It gets no result."""
        self._waiting = [task for task in self._waiting if task.request_ids != [request_id]]

    def poll(self, poll: Poll) -> None:
        """Ask the worker for its status."""
        if self._serving is not None:
            self._serving.control.send(poll)
            self._silent_at_s = min(
                self._silent_at_s, time.perf_counter() + SILENT_PERIODS * self._grace_s
            )

    def watch(self, at_s: float) -> None:
        """Kill the process if a job hangs. Call it every second or two."""
        # Loading a model may stall all jobs too.
        if self._calling.locked() or at_s > self._watched_at_s + FROZEN_S:
            self._spared_until_s = at_s + self._grace_s
        self._watched_at_s = at_s
        if self._running and at_s > max(
            self._spared_until_s,
            min(self._silent_at_s, *(task.kill_at_s for task in self._running.values())),
        ):
            # Any job that has run for as long may be the cause, because one that holds the
            # interpreter's lock stalls them all.
            self._replace(
                [task for task in self._running.values() if at_s > task.started_at_s + GRACE_S]
            )
        elif self._waiting:
            self._dispatch()

    def _read(self, channel: Channel, slot: int | None) -> None:
        try:
            message = channel.receive()
        except BlockingIOError:
            return
        except ConnectionError, DecodeError, ValueError, MalformedMessage:
            self._replace([])
            return

        if slot is None:
            self._take_status(message)
            return

        task = self._running.pop(slot)
        job = task.job
        self._dispatch()
        if task.has_crashed or self._model_errors:
            self._record_result(task, message)
        self._report(replace(message, payload=job.payload) if isinstance(job, Inspect) else message)

    def _take_status(self, status: WorkerStatus) -> None:
        self._silent_at_s = math.inf
        self.lacks_files |= status.lacks_files
        # A new process has not measured the speeds yet.
        versions = {call.manifest.version for call in list(self.models.values())}
        status.speeds = {
            version: speed
            for version, speed in (self.status.speeds | status.speeds).items()
            if version in versions
        }
        if status != self.status:
            self.status = status
            self._deliver(Tick(at_s=time.perf_counter(), speeds=status.speeds))

        if status.stuck and self._renewals.begin(time.perf_counter()):
            arguments = (self._serving, status)
            threading.Thread(
                target=self._renew, args=arguments, name="renewal", daemon=True
            ).start()

    def _record_result(self, task: _Task, done: Done) -> None:
        """A job that works acquits its input and its model."""
        if isinstance(done, ComputedBatch) or done.error:
            return
        if task.has_crashed:
            self._history.record_unexplained(time.perf_counter())
        if isinstance(task.job, Run) and task.job.start < task.job.stop:
            self._model_errors.pop(task.job.model, None)

    def _report(self, done: Done) -> None:
        self._deliver(replace(done, at_s=time.perf_counter()))

    def _fail(self, task: _Task, status: Status, reason: str) -> None:
        self._loop.call_soon(
            self._report,
            fail_job(task.job, status, f"the {self._config.tier} {reason}", time.perf_counter()),
        )

    def _replace(self, hung: list[_Task]) -> None:
        """End the process, start another, and fail or retry its jobs.

        `hung` has the jobs for which the process counts as hung, if any.
        """
        assert self._serving is not None
        self._stop_reading(self._serving)
        if self._closed.is_set():  # a frontend's event loop outlives the node
            return
        exit_code = self._serving.end()
        self._serving = None
        reason = "hung" if hung else f"ended {describe_exit(exit_code)}"
        log_state(
            "the worker process starts again",
            {"reason": f"it {reason}", "jobs": len(self._running)},
            "error",
        )
        self._history.record_crash(time.perf_counter())

        is_crash = exit_code != -signal.SIGKILL
        causes = hung or list(self._running.values())
        for task in reversed(self._running.values()):
            is_cause = causes == [task] and not self._calling.locked()
            self._retry_or_fail(
                task, reason, is_cause=is_cause, is_crash=is_crash, has_hung=bool(hung)
            )

        for task in causes:
            self._suspects += task.request_ids
            if len(hung) != 1:
                self._isolated += task.request_ids

        self._running.clear()
        self._start_recovery()

    def _start_recovery(self) -> None:
        self._dispatch()
        threading.Thread(target=self._recover, name="recovery", daemon=True).start()

    def _retry_or_fail(
        self, task: _Task, reason: str, *, is_cause: bool, is_crash: bool, has_hung: bool
    ) -> None:
        """Put a job of a process that has ended at the front of the queue, or fail it.

        Args:
            task: The job.
            reason: What has happened to the process, in words.
            is_cause: Whether this job is the only one that can have caused it.
            is_crash: Whether the process has ended in any other way than by SIGKILL.
            has_hung: Whether the process has hung.
        """
        is_repeated = is_cause and task.request_ids[0] in self._suspects
        if isinstance(task.job, RunBatch):
            self._fail(task, "internal", "has lost the batch")
        elif is_repeated and (is_crash or has_hung):
            task.accusation = f"its worker process {reason} twice while computing the input"
            self._waiting.insert(0, task)
        elif is_repeated:
            self._fail(
                task,
                "overload",
                "probably has too little memory for this input: its worker process was killed"
                " twice",
            )
        else:
            task.has_crashed = is_cause and is_crash
            self._waiting.insert(0, task)
