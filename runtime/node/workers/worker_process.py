"""The program of a worker process, which holds a node's engines.

It does all of the node's decoding and inference.

Its threads share the weights and any accelerator. Each reads its own channel (channel.py), so a job
passes through no other thread. The process has no orderly exit: it is killed, or ends at once when
a channel closes.
"""

from __future__ import annotations

import gc
import itertools
import logging
import os
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NoReturn

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.artifacts.store import StoredModel
from drlctl.runtime.core.events import Decode, DropModel, Encode, Inspect, Run
from drlctl.runtime.energy.meter import measure_power
from drlctl.runtime.errors import InvalidImage, MissingFile, UnknownModel, describe_error
from drlctl.runtime.host.job_thread import lower_priority
from drlctl.runtime.host.limits import (
    count_usable_cores,
    read_peak_memory_bytes,
    return_free_memory,
)
from drlctl.runtime.inference.accelerators import (
    find_start_error,
    needs_new_process,
    silence_errors,
)
from drlctl.runtime.inference.engine import Engine, make_random_inputs
from drlctl.runtime.inference.sessions import Cancellation, RunCancelled
from drlctl.runtime.media.images import load_formats
from drlctl.runtime.messages import Status
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.workers.channel import (
    Call,
    CallReply,
    Channel,
    EngineStatus,
    Interrupt,
    Job,
    LoadModel,
    MeasurePower,
    Poll,
    StartSlots,
    Trial,
    TryProviders,
    WorkerStatus,
)
from drlctl.runtime.node.workers.compute_worker import ComputeWorker, classify_error
from drlctl.runtime.node.workers.input_inspector import Inspector
from drlctl.runtime.node.workers.speed_meter import SpeedMeter
from drlctl.runtime.node.workers.video_coder import VideoCoder
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD

log = logging.getLogger(__name__)

SETTLING_S = 5.0
"""Time after which a restarted worker measures its speed.

It serves at once, because requests wait for it.
"""
DEVICE_NICENESS = 5
"""A device computes with a lower priority than its event loop.

Else it reads acknowledgements late, and takes a fast link for slow.
"""
CHECK_PERIOD_S, CHECK_PAUSE_FACTOR = 2.0, 20
"""The shortest pause between two checks of backends and failed accelerators.

It is given in seconds, and as a multiple of a check's CPU time.
"""
CLEAR_ERRORS = (MemoryError, RunCancelled, UnknownModel, InvalidImage)
"""The errors of a job that say nothing about whether the machine can compute."""


def run_and_exit(function: Callable[..., object], *arguments: object) -> NoReturn:
    """Call a function, and then end the whole process.

    The exit handlers of the process from which it was forked do not run.
    """
    try:
        with suppress(ConnectionError):  # the node has ended
            function(*arguments)
    except Exception:
        log.exception("the worker process has failed")
    finally:
        os._exit(1)


def receive_socket(connection: socket.socket) -> socket.socket | None:
    """The socket that comes with the next byte, if any."""
    descriptors = socket.recv_fds(connection, 1, 1)[1]
    return socket.socket(fileno=descriptors[0]) if descriptors else None


def serve_node(connection: socket.socket) -> None:
    """Serve as the worker of the node at the other end of this socket.

    The node first sends the sockets of the other channels on it, and then its calls.
    """
    with suppress(OSError):  # when memory runs out, Linux then kills this process, and not the node
        Path("/proc/self/oom_score_adj").write_text("1000")
    control, *slots = iter(partial(receive_socket, connection), None)
    first = Channel(connection, NodeConfig)
    worker = _Worker(first.receive(), control, slots)
    calls = Channel(connection, Call)
    while True:
        call = calls.receive()
        try:
            reply = worker.answer(call)
        except Exception as exc:  # noqa: BLE001  # the errors of ONNX Runtime have no common base
            reply = CallReply(error=describe_error(exc), exit_code=getattr(exc, "exit_code", 1))
        calls.send(reply)


class _Worker:
    def __init__(
        self, config: NodeConfig, control: socket.socket, slots: list[socket.socket]
    ) -> None:
        self._config = config
        self._control = Channel(control, Poll | Interrupt)
        self._slots = slots
        self._engines: dict[str, Engine] = {}
        self._coder = VideoCoder()
        self._cancellations: list[dict[int, Cancellation]] = [{} for _ in slots]
        """By slot and number of the job.

        Whichever comes first, the job or its Interrupt, adds the entry.
        """
        self._inherited_bytes = read_peak_memory_bytes()
        self._has_dropped = False
        """Whether the memory of a dropped engine is yet to be returned to the system."""
        self._testable: set[str] = set()
        """The keys of the models that are known to take the input of a Trial."""
        self._broken: set[str] = set()
        """The keys of the models whose last Trial has failed."""
        self._lacks_files = False
        self._used: set[str] = set()
        """The execution providers that have computed in this process."""
        self._stuck: set[str] = set()
        """Those that the engines want, and that only a new process can start."""

    def answer(self, call: Call) -> CallReply:
        match call:
            case LoadModel():
                self._load(call)
                return CallReply()
            case Trial():
                self._try(call)
                return CallReply()
            case TryProviders():
                with silence_errors():  # the node's log has them already
                    errors = list(map(find_start_error, call.providers))
                return CallReply(error=errors[0] if all(errors) else "")
            case DropModel():
                self._engines.pop(call.key, None)
                self._has_dropped = True
                return CallReply()
            case MeasurePower():
                engine = self._engines[call.key]
                if engine.best_variant is None:
                    return CallReply()
                return CallReply(power=measure_power(_prepare_trial(engine, engine.best_variant)))
            case StartSlots():
                return CallReply(status=self._start(call))

    def _load(self, call: LoadModel) -> None:
        config = self._config
        manifest = call.manifest
        source = Path(call.folder) if call.folder else StoredModel(manifest, config.open_store())
        max_threads = config.machine.choose_threads(count_usable_cores())
        engine = self._engines.get(call.key) or Engine(
            source, config.machine.provider_order, max_threads, config.backend
        )
        if call.plan is not None:
            engine.compact = call.plan.compact
            engine.absent = call.plan.absent
            engine.variants = call.plan.variants
        if engine.manifest.version != manifest.version:
            raise UnknownModel(
                f"{call.folder} no longer has version {manifest.version}; restart the node"
            )
        if manifest.images is not None:
            load_formats()
        if call.is_recovery:
            self._engines[call.key] = engine  # even without its files, which may come back
            if engine.best_variant is not None:
                engine.load(engine.best_variant, *manifest.whole_segment)
            return
        if call.is_hurried:
            for variant in engine.variants:
                engine.load(variant, *manifest.whole_segment)
        elif config.preload:
            engine.preload(config.tier)
        self._engines[call.key] = engine

    def _try(self, call: Trial) -> None:
        engine = self._engines[call.key]
        if engine.best_variant is None:
            return
        if call.is_testable:
            self._testable.add(call.key)

        self._broken.add(call.key)
        engine.load(engine.best_variant, *engine.manifest.whole_segment)
        try:
            _prepare_trial(engine, engine.best_variant)()
        except Exception:
            if call.is_testable:
                raise
        self._broken.remove(call.key)

    def _diagnose(self, job: Run, error: Exception) -> Status:
        """The status of a failed job. If the node's own input fails too, the job is not to blame.

        The process then ends, because a new one may work, as after an error of a GPU's driver. The
        check takes one inference, so an invalid request costs at most twice as much as a valid one.
        """
        if isinstance(error, MissingFile):
            self._lacks_files = True
        has_stages = job.start < job.stop
        if isinstance(error, CLEAR_ERRORS) or not has_stages or job.model not in self._testable:
            return classify_error(error)

        engine = self._engines.get(job.model)
        try:
            if engine is not None and engine.best_variant is not None:
                _prepare_trial(engine, engine.best_variant)()
        except CLEAR_ERRORS:
            return classify_error(error)  # the trial says nothing about the machine
        except Exception:
            if job.model in self._broken:  # a new process has not helped
                return "internal"
            log.exception("the worker process ends, because %s fails with any input", job.model)
            os._exit(1)
        return classify_error(error)

    def _start(self, call: StartSlots) -> WorkerStatus:
        config = self._config
        if config.tier == "device" and call.emulated is None:
            lower_priority(DEVICE_NICENESS)  # new threads inherit it

        is_emulated = config.machine.emulated or call.emulated is not None
        max_batch = config.machine.batching.max_batch or (1 if is_emulated else None)
        self._meter = SpeedMeter(
            self._engines,
            config.tier,
            emulated=call.emulated,
            may_measure=config.preload,
            max_batch=max_batch,
        )
        if call.is_hurried:
            self._meter.begin_at_s = time.perf_counter() + SETTLING_S
        else:
            self._meter.measure_all()

        self._computer = ComputeWorker(self._engines, self._meter, self._diagnose)
        slots = [
            partial(self._serve_slot, *each)
            for each in zip(self._slots, self._cancellations, strict=True)
        ]
        for loop in (self._serve_control, self._check_providers, *slots):
            threading.Thread(target=run_and_exit, args=[loop]).start()
        return self._read_status(Poll())

    def _serve_slot(
        self, connection: socket.socket, cancellations: dict[int, Cancellation]
    ) -> None:
        channel = Channel(connection, Job)
        inspector = Inspector()
        for number in itertools.count(1):
            with cancellations.setdefault(number, Cancellation()):
                job = channel.receive()
                if isinstance(job, Inspect):
                    # The node has it.
                    channel.send(replace(inspector.inspect(job), payload=NO_PAYLOAD))
                elif isinstance(job, Encode | Decode):
                    channel.send(self._coder.perform(job))
                else:
                    channel.send(self._computer.perform(job))
            del job
            for ended in [each for each in list(cancellations) if each <= number]:
                del cancellations[ended]

    def _serve_control(self) -> None:
        while True:
            message = self._control.receive()
            if isinstance(message, Interrupt):
                self._cancellations[message.slot].setdefault(
                    message.number, Cancellation()
                ).cancel()
            else:
                has_dropped = self._has_dropped
                self._control.send(self._read_status(message))
                if has_dropped:  # only now has the meter forgotten the engine
                    self._has_dropped = False
                    gc.collect()
                    return_free_memory()

    def _read_status(self, poll: Poll) -> WorkerStatus:
        speeds = self._meter.report_speeds(
            time.perf_counter(), may_repeat=poll.may_repeat, is_needed=poll.is_needed
        )
        engines = {}
        for key, engine in self._engines.copy().items():
            if self._meter.has_measured(engine):
                self._testable.add(key)
            is_testable = key in self._testable
            engines[key] = EngineStatus(engine.list_providers(), engine.fallback, is_testable)
            self._used.update(*engines[key].providers.values())

        memory_bytes = max(0, read_peak_memory_bytes() - self._inherited_bytes)
        stuck = tuple(sorted(self._stuck))
        has_lost_device = not self._used.isdisjoint(stuck)
        status = WorkerStatus(
            engines, speeds, memory_bytes, self._lacks_files, stuck, has_lost_device
        )
        if status.lacks_files:
            self._lacks_files = False
        return status

    def _check_providers(self) -> None:
        took_s = 0.0
        while True:
            time.sleep(max(CHECK_PERIOD_S, CHECK_PAUSE_FACTOR * took_s))
            began_at_s = time.thread_time()
            for engine in list(self._engines.values()):
                engine.check()
                del engine  # it may be dropped before the next check
            self._stuck = self._find_stuck()
            self._coder.free_idle(time.perf_counter())
            took_s = time.thread_time() - began_at_s

    def _find_stuck(self) -> set[str]:
        """The providers that have never started, or that now fail even with a tiny graph.

        After errors such as an illegal address, all of CUDA's later calls fail in that process.
        Source: cudaError in the CUDA Runtime API.
        """
        engines = list(self._engines.values())
        stuck = {provider for engine in engines for provider in engine.list_missing()}
        retried = {provider for engine in engines for provider in engine.list_retried()}
        with silence_errors():
            return stuck | {each for each in retried if needs_new_process(find_start_error(each))}


def _prepare_trial(engine: Engine, variant: str) -> Callable[[], object]:
    inputs = make_random_inputs(engine.manifest.variants[variant], 0, np.random.default_rng(0))
    return partial(engine.run, variant, *engine.manifest.whole_segment, inputs)
