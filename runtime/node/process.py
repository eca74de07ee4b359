"""The event loop of one node: sockets and threads around a state machine.

main.py builds a NodeLoop and runs it. One event loop serves ZeroMQ, HTTP and the state machine.
It calls `_step` when a socket is readable, a job has a result, an HTTP request is submitted, or a
Tick is due. A step

    1. passes each of these to the state machine as an event (`_handle`)
    2. performs the returned instructions: it sends messages, and gives slow work to the worker
       process and the threads in workers/
    3. sets the timer for the next Tick

Requests that arrive together share a step, and their jobs start when the last has been handled.
Each stage then runs with warm caches, and the jobs can form one batch.

Every second or two, the Tick also carries what only the process knows, such as its memory and its
traffic (`_do_chores`).
"""

from __future__ import annotations

import asyncio
import math
import os
import sys
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, closing
from pathlib import Path
from typing import Protocol

from msgspec.structs import replace

from drlctl.runtime.core import events
from drlctl.runtime.core.device.ledger import Ledger, load_ledger
from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.events import Event, Instruction
from drlctl.runtime.core.permissions import Permissions
from drlctl.runtime.core.policy import Fallback, PolicyStore
from drlctl.runtime.host.event_loop import Alarm, make_event_loop
from drlctl.runtime.host.limits import read_peak_memory_bytes
from drlctl.runtime.host.logs import log_state
from drlctl.runtime.host.signals import Terminated
from drlctl.runtime.messages import Outcome, StatusReport
from drlctl.runtime.messages.health import Condition
from drlctl.runtime.node.addresses import AddressFollower, LoopCalls
from drlctl.runtime.node.build import build_machine, configure_machine
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.dependencies import build_dependencies
from drlctl.runtime.node.emulation import EmulatedLinks
from drlctl.runtime.node.engine_report import EngineReport, report_engines
from drlctl.runtime.node.frontend_calls import FrontendCalls
from drlctl.runtime.node.ledger_saver import LedgerSaver
from drlctl.runtime.node.sockets import NodeSockets
from drlctl.runtime.node.workers.channel import Poll, StartSlots
from drlctl.runtime.node.workers.compute_worker import DelayLine
from drlctl.runtime.node.workers.provision import Provision
from drlctl.runtime.node.workers.release_loader import Configurator, ReleaseLoader
from drlctl.runtime.node.workers.supervisor import WorkerSupervisor
from drlctl.runtime.training.worker import TrainingWorker
from drlctl.runtime.transport.sockets import Context, Descriptor, Endpoint, Waker

MAX_ROUNDS = 16
"""Most messages that one step reads from each socket before HTTP gets its turn, and vice versa."""
CHORES_PERIOD_S = 0.9
"""The shortest time between two rounds of the periodic chores."""
CHORES_SLACK_S = 0.3
"""How long the chores then wait for a Tick that is due anyway, before they cause their own."""
BUSY_CHORES_PERIOD_S = 1.9
"""Replaces CHORES_PERIOD_S on a device that has had requests since the last round.

It reports no more often either.
"""
SPEEDS_PERIOD_S = 0.2
"""The shortest time between two readings of the node's speeds.

A device reads them only when a Tick is due, so that no request waits.
"""
UNUSED_SPEEDS_PERIOD_S = 4.0
"""Replaces SPEEDS_PERIOD_S on a device that has been unused since the last reading.

Such a device has neither computed, measured nor loaded anything.
"""
GRACE_S = 4.0
"""Longest time from SIGTERM to the exit. Accepted requests are finished in it."""
STOPPING_WAIT_S = 0.01
"""Longest wait for events while the node stops."""


class HealthObserver(Protocol):
    """Follows a node for its probes and status pages. Both methods must be quick."""

    def beat(self) -> None:
        """Called every second or two while the event loop runs, unless no worker process starts."""

    def update(self, status: StatusReport) -> None:
        """Take in the node's status.

        It is called when the node starts, falls sick, recovers or begins to stop, and by
        `NodeLoop.publish_status`.
        """


class Frontend(Protocol):
    """The HTTP server of a node."""

    address: str

    def attach(self, node: NodeLoop) -> AbstractContextManager[asyncio.AbstractEventLoop]:
        """Serve the node during the block, in which the node runs the server's event loop."""

    def close(self) -> None:
        """Stop serving."""


class NodeLoop:
    """Performs the instructions of a state machine, and passes events to it.

    Leaving the `with` block closes all threads and sockets.

    Args:
        config: The node's configuration.
        fallback: Decides on a device when its policy does not.
        health: Follows the node for its probes and status pages.
        policies: None if the node runs no learned policy.
        configurator: None if releases do not change the node's configuration.
    """

    def __init__(
        self,
        config: NodeConfig,
        fallback: Fallback | None = None,
        *,
        health: HealthObserver | None = None,
        policies: PolicyStore | None = None,
        configurator: Configurator | None = None,
    ) -> None:
        self._config = config
        self._configurator = configurator
        self._health = health
        self._on_outcome = configurator.on_outcome if configurator is not None else None
        self._stop_at_s = math.inf
        """The latest time of the exit; infinite until the node begins to stop."""
        self._num_stops = 0
        """Number of requests to stop. See `stop`."""
        self._next_chores_s = 0.0
        self._num_requests = 0
        """Accepted requests until the last round of chores."""
        self._speeds_at_s = -math.inf
        self._has_worked = False
        """Whether a job has begun or ended since the speeds were read at `_speeds_at_s`."""
        self._num_held = 0
        """The requests whose jobs wait for the event Drained."""
        self._engines_at_s = -math.inf
        self._links = EmulatedLinks(config)
        self._open(config, fallback, policies)

    def _open(
        self, config: NodeConfig, fallback: Fallback | None, policies: PolicyStore | None
    ) -> None:
        """Load the models, build the state machine, and start the threads and sockets."""
        with ExitStack() as stack:
            context = stack.enter_context(Context(config.keys))
            self._waker = stack.enter_context(closing(Waker()))
            wake = self._waker.wake

            self._workers = stack.enter_context(closing(WorkerSupervisor(config)))
            provision = Provision(config, self._workers)
            self._releases = ReleaseLoader(
                config, context, provision, policies, wake, configurator=self._configurator
            )
            stack.push(self._record_stop)
            stack.callback(self._releases.close)
            stack.callback(self._workers.close)  # first, because the loader may wait for it

            dependencies = build_dependencies(config, provision, fallback, self._releases.first())
            ledger = load_ledger(Path(config.ledger)) if config.ledger else Ledger()
            self._dependencies = replace(
                dependencies, ledger=ledger, measured_power=self._releases.power
            )
            self.machine = build_machine(config, self._dependencies)
            self.frontend_calls = FrontendCalls(self.machine, self._workers, self._step)
            self._saver = stack.enter_context(closing(LedgerSaver(ledger, config.ledger, wake)))

            self._permissions = Permissions(config.tier, context.keyring)
            silence_s = config.topology.silence_s
            sockets = NodeSockets(context, config.listen, self._permissions, silence_s)
            self._sockets = stack.enter_context(closing(sockets))

            self._start_computing()
            self.engines = self._read_engines()
            trainer = TrainingWorker(wake, self._workers.busy.measure_total_s, config.training)
            self._trainer = stack.enter_context(closing(trainer))
            self._delays = stack.enter_context(closing(DelayLine(wake)))
            self._parent = Descriptor(sys.stdin.fileno()) if config.exit_with_parent else None
            self._connect()
            calls = LoopCalls(self._handle, self._configure_machine, wake, self._run_aside)
            follower = AddressFollower(
                self.machine, sockets, context.keyring, self._configurator, calls
            )
            self._addresses = stack.enter_context(closing(follower))
            follower.start(config)
            self._stack = stack.pop_all()

    def _start_computing(self) -> None:
        """Let the worker process begin to take jobs."""
        first = next(iter(self.machine.node.models))
        emulated_slowdown = self._config.find_emulated_slowdown(first.full_reference_s)
        is_hurried = self._config.tier != "device" and self._releases.has_resumed
        self._workers.call(StartSlots(emulated_slowdown, is_hurried=is_hurried))

    def _run_aside(self, call: Callable[[], None]) -> None:
        self._loop.run_in_executor(None, call)

    def _configure(self, config: NodeConfig) -> None:
        """Take up a release's settings in place. The loader has applied them to the workers."""
        assert self._configurator is not None, "it has made them"
        self._config = config
        self._on_outcome = self._configurator.on_outcome
        self._sockets.silence_s = config.topology.silence_s
        self._configure_machine()

        self._links = EmulatedLinks(config)
        self._links.throttle(self.machine.node.throttle_bytes_per_s)
        self._links.use_neighbours(self.machine.node.peers.neighbours)
        self._delays.flush()  # or later messages could overtake those on the former links

        self._addresses.configure(config)
        log_state("the node has applied other settings", {})

    def _configure_machine(self) -> None:
        config = self._config
        if config.tier == "edge":  # it may have got or lost its cloud since the start
            up = self.machine.node.peers.up
            config = replace(config, upstream="" if up is None else up.name.decode())
        configure_machine(self.machine, config, self._dependencies, self._releases.full_reference_s)

    def _connect(self) -> None:
        """Watch the waker and the parent, and connect to the peers and the controller."""
        self._sockets.poller.add(self._waker)
        if self._parent is not None:
            self._sockets.poller.add(self._parent)
        for peer in self.machine.node.peers.by_name.values():
            self._sockets.add("up", peer.name)
        if self._config.controller:
            self._sockets.add("controller", self._config.controller.encode())

    @property
    def address(self) -> str:
        """Address on which it listens."""
        return self._sockets.router.address

    def __enter__(self) -> NodeLoop:
        return self

    def __exit__(self, *exc: object) -> None:
        self._stack.close()

    def _record_stop(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        """Record a deliberate end of the node, so that it does not count against its release."""
        if self._num_stops or isinstance(error, Terminated | KeyboardInterrupt):
            self._releases.record.stop()

    def _read_condition(self) -> Condition:
        """The node's faults, and the number of the membership that it has applied."""
        if self._configurator is None:
            condition = Condition()
        else:
            condition = self._configurator.condition
        if fault := self._workers.describe_health():
            condition.faults["restarts"] = fault
        if fault := self.engines.fault:
            condition.faults["provider"] = fault
        return condition

    def _read_engines(self) -> EngineReport:
        models = self.machine.node.models
        return report_engines(
            models.in_use, self._workers.status.engines, self._config.backend.urls
        )

    def stop(self) -> None:
        """End `run` when the accepted requests are answered; the second call ends it at once.

        Signal handlers and threads may call it.
        """
        self._num_stops += 1
        self._waker.wake()

    def run(
        self, frontend: Frontend | None = None, on_ready: Callable[[], None] | None = None
    ) -> None:
        """Process events, and the requests of `frontend`, until `stop` is called.

        From the call of `on_ready` on, requests are accepted.
        """
        self.machine.node.update_condition(self._read_condition(), time.perf_counter())
        with closing(make_event_loop()) if frontend is None else frontend.attach(self) as loop:
            if on_ready is not None:
                on_ready()
            while self._parent is not None and self._parent in self._sockets.poller.wait(0.0):
                self._read_parent()
                # Standard input may be a file, which an event loop cannot watch.
                if self._num_stops:
                    return

            self._loop = loop
            self._alarm = Alarm(loop, self._step)
            self._ended: asyncio.Future[None] = loop.create_future()
            self._workers.attach(loop, self._take_from_worker)
            first_tick = events.Tick(at_s=time.perf_counter(), speeds=self._workers.status.speeds)
            loop.call_soon(self._step, first_tick)
            loop.call_soon(self.publish_status)
            try:
                with self._sockets.poller.watch(loop, self._step):
                    loop.run_until_complete(self._ended)
            finally:
                self._ended.cancel()  # no further step, even after an interrupt
                self.frontend_calls.close()

    def throttle(self, bytes_per_s: int | None) -> None:
        """Set the bandwidth of the emulated uplink, from a task of the node's event loop.

        See `EmulatedLinks.throttle`. Messages that are queued at the old rate arrive now.
        """
        if bytes_per_s != self.machine.node.throttle_bytes_per_s:
            self.machine.node.throttle_bytes_per_s = bytes_per_s
            self._links.throttle(bytes_per_s)
            self._delays.flush()
            self._waker.wake()

    def _take_from_worker(self, event: Event) -> None:
        """Pass an event of the worker process to the state machine, or to `try_image`."""
        self._has_worked = True
        if isinstance(event, events.Inspected) and event.request_id < 0:
            self.frontend_calls.end_trial(event)
            return

        self._step(event)
        if isinstance(event, events.Tick) and event.is_sick is not None:
            self.publish_status()

    def _step(self, event: Event | None = None) -> None:
        """Handle the event, if any, and all else that is ready.

        Then set the timer for the next step. A request that may wait leaves the rest to a step
        that comes after the event loop's other ready tasks, which may have requests too.
        """
        if self._ended.done():
            return
        try:
            if event is not None:
                self._handle(event)
            if isinstance(event, events.Received) and 0 < self._num_held < MAX_ROUNDS:
                if self._num_held == 1:
                    self._loop.call_soon(self._step)
                return

            readable = self._sockets.poller.check_used() if event is None else []
            due_s = self._drain(readable)
        # `run` raises it; the event loop would only log it.
        except Exception as exc:  # noqa: BLE001
            self._ended.set_exception(exc)
            return

        self._alarm.set(due_s)

    def _drain(self, readable: list[Endpoint]) -> float:
        """Handle events until none is left, or for MAX_ROUNDS.

        Returns the time of the next step.
        """
        for rounds_left in reversed(range(MAX_ROUNDS)):
            for endpoint in readable:
                self._read(endpoint)
            if self._num_held and rounds_left and (readable := self._sockets.poller.check_used()):
                continue
            self._release_held()

            at_s = time.perf_counter()
            due_s = self._tick_if_due(at_s)
            if self._num_stops:
                due_s = min(due_s, at_s + STOPPING_WAIT_S)
                if self._is_done():
                    self._ended.set_result(None)
                    break

            readable = self._sockets.poller.check_used()  # last, as `Poller.watch` requires
            if not readable:
                return due_s
        return -math.inf

    def _release_held(self) -> None:
        """Let the state machine start the jobs of the requests that have arrived together."""
        if self._num_held:
            self._num_held = 0
            self._handle(events.Drained(at_s=time.perf_counter()))

    def _is_done(self) -> bool:
        """Whether the process may end, after `stop`. The first call tells the downstream nodes."""
        at_s = time.perf_counter()
        if self._stop_at_s == math.inf:
            self._stop_at_s = at_s + GRACE_S
            self._handle(events.Stop(at_s=at_s))
            self.publish_status()

        if self._num_stops > 1 or at_s >= self._stop_at_s:
            return True
        has_senders = bool(
            self._sockets.router.guard.num_connections or self.frontend_calls.has_requests
        )
        is_idle = self.machine.node.may_stop(at_s) or not has_senders
        return is_idle and self._delays.is_done

    # ------------------------------------------------------------ events

    def _read(self, endpoint: Endpoint) -> None:
        """Handle what has arrived at a readable endpoint."""
        if endpoint is self._waker:
            self._read_threads()
        elif endpoint is self._parent:
            self._read_parent()
        else:
            for event in self._sockets.read(endpoint):
                self._handle(event)

    def _read_parent(self) -> None:
        """Stop at once if standard input has ended, which means that the parent has."""
        if not os.read(sys.stdin.fileno(), 4096):
            self._num_stops += 2  # the second stop skips the grace period

    def _read_threads(self) -> None:
        """Collect what the other threads have left since they woke the loop."""
        self._waker.clear()
        self._has_worked = True
        while self._releases.done:
            loaded = self._releases.done.popleft()
            if loaded.has_applied_settings and isinstance(loaded.settings, NodeConfig):
                self._configure(loaded.settings)
            self._handle(replace(loaded, at_s=time.perf_counter()))

        while self._trainer.done:
            result = self._trainer.done.popleft()
            self._handle(events.TrainerDone(result=result, at_s=time.perf_counter()))

        self._addresses.read_announcements()
        while self._delays.released:
            self._send(self._delays.released.popleft())

    def _tick_if_due(self, at_s: float) -> float:
        """Pass a Tick to the state machine if one is due. Returns when the next one is."""
        due_s = self._find_next_tick_at_s()
        is_server = self._config.tier != "device"
        needs_speeds = is_server and at_s >= self._speeds_at_s + SPEEDS_PERIOD_S
        if at_s < due_s and not needs_speeds:
            return due_s

        self._tick(at_s)
        return self._find_next_tick_at_s()

    def _find_next_tick_at_s(self) -> float:
        return min(self.machine.next_tick_at_s, self._next_chores_s + CHORES_SLACK_S)

    def _tick(self, at_s: float) -> None:
        """Pass a Tick to the state machine, with the readings that are due."""
        # First, so that a peer whose large message is still moving does not count as silent.
        moving = self._sockets.report_moving(at_s)
        if self._links.is_used:
            moving += self._links.report_moving(self.machine.node.peers.active, at_s)
        for event in moving:
            self._handle(event)

        self._workers.watch(at_s)
        is_unused = self._config.tier == "device" and not self._has_worked
        speeds_period_s = UNUSED_SPEEDS_PERIOD_S if is_unused else SPEEDS_PERIOD_S
        if at_s >= self._speeds_at_s + speeds_period_s:
            self._poll_speeds(at_s)

        if at_s < self._next_chores_s:
            self._handle(events.Tick(at_s=at_s))
        else:
            self._do_chores(at_s)

    def _poll_speeds(self, at_s: float) -> None:
        """Ask the worker process for its status, and let it start the measurements that are due."""
        self._speeds_at_s = at_s
        self._has_worked = False

        node = self.machine.node
        is_resting = isinstance(self.machine, DeviceMachine) and self.machine.is_idle
        is_used_device = self._config.tier == "device" and node.counters["requests"] > 0
        is_needed = node.down.is_needed(at_s) or is_used_device
        may_repeat = not (is_resting or node.scheduler.is_busy)
        self._workers.poll(Poll(may_repeat=may_repeat, is_needed=is_needed))

    def _do_chores(self, at_s: float) -> None:
        """Do the periodic chores, and pass on a Tick with what only the process knows."""
        node = self.machine.node
        num_requests = node.counters["requests"]
        is_busy = self._config.tier == "device" and num_requests > self._num_requests
        self._num_requests = num_requests
        self._next_chores_s = at_s + (BUSY_CHORES_PERIOD_S if is_busy else CHORES_PERIOD_S)
        if self._engines_at_s < self._speeds_at_s:
            self._engines_at_s = self._speeds_at_s  # engines too rarely change without a job
            self.engines = self._read_engines()

        # First, so that it confirms no membership that is yet to be followed.
        condition = self._read_condition()
        self._addresses.follow(at_s)
        self._releases.tick(at_s)

        unmetered_address = self._config.controller if self._config.has_free_reports else ""
        tick = events.Tick(
            at_s=at_s,
            memory_bytes=read_peak_memory_bytes() + self._workers.status.memory_bytes,
            providers=self.engines.providers,
            traffic_bytes=self._sockets.count_traffic(unmetered_address),
            condition=condition,
        )
        self._handle(tick)

        if self._health is not None and self._workers.can_start:
            self._health.beat()
        self._saver.save_if_due(at_s, node.limits.goals.period_s)

    def publish_status(self) -> None:
        """Give the node's present status to its health observer.

        Only the node's event loop may call it.
        """
        if self._health is not None:
            self._health.update(self.machine.status(0, time.perf_counter()))

    # ------------------------------------------------------------ instructions

    def _handle(self, event: Event) -> None:
        """Pass an event to the state machine, and perform the instructions that follow."""
        if isinstance(event, events.Received):
            self._num_held += event.may_wait
            if self._links.is_used:
                self._links.note_message(event)
        for instruction in self.machine.handle(event):
            if not isinstance(instruction, events.Send):
                self._perform(instruction)
            elif self._links.is_used:
                self._send_over_emulated_link(instruction, event.at_s)
            else:
                self._send(instruction)

    def _send_over_emulated_link(self, send: events.Send, at_s: float) -> None:
        """Hold a message back until the time at which it would arrive."""
        arrives_at_s = self._links.schedule_arrival_s(send, at_s)
        if arrives_at_s > at_s:
            self._delays.hold(send, arrives_at_s)
        else:
            self._send(send)

    def _perform(self, instruction: Instruction) -> None:
        assert not isinstance(instruction, events.Send), "`_handle` sends"
        self._has_worked = True
        match instruction:
            case events.RestartLinks(client=client):
                self._links.restart(instruction)
                self._delays.drop(client)
            case events.Run() | events.RunBatch() | events.Inspect() | events.CodingJob():
                self._workers.submit(instruction)
            case events.CancelRun(worker=worker):
                self._cancel_run(worker)
            case events.LoadRelease() | events.KeepRelease() | events.DropModel():
                self._releases.submit(instruction)
            case events.KeepLimits():  # here, because the loader's thread may be in a long download
                self._releases.record.keep_limits(instruction.limits)
            case events.CancelLoad():
                self._releases.cancel()
            case events.Connect():
                self._sockets.connect(instruction)
                self._links.use_neighbours(self.machine.node.peers.neighbours)
            case events.CutOff(peer=peer):
                self._sockets.router.guard.cut_off(peer)
            case events.Note(text=text, details=details, level=level):
                log_state(text, details, level)
            case _:  # a TrainingTask
                self._trainer.has_private_data = self.machine.node.limits.has_private_data
                self._trainer.submit(instruction)

    def _cancel_run(self, worker: int) -> None:
        """Stop a worker's job. Its expected duration tells how long that may take."""
        job = self.machine.node.scheduler.pool.busy.get(worker)
        if job is None:
            return
        alone_s = job.capacity.slowdown.usual * job.work_s
        waiting_s = job.capacity.serial_fraction * job.competing_s
        self._workers.cancel(worker, alone_s + waiting_s)

    def _send(self, send: events.Send) -> None:
        """Deliver a message to the frontend or a socket. A refusal becomes an Undelivered event."""
        if send.peer == self.frontend_calls.peer and isinstance(send.message, Outcome):
            self.frontend_calls.reply(send.message, send.payload)
            is_sent = True
        else:
            is_sent = self._sockets.send(send)
        if self._on_outcome is not None and isinstance(send.message, Outcome):
            self._on_outcome(send.message)
        if not is_sent:
            at_s = time.perf_counter()
            self._handle(
                events.Undelivered(target=send.target, request_id=send.request_id, at_s=at_s)
            )
