"""The training thread of a node.

Networks and data stay in it; it exchanges only messages and arrays with the poll loop.

A job begins with the task `Prepare`, which makes the trainer for the node's role, and ends with
`Forget`. Each task in METHODS is a call of one of the trainer's methods. While it trains, the
trainer calls `_after_step`, which paces and cancels its steps.

Training yields to requests. On an emulated tier, a step takes `slowdown` times its duration on this
host, excluding time in which the tier computes for requests. On any tier, the thread lowers itself
to the lowest priority before its first step, if the system allows that.
"""

from __future__ import annotations

import importlib
import shutil
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.core.events import TrainingResult, TrainingTask
from drlctl.runtime.errors import DrlctlError, InvalidModel
from drlctl.runtime.host.durations import ShortestDurations
from drlctl.runtime.host.extras import make_extra_error
from drlctl.runtime.host.imports import import_for_good
from drlctl.runtime.host.job_thread import JobThread, lower_priority
from drlctl.runtime.training.access import TrainingAccess
from drlctl.runtime.training.central.tasks import CentralSteps, PackExamples, StoreExamples
from drlctl.runtime.training.common.parts import MAX_WEIGHTS_BYTES
from drlctl.runtime.training.common.tasks import (
    STEP,
    CancelTask,
    Evaluate,
    Forget,
    Prepare,
    Prepared,
    Save,
)
from drlctl.runtime.training.federated.tasks import (
    Aggregate,
    Decode,
    Encode,
    LocalSteps,
    RunStrategy,
    StepsTaken,
)
from drlctl.runtime.training.gossip.tasks import Assess, GossipSteps
from drlctl.runtime.training.secure.tasks import (
    AnswerMasking,
    Unmask,
)
from drlctl.runtime.training.split.tasks import SplitTask

LOWEST_PRIORITY = 19
REPORT_INTERVAL_S = 0.02
"""The minimum interval between reports of finished local steps.

It keeps fast steps from waking the poll loop each time.
"""
MAX_WAIT_S = 0.5
"""Maximum interval between checks whether the node stops.

Leaving the job interrupts the wait at once.
"""
MAX_TRIALS, TRIAL_S = 100, 0.5
"""Maximum number and duration of trial steps before a job's first step, on an emulated tier."""


METHODS: dict[type[TrainingTask], str] = {
    LocalSteps: "local_steps",
    Decode: "decode",
    Aggregate: "aggregate",
    Encode: "encode",
    RunStrategy: "run_strategy",
    Evaluate: "evaluate",
    Save: "save",
    GossipSteps: "gossip_steps",
    Assess: "assess",
    SplitTask: "answer",
    PackExamples: "pack",
    StoreExamples: "store",
    CentralSteps: "central_steps",
    AnswerMasking: "answer_masking",
    Unmask: "unmask",
}
"""Task -> the trainer's method for it."""


class Cancelled(Exception):
    """Stops local steps because their round is out of date, or the node is leaving the job."""


class TrainingWorker(JobThread[TrainingTask, TrainingResult]):
    """Runs training tasks one after another.

    `busy_s` returns the time that the node has computed for requests. `access` has the operator's
    permissions for training jobs.
    """

    def __init__(
        self, wake: Callable[[], None], busy_s: Callable[[], float], access: TrainingAccess
    ) -> None:
        super().__init__("trainer", self._try, wake)
        self._busy_s = busy_s
        self._access = access
        self.has_private_data = False
        """The owner's present limit, which may be newer than `access`."""
        self._leaving = threading.Event()
        """Set from the moment at which a Forget is queued until it is carried out."""
        self._awaited: set[int] = set()
        """Numbers of the queued and running tasks that are not cancelled.

        The poll loop's thread changes it in `submit`.
        """
        self._trainer: Any = None
        self._folder: Path | None = None
        self._slowdown = 1.0
        self._step_s = 0.0
        """The job's own duration of a local step, which overrides the slowdown; 0 for none."""
        self._steps = ShortestDurations()
        """The shortest duration of each kind of step on this host.

        An emulated tier takes `_slowdown` times as long.
        """
        self._step_began = (0.0, 0.0)
        """(`time.perf_counter()`, `busy_s()`) at the start of the current step."""
        self._task = TrainingTask()
        self._num_steps = 0
        self._reported_at_s = 0.0

    def submit(self, task: TrainingTask) -> None:
        """Queue a task, whose result will appear in `done`.

        Cancelling and leaving the job take effect at once.
        """
        if isinstance(task, CancelTask):
            self._awaited.discard(task.number)
            return
        if isinstance(task, Forget):
            self._leaving.set()
        self._awaited.add(task.number)
        super().submit(task)

    def _try(self, task: TrainingTask) -> TrainingResult | None:
        self._task = task
        try:
            result = self._run_task(task) or TrainingResult()
        except Cancelled:
            return None
        except (DrlctlError, OSError) as exc:
            result = TrainingResult(error=str(exc) or repr(exc))
        # users' code may raise anything, even SystemExit: the round fails, not the node.
        except BaseException as exc:  # noqa: BLE001
            result = TrainingResult(error=f"{type(exc).__name__}: {exc}")
        finally:
            self._awaited.discard(task.number)
        return replace(result, number=task.number)

    def _run_task(self, task: TrainingTask) -> TrainingResult | None:
        if isinstance(task, Prepare):
            return self._prepare(task)
        if isinstance(task, Forget):
            self._trainer = None
            self._leaving.clear()
            if task.erase and self._folder is not None and self._folder.is_dir():
                shutil.rmtree(self._folder)
            self._folder = None
            return None

        method = getattr(self._trainer, METHODS[type(task)])
        if not isinstance(task, LocalSteps | GossipSteps | SplitTask | CentralSteps):
            return method(task)

        self._num_steps = 0
        self._reported_at_s = time.perf_counter()
        lower_priority(LOWEST_PRIORITY)
        self._begin_step()
        began_s = time.perf_counter()
        done = method(task)
        if isinstance(task, LocalSteps):  # it times its steps without the compression
            return done
        return replace(done, compute_s=time.perf_counter() - began_s)

    def _prepare(self, task: Prepare) -> Prepared:
        # Only the job's last Prepare can have left a trainer, and only if it checked the data.
        task = replace(task, data=getattr(self._trainer, "data", None))
        self._trainer = None

        # Before any import, for every role.
        job = self._access.resolve(task.job, task.role, is_private=self.has_private_data)
        task = replace(task, job=job)
        self._folder = task.folder
        if task.role == "relay":  # it only forwards messages, so it needs no trainer
            return Prepared()

        self._slowdown = task.slowdown
        self._step_s = job.local.step_s
        self._steps = ShortestDurations()
        try:
            self._trainer, hardware = self._make_trainer(task)
        except ModuleNotFoundError as exc:
            raise make_extra_error("training on this node", "train") from exc

        prepared: Prepared = self._trainer.prepared
        num_bytes = np.dtype(np.float32).itemsize * (
            prepared.num_parameters + (0 if prepared.base is None else prepared.base.size)
        )
        if num_bytes > MAX_WEIGHTS_BYTES:
            raise InvalidModel(
                f"the weights take {num_bytes} bytes, expected at most {MAX_WEIGHTS_BYTES}; use a"
                " smaller network"
            )
        if self._slowdown > 1 and hasattr(self._trainer, "time_step"):
            self._time_first_steps(self._trainer.time_step)
        return replace(prepared, hardware=hardware)

    def _make_trainer(self, task: Prepare) -> tuple[Any, str]:
        """The trainer, and the name of its hardware.

        Its modules are imported here, so that a node without jobs needs none of them.
        """
        # A node that only averages needs no torch: an aggregating edge, and any server if the
        # clients have their own data.
        if task.role == "aggregator" or (task.job.data.is_own and task.role != "client"):
            averaging = importlib.import_module("drlctl.runtime.training.averaging")
            return averaging.make_server_trainer(task), ""

        import_for_good("torch")
        trainers = importlib.import_module("drlctl.runtime.training.trainers")
        if task.job.data.is_own:  # a client reads all its files
            # Not earlier: requests wait for the interpreter's lock while torch is loaded.
            lower_priority(LOWEST_PRIORITY)

        hardware, name = trainers.choose_hardware(task, self._access.train_on)
        importlib.import_module("torch").set_num_threads(hardware.threads)
        self._begin_step()
        return trainers.make_trainer(replace(task, hardware=hardware), self._after_step), name

    def _time_first_steps(self, step_s: Callable[[], float | None]) -> None:
        """Measure the duration of a step before the first one.

        The first step is slower because of cold caches, which `slowdown` would multiply. The
        fastest of many trial steps counts, because a busy host disturbs most of them.
        """
        until_s = time.perf_counter() + TRIAL_S
        for _ in range(MAX_TRIALS):
            if time.perf_counter() > until_s or (took_s := step_s()) is None:
                return
            self._steps.add(STEP, took_s)

    def _begin_step(self) -> None:
        self._step_began = (time.perf_counter(), self._busy_s())

    def _after_step(self, kind: str) -> None:
        """Wait until the emulated tier would have finished the step.

        Raises Cancelled if the round is out of date.

        `kind` is STEP for a local step, or names other work with a duration of its own, such as a
        gradient without a step.
        """
        began_s, busy_before_s = self._step_began
        shortest_s = self._steps.add(kind, time.perf_counter() - began_s)
        emulated_s = self._slowdown * shortest_s if self._slowdown > 1 else 0.0
        if kind == STEP:
            emulated_s = self._step_s or emulated_s

        while (
            not (self.stopping.is_set() or self._leaving.is_set())
            and self._task.number in self._awaited
        ):
            # Time for requests does not count.
            trained_s = time.perf_counter() - began_s - (self._busy_s() - busy_before_s)
            rest_s = emulated_s - max(trained_s, 0.0)
            if rest_s <= 0:
                self._begin_step()
                if kind == STEP:
                    self._num_steps += 1
                self._report_steps()
                return
            self._leaving.wait(min(rest_s, MAX_WAIT_S))
        raise Cancelled

    def _report_steps(self) -> None:
        """Report the finished steps at intervals; during an evaluation, as a sign of progress."""
        now_s = time.perf_counter()
        if isinstance(self._task, LocalSteps) and now_s - self._reported_at_s >= REPORT_INTERVAL_S:
            self._reported_at_s = now_s
            self.done.append(
                StepsTaken(
                    number=self._task.number,
                    round=self._task.order.round,
                    num_steps=self._num_steps,
                )
            )
            self._wake()
