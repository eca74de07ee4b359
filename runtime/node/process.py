"""The process of one node: sockets and threads around a state machine.

    python -m drlctl.runtime.node --config node.json

Prints one JSON line when it is ready. Serves until SIGTERM or SIGINT, with `exit_with_parent` also
until its parent ends.

`run_node` builds a NodeLoop and runs it. One event loop serves ZeroMQ, HTTP and the state machine.
It calls `_step` when a socket is readable, a job has a result, an HTTP request is submitted, or a
Tick is due. A step

    1. passes each of these to the state machine as an event (`_handle`)
    2. performs the returned instructions: it sends messages, and gives slow work to the worker
       process and the threads in workers/
    3. sets the timer for the next Tick

Every second or two, the Tick also carries what only the process knows, such as its memory and its
traffic (`_tick`).
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import itertools
import math
import os
import secrets
import sys
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from typing import Any, Protocol

import msgspec
from msgspec.structs import replace

from drlctl.runtime.config.factories import import_from_here
from drlctl.runtime.core import events
from drlctl.runtime.core.device.ledger import Ledger, load_ledger, save_ledger
from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.events import Event, Instruction
from drlctl.runtime.core.peers.cloud_choice import CloudChoice
from drlctl.runtime.core.permissions import Permissions
from drlctl.runtime.core.policy import Fallback, PolicyStore
from drlctl.runtime.errors import DrlctlError, InvalidImage, PeerLost, SystemFailure
from drlctl.runtime.host.event_loop import make_event_loop
from drlctl.runtime.host.job_thread import JobThread
from drlctl.runtime.host.limits import read_peak_memory_bytes
from drlctl.runtime.host.logs import configure, log_state
from drlctl.runtime.host.platforms import require_posix
from drlctl.runtime.host.safe_text import make_printable_block
from drlctl.runtime.host.signals import Terminated, stop_on_signals
from drlctl.runtime.keys.keyring import Keyring, get_keys_dir
from drlctl.runtime.media.images import Frame
from drlctl.runtime.messages import Cancel, Outcome, StatusReport, Submit
from drlctl.runtime.messages.health import Condition
from drlctl.runtime.node.build import build_machine
from drlctl.runtime.node.config import NodeConfig, load_node_config
from drlctl.runtime.node.dependencies import build_dependencies, make_edge_trust
from drlctl.runtime.node.emulation import EmulatedLinks
from drlctl.runtime.node.sockets import NodeSockets
from drlctl.runtime.node.workers.channel import EngineStatus, Poll, StartSlots
from drlctl.runtime.node.workers.compute_worker import DelayLine
from drlctl.runtime.node.workers.fork_server import FORK_SERVER
from drlctl.runtime.node.workers.provision import Provision
from drlctl.runtime.node.workers.release_loader import Configurator, ReleaseLoader
from drlctl.runtime.node.workers.supervisor import WorkerSupervisor
from drlctl.runtime.training.worker import TrainingWorker
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD, Payload
from drlctl.runtime.transport.discovery import Announcer, Browser
from drlctl.runtime.transport.sockets import Context, Descriptor, Endpoint, Waker

MAX_ROUNDS = 16
"""Most messages that one step reads from each socket before HTTP gets its turn."""
CHORES_PERIOD_S, CHORES_SLACK_S = 0.9, 0.3
"""Shortest time between two rounds of the periodic chores, and how long they then wait for a Tick
that is due anyway.
"""
BUSY_CHORES_PERIOD_S = 1.9
"""The same for a device that has had requests since the last round.

It reports no more often either.
"""
SPEEDS_PERIOD_S = 0.2
"""Shortest time between two readings of the node's speeds.

A device reads them only when a Tick is due, so that no request waits.
"""
UNUSED_SPEEDS_PERIOD_S = 4.0
"""The same for a device that has neither computed, measured nor loaded anything since the last
reading.
"""
SAVE_PERIOD_S, SAVES_PER_PERIOD = 60.0, 200
"""Longest time between two saves of a device's ledger, and least number of saves per period of its
goals.

A crash loses later changes.
"""
GRACE_S = 4.0
"""Longest time from SIGTERM to the exit. Accepted requests are finished in it."""
STOPPING_WAIT_S = 0.01
"""Longest wait for events while the node stops."""
SWITCH_INTERVAL_S = 5e-4
"""Longest time for which a Python thread keeps the interpreter while others wait.

It is shorter than a stage takes.
"""


class HealthObserver(Protocol):
    """Follows a node for its probes and status pages. Both methods must be quick."""

    def beat(self) -> None:
        """Called every second or two while the event loop runs, unless no worker process starts."""

    def update(self, status: StatusReport) -> None:
        """Called when the node starts, falls sick, recovers or begins to stop, and by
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
    """

    def __init__(
        self,
        config: NodeConfig,
        fallback: Fallback | None = None,
        health: HealthObserver | None = None,
        on_outcome: Callable[[Outcome], None] | None = None,
        policies: PolicyStore | None = None,
        configurator: Configurator | None = None,
    ) -> None:
        """`on_outcome` gets each outcome, once sent. It must be quick.

        `policies`: None if the node runs no learned policy. `configurator`: None if releases do not
        change its configuration.
        """
        self._config = config
        self._configurator = configurator
        self._clouds = CloudChoice()
        self._health = health
        self._on_outcome = on_outcome
        self._announced: tuple[str, ...] = ()
        """Addresses of the edges that `_browser` has discovered on the local network."""
        self._in_keyring: tuple[str, ...] = ()
        """Addresses of the edges that the keyring lists."""
        self._stop_at_s = math.inf
        """The latest time of the exit; infinite until the node begins to stop."""
        self._num_stops = 0
        """Number of requests to stop. See `stop`."""
        self._next_chores_s = self._next_save_s = 0.0
        self._num_requests = 0
        """Accepted requests until the last round of chores."""
        self._speeds_at_s = -math.inf
        self._has_worked = False
        """Whether a job has begun or ended since the speeds were read at `_speeds_at_s`."""
        self._timer: asyncio.Handle | None = None
        self._frontend_peer = secrets.token_bytes(16)
        """The frontend's id among the peers.

        Peers on a socket may choose their own ids, but cannot guess this one.
        """
        self._request_ids = itertools.count()
        self._replies: dict[int, asyncio.Future[tuple[Outcome, Payload]]] = {}
        """The frontend's requests in progress, by id."""
        self._trials: dict[int, asyncio.Future[events.Inspected]] = {}
        """The calls of `try_image` in progress.

        Their ids are negative, unlike those of requests.
        """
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
            self._browser = (
                stack.enter_context(closing(Browser(make_edge_trust(config), wake)))
                if config.discover
                else None
            )
            self._keyring = (
                Keyring(Path(config.keys or get_keys_dir())) if config.edges_in_keyring else None
            )
            self._workers = stack.enter_context(closing(WorkerSupervisor(config)))
            provision = Provision(config, self._workers)
            self._releases = ReleaseLoader(
                config, context, provision, policies, wake, configurator=self._configurator
            )
            stack.push(self._record_stop)
            stack.callback(self._releases.close)
            stack.callback(self._workers.close)  # first, because the loader may wait for it
            dependencies = build_dependencies(config, provision, fallback, self._releases.first())
            if self._releases.power is not None:  # a measured power replaces the configured one
                config = replace(
                    config, topology=replace(config.topology, compute_power=self._releases.power)
                )
            self._ledger = load_ledger(Path(config.ledger)) if config.ledger else Ledger()
            """A device's accounts for its goals, and its audit results.

            The state machine changes them, and this loop saves them.
            """
            self.machine = build_machine(config, replace(dependencies, ledger=self._ledger))
            self._start_saver(stack)
            self._allowed_keys = context.keyring
            self._permissions = Permissions(config.tier, context.keyring)
            self._sockets = stack.enter_context(
                closing(
                    NodeSockets(
                        context, config.listen, self._permissions, config.topology.silence_s
                    )
                )
            )
            self._start_computing()
            self._trainer = stack.enter_context(
                closing(TrainingWorker(wake, self._workers.busy.measure_total_s, config.training))
            )
            self._delays = stack.enter_context(closing(DelayLine(wake)))
            self._parent = Descriptor(sys.stdin.fileno()) if config.exit_with_parent else None
            self._connect()
            if config.announce and context.keyring is not None:
                stack.callback(Announcer(self.address, context.keyring.own).close)
            self._stack = stack.pop_all()

    def _start_computing(self) -> None:
        spec = self.machine.node.spec
        if spec.slowdown > 1 or spec.time_factor != 1:
            emulated = spec.slowdown / spec.time_factor  # the slowdown of the tier's usual machine
        else:
            emulated = None
        self._workers.call(
            StartSlots(emulated, is_hurried=spec.tier != "device" and self._releases.has_resumed)
        )

    def _start_saver(self, stack: ExitStack) -> None:
        save = partial(save_ledger, Path(self._config.ledger))
        stack.callback(self._save_ledger, save)  # once more, after the thread has ended
        self._saver = stack.enter_context(
            closing(JobThread[dict[str, object], None]("ledger", save, self._waker.wake))
        )

    def _connect(self) -> None:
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
        """Tell the release record if the node ends on purpose, so that this end does not count
        against its release.
        """
        if self._num_stops or isinstance(error, Terminated | KeyboardInterrupt):
            self._releases.record.stop()

    def list_providers(self) -> dict[str, tuple[str, ...]]:
        """`model/variant` -> the execution providers that compute its loaded segments."""
        return {
            f"{name}/{variant}": used
            for name, engine in self._in_use.items()
            for variant, used in engine.providers.items()
        }

    @property
    def _in_use(self) -> dict[str, EngineStatus]:
        engines = self._workers.status.engines
        return {
            name: engines.get(hosted.key, EngineStatus())
            for name, hosted in self.machine.node.models.in_use.items()
        }

    def _read_condition(self) -> Condition:
        """The node's faults, and the number of the membership that it has applied, for its reports."""
        if self._configurator is None:
            condition = Condition()
        else:
            condition = self._configurator.condition
        if fault := self._workers.describe_health():
            condition.faults["restarts"] = fault
        if self._fallbacks:
            condition.faults["provider"] = (
                f"has fallen back: {'; '.join(self._fallbacks)}; see its log"
            )
        return condition

    def _read_engines(self) -> None:
        """Read the engines' providers and fallbacks.

        Like the speeds, they rarely change without a job.
        """
        self._engines_at_s = self._speeds_at_s
        self._providers = self.list_providers()
        self._fallbacks = [
            f"for {name}, {text}"
            for name, engine in self._in_use.items()
            if (text := engine.fallback)
        ]
        unknown = self._config.backend.urls.keys() - {"", *self._in_use}
        self._fallbacks += [
            f"--backend names {name}, which is no model of the site" for name in unknown
        ]

    def _follow_membership(self, at_s: float) -> None:
        """Follow changes of the site's addresses: those of the edges in the keyring, of the
        controller, and of an edge's cloud.
        """
        if self._keyring is not None and self._keyring.list_edges() != self._in_keyring:
            self._in_keyring = self._keyring.list_edges()
            self._tell_edges()
        if self._configurator is None:
            return

        ends = self._sockets.redirect(
            "controller", self._config.controller.encode(), self._configurator.controller
        )
        if self._config.tier == "edge" and (up := self.machine.node.peers.up) is not None:
            ends += self._sockets.redirect(
                "up",
                up.name,
                self._clouds.choose(self._configurator.upstreams, up.takes_work, at_s),
            )

        for event in ends:
            self._handle(event)

    def _drop_revoked(self, at_s: float) -> None:
        """Tell a server which of the members whose requests it has have lost their key."""
        if self._allowed_keys is None or isinstance(self.machine, DeviceMachine):
            return
        for member in self.machine.list_members():
            if not self._allowed_keys.has_name(member):
                self._handle(events.Revoked(member=member, at_s=at_s))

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
        self._read_engines()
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
            self._ended: asyncio.Future[None] = loop.create_future()
            self._workers.attach(loop, self._take_from_worker)
            loop.call_soon(
                self._step,
                events.Tick(at_s=time.perf_counter(), speeds=self._workers.status.speeds),
            )
            loop.call_soon(self.publish_status)
            try:
                with self._sockets.poller.watch(loop, self._step):
                    loop.run_until_complete(self._ended)
            finally:
                self._ended.cancel()  # no further step, even after an interrupt
                awaited: list[asyncio.Future[Any]] = [
                    *self._replies.values(),
                    *self._trials.values(),
                ]
                for reply in awaited:
                    if not reply.done():
                        reply.set_exception(PeerLost("the device has stopped"))

    async def submit(
        self, submit: Submit, payload: Payload, began_at_s: float, lag_s: float
    ) -> tuple[Outcome, Payload]:
        """Hand a request to the state machine, from a task of the node's event loop.

        Cancelling the task cancels the request.

        The request gets a new id, and its deadline counts from `began_at_s`. Since then, it has
        waited `lag_s` for the event loop. Raises PeerLost if the node ends first.
        """
        if self._ended.done():
            raise PeerLost("the device has stopped")
        request_id = next(self._request_ids)
        reply = self._replies[request_id] = self._loop.create_future()
        try:
            waited_s = time.perf_counter() - began_at_s
            self._take_from_frontend(
                replace(submit, request_id=request_id, waited_s=waited_s), payload, lag_s
            )
            return await reply
        finally:
            del self._replies[request_id]
            if reply.cancelled():
                self._take_from_frontend(Cancel(request_id=request_id), NO_PAYLOAD)

    def make_room(self) -> bool:
        """End a request of the frontend that has waited too long. Returns whether there was one."""
        requests = self.machine.node.pipeline.requests
        num_before = len(requests)
        self._step(events.FrontendFull(peer=self._frontend_peer, at_s=time.perf_counter()))
        return len(requests) < num_before

    async def try_image(self, file: Payload, framing: tuple[int, Frame] | None) -> None:
        """Let the worker process read an image's header, or with `framing` decode it.

        Raises InvalidImage if that fails or crashes it, and SystemFailure if it cannot tell.
        """
        number = -1 - next(self._request_ids)
        self._trials[number] = trial = self._loop.create_future()
        self._workers.submit(
            events.Inspect(
                request_id=number, payload=file, framing=framing, thumbnail_side=1 if framing else 0
            )
        )
        try:
            inspected = await trial
            if inspected.error:
                raise InvalidImage(inspected.error)
            if inspected.is_skipped:
                raise SystemFailure("the device cannot check the image; see `drlctl status`")
        finally:
            del self._trials[number]
            self._workers.withdraw(number)

    def throttle(self, bytes_per_s: int | None) -> None:
        """Call `EmulatedLinks.throttle`, from a task of the node's event loop.

        Messages that are queued at the old rate arrive now.
        """
        if bytes_per_s != self.machine.node.throttle_bytes_per_s:
            self.machine.node.throttle_bytes_per_s = bytes_per_s
            self._links.throttle(bytes_per_s)
            self._delays.flush()
            self._waker.wake()

    def _take_from_frontend(
        self, message: Submit | Cancel, payload: Payload, lag_s: float | None = None
    ) -> None:
        event = events.Received(
            source="down",
            peer=self._frontend_peer,
            message=message,
            payload=payload,
            num_bytes=0,
            at_s=time.perf_counter(),
            lag_s=lag_s,
        )
        self._step(event)

    def _take_from_worker(self, event: Event) -> None:
        self._has_worked = True
        if not isinstance(event, events.Inspected) or event.request_id >= 0:
            self._step(event)
        elif (trial := self._trials.get(event.request_id)) is not None and not trial.done():
            trial.set_result(event)
        if isinstance(event, events.Tick) and event.is_sick is not None:
            self.publish_status()

    def _step(self, event: Event | None = None) -> None:
        """Handle the event, if any, and all else that is ready.

        Then set the timer for the next step.
        """
        if self._ended.done():
            return
        try:
            if event is not None:
                self._handle(event)
            due_s = self._drain(self._sockets.poller.wait(0.0) if event is None else [])
        # `run` raises it; the event loop would only log it.
        except Exception as exc:  # noqa: BLE001
            self._ended.set_exception(exc)
            return

        if self._timer is not None:
            self._timer.cancel()
        wait_s = max(0.0, due_s - time.perf_counter())
        self._timer = self._loop.call_later(math.ceil(wait_s * 1000) / 1000, self._step)

    def _drain(self, readable: list[Endpoint]) -> float:
        """Handle events until none is left, or for MAX_ROUNDS.

        Returns the time of the next step.
        """
        for _ in range(MAX_ROUNDS):
            for endpoint in readable:
                if endpoint is self._waker:
                    self._read_threads()
                elif endpoint is self._parent:
                    self._read_parent()
                else:
                    for event in self._sockets.read(endpoint):
                        self._handle(event)

            at_s = time.perf_counter()
            due_s = min(self.machine.next_tick_at_s, self._next_chores_s + CHORES_SLACK_S)
            if at_s >= due_s or (
                self._config.tier != "device" and at_s >= self._speeds_at_s + SPEEDS_PERIOD_S
            ):
                self._tick(at_s)
                due_s = min(self.machine.next_tick_at_s, self._next_chores_s + CHORES_SLACK_S)
            if self._num_stops:
                due_s = min(due_s, at_s + STOPPING_WAIT_S)
                if self._is_done():
                    self._ended.set_result(None)
                    break

            readable = self._sockets.poller.wait(0.0)  # last, as `Poller.watch` requires
            if not readable:
                return due_s
        return -math.inf

    def _is_done(self) -> bool:
        """Whether the process may end, after `stop`. The first call tells the downstream nodes."""
        at_s = time.perf_counter()
        if self._stop_at_s == math.inf:
            self._stop_at_s = at_s + GRACE_S
            self._handle(events.Stop(at_s=at_s))
            self.publish_status()
        is_idle = self.machine.node.may_stop(at_s) or not (
            self._sockets.router.guard.num_connections or self._replies
        )
        return self._num_stops > 1 or at_s >= self._stop_at_s or (is_idle and self._delays.is_done)

    # ------------------------------------------------------------ events

    def _read_parent(self) -> None:
        """The end of standard input means that the parent has ended.

        Two stops end the node at once.
        """
        self._num_stops += 0 if os.read(sys.stdin.fileno(), 4096) else 2

    def _read_threads(self) -> None:
        self._waker.clear()
        self._has_worked = True
        while self._releases.done:
            self._handle(replace(self._releases.done.popleft(), at_s=time.perf_counter()))

        while self._trainer.done:
            self._handle(
                events.TrainerDone(result=self._trainer.done.popleft(), at_s=time.perf_counter())
            )

        if self._browser is not None and self._browser.addresses is not self._announced:
            self._announced = self._browser.addresses
            self._tell_edges()

        while self._delays.released:
            self._send(self._delays.released.popleft())

    def _tell_edges(self) -> None:
        self._handle(
            events.Announced(
                addresses=(*self._in_keyring, *self._announced), at_s=time.perf_counter()
            )
        )

    def _tick(self, at_s: float) -> None:
        """Pass a Tick to the state machine, with the readings that are due."""
        moving = self._sockets.report_moving(at_s)
        if self._links.is_used:
            moving += self._links.report_moving(self.machine.node.peers.active, at_s)

        for event in moving:
            self._handle(event)
        self._workers.watch(at_s)
        is_unused = self._config.tier == "device" and not self._has_worked
        if at_s >= self._speeds_at_s + (UNUSED_SPEEDS_PERIOD_S if is_unused else SPEEDS_PERIOD_S):
            self._speeds_at_s = at_s
            self._has_worked = False
            node = self.machine.node
            is_resting = isinstance(self.machine, DeviceMachine) and self.machine.is_idle
            is_needed = node.down.is_needed(at_s) or (
                self._config.tier == "device" and node.counters["requests"] > 0
            )
            self._workers.poll(
                Poll(may_repeat=not (is_resting or node.scheduler.is_busy), is_needed=is_needed)
            )
        if at_s < self._next_chores_s:
            self._handle(events.Tick(at_s=at_s))
            return

        num_requests = self.machine.node.counters["requests"]
        is_busy = self._config.tier == "device" and num_requests > self._num_requests
        self._num_requests = num_requests
        self._next_chores_s = at_s + (BUSY_CHORES_PERIOD_S if is_busy else CHORES_PERIOD_S)
        if self._engines_at_s < self._speeds_at_s:
            self._read_engines()

        # First, so that it confirms no membership that is yet to be followed.
        condition = self._read_condition()
        self._follow_membership(at_s)
        self._drop_revoked(at_s)
        self._releases.tick(at_s)
        if self._browser is not None:
            # The first report is the node's own.
            self._browser.has_edge = len(self.machine.node.collect_telemetry(at_s)) > 1

        self._handle(
            events.Tick(
                at_s=at_s,
                memory_bytes=read_peak_memory_bytes() + self._workers.status.memory_bytes,
                providers=self._providers,
                traffic_bytes=self._sockets.count_traffic(
                    self._config.controller if self._config.has_free_reports else ""
                ),
                condition=condition,
            )
        )
        if self._health is not None and self._workers.can_start:
            self._health.beat()
        if at_s >= self._next_save_s or self._ledger.has_news:
            self._next_save_s = at_s + min(
                SAVE_PERIOD_S, self.machine.node.limits.goals.period_s / SAVES_PER_PERIOD
            )
            self._save_ledger(self._saver.submit)

    def _save_ledger(self, save: Callable[[dict[str, object]], None]) -> None:
        self._ledger.has_news = False
        if self._config.ledger and self._ledger.is_needed:
            save(msgspec.to_builtins(self._ledger))

    def publish_status(self) -> None:
        """Give the node's present status to its health observer.

        Only the node's event loop may call it.
        """
        if self._health is not None:
            self._health.update(self.machine.status(0, time.perf_counter()))

    # ------------------------------------------------------------ instructions

    def _handle(self, event: Event) -> None:
        if self._links.is_used and isinstance(event, events.Received):
            self._links.note_message(event)
        for instruction in self.machine.handle(event):
            if not isinstance(instruction, events.Send):
                self._perform(instruction)
            elif (
                self._links.is_used
                and (arrives_at_s := self._links.schedule_arrival_s(instruction, event.at_s))
                > event.at_s
            ):
                self._delays.hold(instruction, arrives_at_s)
            else:
                self._send(instruction)

    def _perform(self, instruction: Instruction) -> None:
        assert not isinstance(instruction, events.Send), "`_handle` sends"
        self._has_worked = True
        match instruction:
            case events.RestartLinks(client=client):
                self._links.restart(instruction)
                self._delays.drop(client)
            case events.Run() | events.RunBatch() | events.Inspect():
                self._workers.submit(instruction)
            case events.CancelRun(worker=worker):
                if job := self.machine.node.scheduler.pool.busy.get(worker):
                    waiting_s = job.capacity.serial_fraction * job.competing_s
                    self._workers.cancel(
                        worker, job.capacity.slowdown.usual * job.work_s + waiting_s
                    )
            case events.LoadRelease() | events.KeepRelease() | events.DropModel():
                self._releases.submit(instruction)
            case events.KeepLimits():  # here, because the loader's thread may be in a long download
                self._releases.record.keep_limits(instruction.limits)
            case events.CancelLoad():
                self._releases.cancel()
            case events.Connect():
                self._sockets.connect(instruction)
            case events.CutOff(peer=peer):
                self._sockets.router.guard.cut_off(peer)
            case events.Note(text=text, details=details, level=level):
                log_state(text, details, level)
            case _:  # a TrainingTask
                self._trainer.has_private_data = self.machine.node.limits.has_private_data
                self._trainer.submit(instruction)

    def _send(self, send: events.Send) -> None:
        if send.peer == self._frontend_peer and isinstance(send.message, Outcome):
            reply = self._replies.get(send.message.request_id)
            if reply is not None and not reply.done():
                reply.set_result((send.message, send.payload))
            is_sent = True
        else:
            is_sent = self._sockets.send(send)
        if self._on_outcome is not None and isinstance(send.message, Outcome):
            self._on_outcome(send.message)
        if not is_sent:
            self._handle(
                events.Undelivered(
                    target=send.target, request_id=send.request_id, at_s=time.perf_counter()
                )
            )


def run_node(
    config: NodeConfig,
    fallback: Fallback | None = None,
    health: HealthObserver | None = None,
    frontend: Frontend | None = None,
    on_outcome: Callable[[Outcome], None] | None = None,
    policies: PolicyStore | None = None,
    configurator: Configurator | None = None,
) -> int:
    """Run one node until it is stopped.

    Returns the exit code of the process. The arguments are those of NodeLoop and its `run`.
    """
    require_posix()
    FORK_SERVER.start()
    if config.training.networks or config.training.strategies:
        import_from_here(last=True)

    with (
        NodeLoop(config, fallback, health, on_outcome, policies, configurator) as node,
        stop_on_signals(node.stop),
    ):
        ready = {
            "ready": True,
            "name": config.name,
            "tier": config.tier,
            "address": node.address,
            "http": frontend.address if frontend is not None else None,
            "pid": os.getpid(),
            "providers": node.list_providers(),
        }
        sys.setswitchinterval(SWITCH_INTERVAL_S)
        gc.collect()

        # Objects that exist now live until the end, and the garbage collector can skip them.
        gc.freeze()
        node.run(frontend, partial(_print_line, ready))

    # After a training job, collecting the objects of torch would delay the exit by a second.
    gc.freeze()
    return 0


def _print_line(value: object) -> None:
    with suppress(OSError):  # it may go to a full disk
        sys.stdout.write(msgspec.json.encode(value).decode() + "\n")
        sys.stdout.flush()


def read_config_option() -> NodeConfig:
    """The configuration in the file that the command line names. Raises InvalidConfig."""
    parser = argparse.ArgumentParser(description="Run one node.")
    parser.add_argument("--config", type=Path, required=True, help="JSON file of a NodeConfig")
    return load_node_config(parser.parse_args().config)


def main() -> int:
    """Run one node. Its fallback is device-only."""
    configure()
    try:
        return run_node(read_config_option())
    except DrlctlError as exc:
        sys.stderr.write(f"error: {make_printable_block(str(exc))}\n")
        return exc.exit_code
