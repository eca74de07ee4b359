"""A device, two edges, a cloud and a client in virtual time, over an unreliable network.

The network loses, delays and reorders their messages.

The nodes are the real state machines. Processes can be killed, frozen and started again, and links
can be cut. Everything follows from one seed. Connections are like those of libzmq: each start of a
node gives it another id, a message to a dead process is refused at once, and a message on a cut
link is lost.
"""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Callable
from typing import Any

import msgspec
import numpy as np

from drlctl.envs.simulation.event_driven.clock import Clock
from drlctl.envs.simulation.event_driven.node import VirtualNode
from drlctl.runtime.core.events import (
    CancelRun,
    Computed,
    Connect,
    Event,
    Instruction,
    Run,
    Send,
    Source,
    Stop,
    Tick,
    Undelivered,
)
from drlctl.runtime.messages import Decided, Decision, Message, Observation, Outcome, Submit
from drlctl.runtime.node.build import Machine
from drlctl.runtime.transport.codecs.raw import Frame
from drlctl.runtime.transport.frames import count_frame_bytes, to_frames, unseal
from tests.support.core.machines import decision, image
from tests.support.faults import machines
from tests.support.faults.invariants import check_invariants
from tests.support.faults.machines import Worker

CLIENT = b"client"
DEVICE, EDGE, OTHER, CLOUD = "device", "edge", "other edge", "cloud"
MAKERS: dict[str, Callable[[], Machine]] = {
    DEVICE: machines.device,
    EDGE: machines.edge,
    OTHER: machines.edge,
    CLOUD: machines.cloud,
}
UPSTREAM = {DEVICE: EDGE, EDGE: CLOUD, OTHER: CLOUD}
DECISIONS = [
    decision(cuts, exit)
    for cuts in ((0, 0), (0, 2), (0, 3), (1, 2), (1, 3), (2, 2), (3, 3))
    for exit in (1,)
]


class Process(VirtualNode):
    """One start of a node. Messages to its id are lost after its end."""

    def __init__(self, network: Network, name: str, number: int) -> None:
        machine = network.make(name)
        super().__init__(network.clock, machine)
        self.name, self.peer = name, f"{name} {number}".encode()
        self.alive, self.frozen = True, False
        self._network = network
        self._worker = Worker(machine.node.spec.tier, network.rng, next(iter(machine.node.models)))
        self._missed: list[Event] = []
        self._running: dict[int, Computed] = {}
        """Worker -> the event with which its job will end."""
        self._performed: list[Instruction] = []
        self.edges: list[str] = []
        """Addresses of the latest Connect."""

    def handle(self, event: Event) -> None:
        """Handle an event now, or after the process has been thawed."""
        if self.frozen:
            self._missed.append(event)
        elif self.alive:
            self._performed.clear()
            super().handle(event)
            check_invariants(self.machine, event, self._performed)

    def thaw(self) -> None:
        """Continue, with everything that arrived meanwhile."""
        self.frozen = False
        missed, self._missed = self._missed, []
        for event in [*missed, Tick(at_s=0.0)]:
            self.handle(msgspec.structs.replace(event, at_s=self._clock.now_s))

    def _perform(self, instruction: Instruction) -> None:
        now_s = self._clock.now_s
        self._performed.append(instruction)
        if isinstance(instruction, Send):
            self._network.send(self, instruction)
            return
        if isinstance(instruction, Connect):
            self.edges = [address.decode() for address in instruction.addresses]
        elif isinstance(instruction, Run):
            assert instruction.worker not in self._running, "the worker is busy"
            done = self._worker.perform(
                instruction, now_s + self._network.time_run(self.name, instruction)
            )
            self._compute(
                msgspec.structs.replace(done, started_at_s=now_s, worker=instruction.worker)
            )
        elif isinstance(instruction, CancelRun) and instruction.worker in self._running:
            self._compute(
                msgspec.structs.replace(
                    self._running[instruction.worker],
                    error="cancelled",
                    finished_at_s=now_s,
                    at_s=now_s,
                )
            )
        elif (done := self._worker.perform(instruction, now_s + 0.001)) is not None:
            self._clock.at(done.at_s, self.handle, done)

    def _compute(self, done: Computed) -> None:
        self._running[done.worker] = done
        self._clock.at(done.at_s, self._finish, done)

    def _finish(self, done: Computed) -> None:
        if self._running.get(done.worker) is done:
            self.handle(self._running.pop(done.worker))


class RunningClock(Clock):
    """A clock that a test can advance to a given time."""

    def run(self, until_s: float) -> None:
        """Execute all calls up to this time."""
        while self._due and self._due[0][0] <= until_s:
            self.step()
        self.now_s = max(self.now_s, until_s)


class Network:
    """The processes, their links, and a client of the device."""

    names = tuple(MAKERS)
    client_decides = True

    def __init__(self, seed: int) -> None:
        self.clock, self.rng = RunningClock(), random.Random(seed)
        self.clock.now_s = 1000.0
        self.loss = 0.0
        """Share of the messages between nodes that are lost."""
        self.cut: set[frozenset[str]] = set()
        """Pairs of nodes without a link."""
        self.deciding_s: float | None = 0.002
        """Time that the client takes to decide; None while it does not."""
        self.sent: dict[int, tuple[float, Submit, Process]] = {}
        self.outcomes: defaultdict[int, list[tuple[float, Outcome]]] = defaultdict(list)
        self._numbers: defaultdict[str, int] = defaultdict(int)
        self.processes: dict[str, Process] = {}
        for name in self.names:
            self.start(name)

    def make(self, name: str) -> Machine:
        """A new machine for the node."""
        return MAKERS[name]()

    def time_run(self, name: str, run: Run) -> float:
        """The duration of a job on a node."""
        return self.rng.uniform(0.001, 0.05)

    def time_message(self, send: Send) -> float:
        """The delay of a message between nodes."""
        return self.rng.choice([0.0005, 0.002, 0.002, 0.02])

    # ------------------------------------------------------------ faults

    def start(self, name: str) -> None:
        """Start a node as a new process."""
        self._numbers[name] += 1
        process = self.processes[name] = Process(self, name, self._numbers[name])
        self.clock.at(self.clock.now_s, lambda: process.handle(Tick(at_s=self.clock.now_s)))

    def stop(self, name: str) -> None:
        """End a node's process like SIGTERM: it finishes its work first."""
        process = self.processes[name]
        process.handle(Stop(at_s=self.clock.now_s))

        def end() -> None:
            if process.machine.node.may_stop(self.clock.now_s):
                process.alive = False
            else:
                self.clock.at(self.clock.now_s + 0.01, end)

        self.clock.at(self.clock.now_s + 0.01, end)

    def kill(self, name: str) -> None:
        """End a node's process. Its state is lost."""
        self.processes[name].alive = False

    # ------------------------------------------------------------ messages

    def submit(
        self,
        request_id: int,
        given: Decision | None,
        deadline_s: float,
        tensor: np.ndarray | None = None,
        **fields: Any,
    ) -> None:
        """Send a request from the client to the device, over a reliable link."""
        message = Submit(
            request_id=request_id, model="tiny", deadline_s=deadline_s, decision=given, **fields
        )
        device = self.processes[DEVICE]
        device.machine.node.clients.find(CLIENT, 0).decides |= self.client_decides
        self.sent[request_id] = self.clock.now_s, message, device
        self._deliver(
            device, "down", CLIENT, to_frames(message, [image() if tensor is None else tensor])
        )

    def tell(self, message: Message) -> None:
        """Send another message from the client to the device."""
        self._deliver(self.processes[DEVICE], "down", CLIENT, to_frames(message))

    def send(self, sender: Process, send: Send) -> None:
        """Deliver a message of a node later, or refuse it at once like a socket without a
        connection.
        """
        if send.target == "controller":
            return
        if send.peer == CLIENT:
            outcome = unseal(send.frames)[0]
            if isinstance(outcome, Observation):
                self._decide(sender, outcome)
            if isinstance(outcome, Outcome) and sender.alive:
                self.outcomes[outcome.request_id].append((self.clock.now_s, outcome))
            return

        target, source, peer = self._route(sender, send)
        if target is None or not target.alive:
            self._refuse(sender, send)
        elif (
            frozenset({sender.name, target.name}) not in self.cut and self.rng.random() >= self.loss
        ):
            self.clock.at(
                self.clock.now_s + self.time_message(send),
                self._deliver,
                target,
                source,
                peer,
                send.frames,
            )

    def _route(self, sender: Process, send: Send) -> tuple[Process | None, Source, bytes]:
        """The receiver, and the sender as the receiver sees it."""
        if send.target == "up":
            return self.processes[UPSTREAM[sender.name]], "down", sender.peer
        return (
            next((one for one in self.processes.values() if one.peer == send.peer), None),
            "up",
            b"",
        )

    def _deliver(self, target: Process, source: Source, peer: bytes, frames: list[Frame]) -> None:
        message, payload = unseal([bytes(frame) for frame in frames])
        target.receive(source, peer, message, payload, count_frame_bytes(frames))

    def _refuse(self, sender: Process, send: Send) -> None:
        """Tell the sender, but not in the middle of its instructions."""
        event = Undelivered(target=send.target, request_id=send.request_id, at_s=self.clock.now_s)
        self.clock.at(self.clock.now_s, sender.handle, event)

    def _decide(self, sender: Process, observation: Observation) -> None:
        if self.deciding_s is not None:
            response = Decided(
                request_id=observation.request_id, decision=self.rng.choice(DECISIONS)
            )
            if self.rng.random() < 0.1:
                response = Decided(request_id=observation.request_id, decision=decision((0, 99)))
            self.clock.at(
                self.clock.now_s + self.deciding_s,
                self._deliver,
                sender,
                "down",
                CLIENT,
                to_frames(response),
            )
