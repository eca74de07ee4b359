"""The nodes of one job in one process, with real state machines and real trainers.

Messages arrive in order, and the clock is simulated.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
import numpy as np

from drlctl.runtime.core.events import Instruction, Received, Send, TrainingResult, TrainingTask
from drlctl.runtime.core.node_spec import NodeSpec
from drlctl.runtime.core.peers.connection import Connection
from drlctl.runtime.core.peers.downstream import Downstream
from drlctl.runtime.core.peers.table import Peers
from drlctl.runtime.messages import (
    DataSpec,
    FitJob,
    FitQuery,
    FitReport,
    FitStart,
    LocalSpec,
    Message,
    NetworkSpec,
    TauSpec,
    Weights,
)
from drlctl.runtime.training.access import make_access
from drlctl.runtime.training.common.ports import Ports
from drlctl.runtime.training.common.tasks import CancelTask, Save
from drlctl.runtime.training.federated.tasks import StepsTaken
from drlctl.runtime.training.participant import Participant
from drlctl.runtime.training.role_assignment import assign_roles
from drlctl.runtime.training.worker import TrainingWorker
from drlctl.runtime.transport.frames import count_frame_bytes, to_frames, unseal
from tests.support.training.cluster import unwrap
from tests.support.training.facts import add_facts, draw_first_weights

SESSION = b"session"
STRATEGIES = FEDNOVA, CYCLIC = tuple(
    f"{Path(__file__).parents[3]}/examples/own_strategy.py:{name}" for name in ("FedNova", "Cyclic")
)
TIERS = {"cloud": "cloud", "edge": "edge"}
Fate = Callable[[str, str, Message], int]
"""How often a message from one node to another arrives. It gets the body of a call or a reply."""


def make_job(architecture: str, num_clients: int = 1, **changes: object) -> FitJob:
    """Two small stages with an exit each, on the digits data set, with momentum."""
    arguments = {"stages": [[[4, 2]], [[6, 2]]], "exits": [[1, 0], [2, 0]]}
    network = NetworkSpec(
        factory="drlctl.runtime.models.networks.digits:digits_cnn", arguments=arguments
    )
    job = FitJob(
        name="j",
        network=network,
        data=DataSpec(num_clients=num_clients, partition="iid"),
        architecture=architecture,
        cut=1 if architecture == "split" else 0,
        rounds=2,
        tau=TauSpec(tau=3),
        local=LocalSpec(learning_rate=0.05, momentum=0.9),
        round_deadline_s=1000.0,
        evaluate_every=100,
    )
    return add_facts(msgspec.structs.replace(job, **changes))


@dataclass
class _Node:
    name: str
    upstream_name: str
    start: FitStart
    upstream: Connection | None = None
    part: Participant = field(init=False)
    worker: TrainingWorker = field(init=False)
    finished: threading.Event = field(default_factory=threading.Event)


class Wires:
    """Cloud, edge and devices. `weights` has the weights that the server saved last."""

    def __init__(
        self,
        job: FitJob,
        fate: Fate = lambda source, target, message: 1,
        start: Sequence[np.ndarray] = (),
        own: Mapping[str, Path] | None = None,
    ) -> None:
        """`start`: the first weights of the job's model. `own`: device -> its own data."""
        self.job, self.fate, self.at_s = job, fate, 0.0
        self._start, self._own = start or draw_first_weights(job), own or {}
        state = Path(job.folder)
        self._access = msgspec.structs.replace(
            make_access([job], state.parent), strategies=STRATEGIES
        )
        sent = msgspec.structs.replace(job, folder=state.name)
        devices = [f"device-{index}" for index in range(job.data.num_clients)]
        upstreams = {"cloud": "", "edge": "cloud"} | dict.fromkeys(devices, "edge")
        self._nodes: dict[str, _Node] = {}
        self._queue: deque[tuple[str, str, list[bytes]]] = deque()
        self.delivered: list[tuple[str, str, Message]] = []
        self.tamper: Callable[[str, str, list[bytes]], list[list[bytes]]] = (
            lambda source, target, frames: [frames]
        )
        """The messages that a link delivers in place of one."""
        self.replies: list[Message] = []
        """To the session."""
        self.weights = np.zeros(0, dtype=np.float32)
        places = assign_roles(job, upstreams, dict.fromkeys(upstreams, ""))
        for name, place in places.items():
            message = FitStart(
                request_id=1, job=sent, role=place.role, clients=place.clients, client=place.client
            )
            self._nodes[name] = _Node(name=name, upstream_name=upstreams[name], start=message)

        for name in places:
            self._boot(self._nodes[name])

    def restart(self, name: str) -> None:
        """Kill a node and start it again without its state. Messages from and to it are lost."""
        self._nodes[name].worker.close()
        self._queue = deque(entry for entry in self._queue if name not in entry[:2])
        for node in self._nodes.values():
            if node.upstream_name == name:
                node.upstream.forget_transfers()
        self._boot(self._nodes[name])

    def hand(self, name: str, peer: bytes, message: Message) -> None:
        """Deliver a message without tensors and without a sender."""
        self._receive(name, peer, [bytes(frame) for frame in to_frames(message)])

    def report(self) -> FitReport:
        """The server's report."""
        self.hand("cloud", SESSION, FitQuery(request_id=9, job=self.job.name))
        report = self.replies[-1]
        assert isinstance(report, FitReport)
        return report

    def run(
        self, until: Callable[[Wires], bool] | None = None, max_steps: int = 100_000
    ) -> FitReport:
        """Deliver messages in order, and advance the clock when there are none, until the job is
        over.
        """
        for _ in range(max_steps):
            if until is not None and until(self):
                return self.report()
            if self._queue:
                source, target, sent = self._queue.popleft()
                for frames in self.tamper(source, target, sent):
                    self._deliver(source, target, frames)
                continue
            if (report := self.report()).phase in {"done", "failed"}:
                return report
            self._advance_clock()
        raise AssertionError(f"the job is not over after {max_steps} messages: {self.report()}")

    def close(self) -> None:
        """Stop the trainers' threads."""
        for node in self._nodes.values():
            node.worker.close()

    # ------------------------------------------------------------ details

    def _advance_clock(self) -> None:
        """Move the clock just past the earliest timer, and let every node tick."""
        due_s = min(node.part.next_tick_at_s for node in self._nodes.values())
        self.at_s = max(self.at_s, due_s) + 1e-3
        for node in self._nodes.values():
            if self.job.data.is_own:  # as a session does, or else the node would leave the job
                query = FitQuery(request_id=8, job=self.job.name, since_round=self.job.rounds)
                self.hand(node.name, SESSION, query)
            self._perform(node, node.part.tick(self.at_s))

    def _boot(self, node: _Node) -> None:
        node.upstream = Connection(period_s=1.0, timeout_s=1e9) if node.upstream_name else None
        if node.upstream is not None:
            node.upstream.note_message(self.at_s)

        tier = TIERS.get(node.name, "device")
        spec = NodeSpec(name=node.name, tier=tier, pid=1, slowdown=1.0, max_waiting=4)
        node.part = Participant(Ports(spec, Peers(node.upstream), Downstream(), None), 1.0)
        own = (
            {self.job.data.source: str(self._own[node.name])}
            if node.name in self._own
            else self._access.data
        )
        node.worker = TrainingWorker(
            node.finished.set, lambda: 0.0, msgspec.structs.replace(self._access, data=own)
        )
        self.hand(node.name, SESSION, node.start)
        if not node.upstream_name:
            self._receive(
                node.name,
                SESSION,
                list(map(bytes, to_frames(Weights(request_id=1, job=self.job.name), self._start))),
            )

    def _deliver(self, source: str, target: str, frames: list[bytes]) -> None:
        message = unseal(frames)[0]
        sender = self._nodes[source]
        goes_upstream = sender.upstream_name == target
        if sender.upstream and goes_upstream:
            # As its Ack or a lost connection would.
            sender.upstream.forget(getattr(message, "request_id", -1))

        message = unwrap(message)
        for _ in range(self.fate(source, target, message)):
            self.delivered.append((source, target, message))
            self._receive(target, source.encode() if goes_upstream else b"", frames)

    def _receive(self, name: str, peer: bytes, frames: list[bytes]) -> None:
        message, payload = unseal(list(frames))
        node = self._nodes[name]
        source = "down" if peer else "up"
        event = Received(
            source=source,
            message=message,
            payload=payload,
            num_bytes=count_frame_bytes(frames),
            at_s=self.at_s,
            peer=peer,
        )
        self._perform(node, node.part.on_message(event))

    def _perform(self, node: _Node, instructions: list[Instruction]) -> None:
        for instruction in instructions:
            if isinstance(instruction, Send):
                self._send(node, instruction)
            else:
                self._train(node, instruction)

    def _send(self, node: _Node, send: Send) -> None:
        frames = [bytes(frame) for frame in send.frames]
        if send.target == "up":
            self._queue.append((node.name, node.upstream_name, frames))
        elif send.peer != SESSION:
            self._queue.append((node.name, send.peer.decode(), frames))
        else:
            self.replies.append(unseal(frames)[0])

    def _train(self, node: _Node, task: TrainingTask) -> None:
        if isinstance(task, Save):
            self.weights = task.weights
        node.finished.clear()
        node.worker.submit(task)
        if isinstance(task, CancelTask):
            return
        while isinstance(result := self._result(node), StepsTaken):
            self._perform(node, node.part.on_done(result, self.at_s))
        self._perform(node, node.part.on_done(result, self.at_s))

    def _result(self, node: _Node) -> TrainingResult:
        while not node.worker.done:
            assert node.finished.wait(60)
            node.finished.clear()
        return node.worker.done.popleft()


@contextmanager
def wires(
    job: FitJob,
    fate: Fate = lambda source, target, message: 1,
    start: Sequence[np.ndarray] = (),
    own: Mapping[str, Path] | None = None,
) -> Iterator[Wires]:
    """Nodes that are closed after the block."""
    nodes = Wires(job, fate, start, own)
    try:
        yield nodes
    finally:
        nodes.close()
