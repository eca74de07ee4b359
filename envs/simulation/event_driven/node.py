"""A simulated node: a state machine whose instructions take virtual time.

The state machine is the same as in a live node. It does no I/O: it takes an event, and returns
instructions such as `Send` or `Run`. This module carries them out by scheduling their results on
the virtual clock, as later events. A `Tick` is the machine's timer.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable

import numpy as np
from msgspec.structs import replace

from drlctl.envs.simulation.event_driven.clock import Clock
from drlctl.envs.simulation.event_driven.inspector import SimulatedInspector
from drlctl.envs.simulation.event_driven.payload import SimulatedPayload
from drlctl.envs.simulation.event_driven.video import SimulatedCoder
from drlctl.envs.simulation.event_driven.worker import Worker
from drlctl.runtime.core import events
from drlctl.runtime.core.events import (
    Computed,
    ComputedBatch,
    Event,
    Instruction,
    Received,
    Send,
    Source,
    Tick,
)
from drlctl.runtime.energy import thermal
from drlctl.runtime.errors import SystemFailure
from drlctl.runtime.messages import Message, Work
from drlctl.runtime.node.build import Machine
from drlctl.runtime.node.emulation import EmulatedLinks
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD, Payload


class VirtualNode(ABC):
    """Sends events and Ticks to a state machine in virtual time.

    Subclasses perform its instructions.
    """

    def __init__(self, clock: Clock, machine: Machine) -> None:
        self.machine = machine
        self._clock = clock
        # The time of the scheduled Tick that counts; infinite if there is none.
        self._tick_s = np.inf

    def use_neighbours(self, names: Iterable[str]) -> None:
        """Let a device share with these others. Their names are their addresses."""
        addresses = {name: name for name in names}
        self.handle(events.NeighboursNamed(addresses=addresses, at_s=self._clock.now_s))

    def receive(
        self,
        source: Source,
        peer: bytes,
        message: Message,
        payload: Payload = NO_PAYLOAD,
        num_bytes: int = 0,
    ) -> None:
        """Handle a message that arrives now."""
        self.handle(
            Received(
                source=source,
                message=message,
                payload=payload,
                num_bytes=num_bytes,
                at_s=self._clock.now_s,
                peer=peer,
                is_from_neighbour=source == "down" and peer in self.machine.node.peers.neighbours,
            )
        )

    def handle(self, event: Event) -> None:
        """Handle an event, and execute the resulting instructions."""
        for instruction in self.machine.handle(event):
            self._perform(instruction)
        due_s = self.machine.next_tick_at_s
        if due_s < self._tick_s:
            self._tick_s = due_s
            self._clock.at(due_s, self._tick, due_s)

    def _tick(self, due_s: float) -> None:
        """Send a Tick to the state machine, unless it now needs one at another time."""
        if due_s != self._tick_s:
            return
        self._tick_s = np.inf
        if self.machine.next_tick_at_s <= self._clock.now_s:
            self.handle(Tick(at_s=self._clock.now_s))
        else:
            self._tick_s = self.machine.next_tick_at_s
            self._clock.at(self._tick_s, self._tick, self._tick_s)

    @abstractmethod
    def _perform(self, instruction: Instruction) -> None:
        """Execute one instruction of the state machine."""


class SimulatedNode(VirtualNode):
    """Executes a state machine's instructions in virtual time.

    runtime/node/process.py does the same in real time.
    """

    def __init__(
        self,
        clock: Clock,
        machine: Machine,
        links: EmulatedLinks,
        worker: Worker,
        inspector: SimulatedInspector,
    ) -> None:
        super().__init__(clock, machine)
        self.links = links
        self.receivers: dict[tuple[Source, bytes], tuple[SimulatedNode, Source, bytes]] = {}
        """Target and peer of a Send -> the receiving node, and the source and peer that it sees."""
        self.client: Callable[[Send], None] | None = None
        """Receives a device's messages to its client."""
        self.interrupt: Callable[[float], None] | None = None
        """Pauses a training job.

        It is called whenever a run starts or is cancelled, with the end of the last run.
        """
        self.coder: SimulatedCoder | None = None
        """Its video codecs, if the requests are frames."""
        self._coded: deque[events.Coded] = deque()
        """Their results, which come before any other event."""
        self.first_step = 0
        """Where it starts in the profile's speed trace."""
        self.heat = thermal.make_heat(thermal.NO_THROTTLING, 1, 0.0)
        """An episode replaces it by that of the node's own machine."""
        self.neighbours: tuple[str, ...] = ()
        """The devices with which it shares once it has begun."""
        self._worker = worker
        self._inspector = inspector
        self._running: dict[int, Computed | ComputedBatch] = {}
        """Worker -> the event with which its job will end."""
        self._tick_s = -np.inf  # so that no Tick is scheduled before `begin`

    def begin(self, memory_bytes: int) -> None:
        """Start the node."""
        self._tick_s = np.inf
        if self.neighbours:
            self.links.use_neighbours(map(str.encode, self.neighbours))
            self.use_neighbours(self.neighbours)
        self.handle(Tick(at_s=self._clock.now_s, memory_bytes=memory_bytes))

    def handle(self, event: Event) -> None:
        """Handle an event.

        The emulated links see each received message first, and report their progress before each
        Tick.
        """
        if isinstance(event, Received):
            self.links.note_message(event)
            # A failover may have changed the partition points.
            if isinstance(event.message, Work) and isinstance(event.payload, SimulatedPayload):
                event.payload.simulated_input.decision = event.message.decision
        elif isinstance(event, Tick):
            for moving in self.links.report_moving(self.machine.node.peers.active, event.at_s):
                super().handle(moving)
        super().handle(event)
        while self._coded:
            super().handle(self._coded.popleft())

    def _perform(self, instruction: Instruction) -> None:
        now_s = self._clock.now_s
        match instruction:
            case Send():
                self._deliver(instruction)
            case events.Run():
                self._compute(self._worker.compute(instruction, now_s, self.first_step, self.heat))
            case events.RunBatch():
                self._compute(
                    self._worker.compute_batch(instruction, now_s, self.first_step, self.heat)
                )
            case events.CancelRun(worker=worker):
                self._cancel(worker)
            case events.Inspect() | events.Encode() | events.Decode():
                self._prepare_input(instruction)
            case events.RestartLinks():
                self.links.restart(instruction)
            case events.Connect():
                pass  # all edges are connected
            case events.Note(level="error"):
                raise SystemFailure(f"{instruction.text}: {instruction.details}")
            case events.Note():
                pass
            case _:
                raise SystemFailure(
                    f"the simulator does not support the instruction {type(instruction).__name__}"
                )

    def _prepare_input(self, job: events.Inspect | events.Encode | events.Decode) -> None:
        """Perform a job that occupies no worker."""
        if isinstance(job, events.Inspect):
            inspected = self._inspector.inspect(job, self._clock.now_s)
            self._clock.at(inspected.at_s, self.handle, inspected)
        else:
            assert self.coder is not None, "only such a node offers the video codecs"
            self._coded.append(self.coder.perform(job, self._clock.now_s))

    def _compute(self, done: Computed | ComputedBatch) -> None:
        """Keep a worker busy until its result `done` is due."""
        worker = done.worker if isinstance(done, Computed) else done.rows[0].worker
        self._running[worker] = done
        if self.interrupt is not None:
            self.interrupt(max(each.at_s for each in self._running.values()))
        self._clock.at(done.at_s, self._finish, worker, done)

    def _finish(self, worker: int, done: Computed | ComputedBatch) -> None:
        """Pass a result to the state machine, unless a cancellation has replaced it."""
        if self._running.get(worker) is done:
            row = done if isinstance(done, Computed) else done.rows[0]
            thermal.add_job(self.heat, done.at_s - row.started_at_s, done.at_s)
            self.handle(self._running.pop(worker))

    def _cancel(self, worker: int) -> None:
        """End a worker's job now, with an error for each of its requests."""
        done = self._running[worker]
        now_s = self._clock.now_s
        rows = (done,) if isinstance(done, Computed) else done.rows
        cancelled = tuple(
            replace(row, error="cancelled", finished_at_s=now_s, at_s=now_s) for row in rows
        )
        self._compute(ComputedBatch(rows=cancelled, at_s=now_s))

    def _deliver(self, send: Send) -> None:
        receiver = self.receivers.get((send.target, send.peer))
        if receiver is not None:
            node, source, peer = receiver
            if node.neighbours and not node.machine.node.peers.neighbours and self.neighbours:
                return  # that neighbour has not begun, so there is no connection yet
            at_s = self.links.schedule_arrival_s(send, self._clock.now_s)
            self._clock.at(
                at_s, node.receive, source, peer, send.message, send.payload, send.num_bytes
            )
        elif self.client is not None:
            self.client(send)
