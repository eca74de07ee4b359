"""A training job in virtual time, whose local steps minimise quadratics.

It has real state machines, messages and frames, but no sockets.

Client k's loss is |w - a_k|^2 / 2, so a step from w is w - lr (w - a_k), and expected weights can
be computed by hand.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from msgspec.structs import replace

from drlctl.runtime.core.events import Instruction, Received, Send, TrainingResult, TrainingTask
from drlctl.runtime.core.node_spec import NodeSpec
from drlctl.runtime.core.peers.connection import Connection
from drlctl.runtime.core.peers.downstream import Downstream
from drlctl.runtime.core.peers.table import Peers
from drlctl.runtime.errors import DrlctlError
from drlctl.runtime.messages import (
    Contribution,
    DataSpec,
    FitJob,
    FitReport,
    FitStart,
    LocalSpec,
    Message,
    ModelFacts,
    NetworkSpec,
    Reply,
    Round,
    TauSpec,
    TensorSpec,
    UpdateHeader,
    Weights,
)
from drlctl.runtime.training.aggregation.gradient_code import make_encoding
from drlctl.runtime.training.common.checkpoint import resume_prepared
from drlctl.runtime.training.common.ports import Ports
from drlctl.runtime.training.common.tasks import (
    CancelTask,
    Evaluate,
    Evaluated,
    Prepare,
    Prepared,
    Save,
)
from drlctl.runtime.training.federated.aggregation import Aggregation
from drlctl.runtime.training.federated.tasks import (
    Aggregate,
    Aggregated,
    Decode,
    Decoded,
    Encode,
    EncodedUpdate,
    LocalDone,
    LocalSteps,
)
from drlctl.runtime.training.federated.update_codec import UpdateCodec
from drlctl.runtime.training.gossip.sum_weight import (
    compute_consensus,
    compute_consensus_distance,
    receive,
)
from drlctl.runtime.training.gossip.tasks import Assess, GossipDone, GossipSteps
from drlctl.runtime.training.participant import Participant
from drlctl.runtime.training.role_assignment import assign_roles
from drlctl.runtime.training.secure.masker import Masker, read_masked, unmask_mean
from drlctl.runtime.training.secure.tasks import AnswerMasking, MaskingAnswered, Unmask
from drlctl.runtime.training.transfer.base_model import hash_vector
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD, Payload, unpack
from drlctl.runtime.transport.frames import count_frame_bytes, seal, to_frames, unseal

LINK_S = 0.01
STEP_S = 0.1
SIZE = 3
BASE = np.arange(200, dtype=np.float32)
"""What clients need of a base, where the job transfers."""
FROZEN = ModelFacts(version="", input=TensorSpec(shape=(1,), dtype="uint8"), num_frozen=BASE.size)
SESSION = b"session"


def job(**changes: object) -> FitJob:
    """Two clients, no compression, learning rate 0.5, one step per round."""
    base = FitJob(
        name="j",
        network=NetworkSpec(factory="none:none"),
        data=DataSpec(num_clients=2),
        rounds=3,
        local=LocalSpec(learning_rate=0.5),
        tau=TauSpec(tau=1),
        round_deadline_s=5.0,
        join_deadline_s=5.0,
    )
    return msgspec.structs.replace(base, **changes)


def optimum(client: int) -> np.ndarray:
    """The minimum of client k's loss: (k, -k, 1)."""
    return np.array([client, -client, 1.0], dtype=np.float32)


def loss_on_test_split(weights: np.ndarray) -> float:
    """A loss with its minimum at (0, 0, 1)."""
    return float(np.square(weights - np.array([0.0, 0.0, 1.0])).sum() / 2)


def examples(client: int) -> int:
    """Different weights of the clients: 10, 20, 30, ..."""
    return 10 * (client + 1)


def unwrap(message: Message) -> Any:
    """The body of a call or a reply, or else the message."""
    return getattr(message, "body", None) or message


class Node(Ports):
    """A participant with a scripted trainer and slow links without losses."""

    def __init__(self, cluster: Cluster, name: str, upstream: str) -> None:
        connection = Connection(period_s=1.0, timeout_s=1e9)
        connection.note_message(0.0)
        super().__init__(
            NodeSpec(name=name, tier="device", pid=1, slowdown=1.0, max_waiting=4),
            Peers(connection),
            Downstream(),
            None,
        )
        self.cluster, self.upstream, self.connection = cluster, upstream, connection
        self.part = Participant(self, slowdown=1.0)
        self.alive = True
        self.cancelled: set[int] = set()
        self.exchange: UpdateCodec | None = None
        self.server: Aggregation | None = None
        self.client = -1
        self.folder: Path | None = None
        self.base_digest = ""
        self.masker: Masker | None = None
        self.read: list[Decoded] = []
        """What it made of contributions that came."""

    # ports

    def up(self, message: Message, payload: Payload = NO_PAYLOAD, at_s: float = 0.0) -> Send | None:
        return (
            super().up(message, payload, at_s)
            if self.upstream and self.cluster.nodes[self.upstream].alive
            else None
        )

    def take_joules(self, compute_s: float) -> float:
        return compute_s

    # the scripted trainer

    def compute(self, task: TrainingTask) -> TrainingResult | None:
        try:
            return self._compute(task)
        except DrlctlError as exc:
            return TrainingResult(error=str(exc))

    def count_steps(self, order: Round) -> int:
        """Its local steps in this round."""
        return self.cluster.job.local.count_steps(order.tau, examples(self.client), order.length)

    def _update(self, start: np.ndarray, tau: int, part: int) -> np.ndarray:
        """The update of a part of the data; with a gradient code, the client's combination."""
        given = self.cluster.job
        num_clients, optimum_of = given.data.num_clients, self.cluster.optimum
        if given.stragglers is None or given.stragglers.rule != "coded":
            return (
                (1 - (1 - given.local.learning_rate) ** tau) * (optimum_of(part) - start)
            ).astype(np.float32)

        shares = np.array([examples(client) for client in range(num_clients)], np.float64)
        factors = (
            make_encoding(num_clients, given.stragglers.tolerated)[part] * shares / shares.sum()
        )
        moved = (1 - (1 - given.local.learning_rate) ** tau) * np.stack(
            [optimum_of(client) - start for client in range(num_clients)]
        )
        return np.asarray(factors @ moved).astype(np.float32)

    def _compute(self, task: TrainingTask) -> TrainingResult | None:
        """The result of a task; None for a task that has none."""
        handlers: dict[type, Callable[[Any], TrainingResult | None]] = {
            Prepare: self._prepare,
            LocalSteps: self._take_local_steps,
            Decode: self._decode,
            Unmask: self._unmask,
            Aggregate: self._aggregate,
            Encode: self._encode,
            Evaluate: self._evaluate,
            AnswerMasking: self._answer_masking,
            GossipSteps: self._take_gossip_steps,
            Assess: self._assess,
            Save: self._save,
        }
        for kind, handler in handlers.items():
            if isinstance(task, kind):
                return handler(task)
        return None

    def _prepare(self, task: Prepare) -> TrainingResult:
        given = task.job
        self.client = task.client
        self.folder = Path(given.folder) / self.name if given.folder else None
        if given.secure_aggregation:
            self.cluster.num_starts += 1
            rng = np.random.default_rng([task.client + 1, self.cluster.num_starts])
            self.masker = Masker(SIZE, rng.bytes)
        self.exchange = UpdateCodec(given, SIZE, SIZE, task.client + 1)
        self.server = Aggregation(given, SIZE, task.role)

        prepared = Prepared(
            number=task.number,
            num_parameters=SIZE,
            num_examples=examples(task.client) if task.client >= 0 else 0,
            base_digest=self.base_digest,
        )
        if task.role not in {"root", "observer"}:
            return prepared

        prepared = replace(
            prepared,
            initial_loss=self.cluster.test_loss(np.zeros(SIZE)),
            weights=np.zeros(SIZE, dtype=np.float32),
            base=BASE if given.clients_need_base else None,
        )
        if task.role != "root" or self.folder is None:
            return prepared

        self.server.restore(self.folder)
        return resume_prepared(prepared, self.folder)

    def _take_local_steps(self, task: LocalSteps) -> TrainingResult:
        assert self.exchange is not None
        order = task.order
        start, *base = unpack(task.weights).tensors
        self.base_digest = hash_vector(base[0]) if base else self.base_digest
        if self.cluster.job.clients_need_base and not self.base_digest:
            return TrainingResult(error="no base")

        part = (self.client + order.copy) % self.cluster.job.data.num_clients
        num_steps = self.count_steps(order)
        update = self._update(start, num_steps, part)
        self.cluster.updates.append((order.round, self.name, update))
        if self.cluster.job.secure_aggregation:
            written = EncodedUpdate(payload=self.masker.mask(update, order.round, order.sealed))
        else:
            written = self.exchange.write(
                update, None, number=order.round, sent_round=task.sent_round
            )

        loss = float(np.square(start - optimum(self.client)).sum() / 2)
        header = UpdateHeader(
            client=self.name,
            round=order.round,
            num_examples=examples(part),
            num_local_steps=num_steps,
            metrics={"loss": loss},
        )
        return LocalDone(
            contribution=Contribution(header=header, parameters=written.parameters),
            payload=written.payload,
            compute_s=num_steps * STEP_S,
            base_digest=self.base_digest,
        )

    def _decode(self, task: Decode) -> Decoded:
        assert self.exchange is not None
        if self.cluster.job.secure_aggregation:
            decoded = read_masked(task, SIZE)
        else:
            decoded = self.exchange.read(task)
        self.read.append(decoded)
        return decoded

    def _unmask(self, task: Unmask) -> TrainingResult | None:
        return self._compute(replace(task.masked, updates=(unmask_mean(task, SIZE),)))

    def _aggregate(self, task: Aggregate) -> Aggregated:
        assert self.server is not None
        assert self.exchange is not None
        combined = self.server.combine(task, self.folder)
        self.cluster.trajectory.append((self.name, combined.weights))
        return Aggregated(weights=combined.weights, epsilon=combined.epsilon)

    def _encode(self, task: Encode) -> EncodedUpdate:
        return self.exchange.write(
            task.weights - task.start, None, number=task.round, sent_round=task.sent_round
        )

    def _evaluate(self, task: Evaluate) -> Evaluated:
        return Evaluated(accuracy=0.5, test_loss=self.cluster.test_loss(task.weights))

    def _answer_masking(self, task: AnswerMasking) -> MaskingAnswered:
        return MaskingAnswered(message=self.masker.answer(task.message))

    def _take_gossip_steps(self, task: GossipSteps) -> GossipDone:
        state = task.state
        for message in task.incoming:
            state = receive(state, message)

        weights = state.vector.copy()
        learning_rate = self.cluster.job.local.learning_rate
        for _ in range(task.tau):
            weights -= learning_rate * (weights - self.cluster.optimum(self.client))

        loss = float(np.square(state.vector - optimum(self.client)).sum() / 2)
        return GossipDone(
            state=replace(state, vector=weights), loss=loss, compute_s=task.tau * STEP_S
        )

    def _assess(self, task: Assess) -> Evaluated:
        self.cluster.trajectory.append((self.name, compute_consensus(task.states)))
        self.cluster.mass.append(sum(state.weight for state in task.states))
        return Evaluated(accuracy=0.5, consensus_distance=compute_consensus_distance(task.states))

    def _save(self, task: Save) -> TrainingResult:
        if self.folder is not None and self.server is not None:
            self.server.save(task, self.folder, {})
        return TrainingResult()


class Cluster:
    """Nodes by name, each with the name of the upstream node."""

    def __init__(self, given: FitJob, upstreams: dict[str, str]) -> None:
        self.job, self.upstreams = given, upstreams
        self.now_s = 0.0
        self.nodes = {name: Node(self, name, upstream) for name, upstream in upstreams.items()}
        self.inbox: list[tuple[str, Message]] = []
        self.trajectory: list[tuple[str, np.ndarray]] = []
        """(node, weights) of every aggregation."""
        self.updates: list[tuple[int, str, np.ndarray]] = []
        """(round, client, its plain update) of every local training."""
        self.num_starts = 0
        self.evaluation_s = 1e-3
        self.mass: list[float] = []
        """Sum of the peers' weights, each time that they were assessed."""
        self.lose: Callable[[str, str, Message], bool] = lambda source, target, message: False
        self.link_s: Callable[[str, str, list[bytes | memoryview]], float] = (
            lambda source, target, frames: LINK_S
        )
        """(from, to, frames) -> how long they are under way."""
        self.optimum: Callable[[int], np.ndarray] = optimum
        self.test_loss: Callable[[np.ndarray], float] = loss_on_test_split
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()

    def at(self, at_s: float, what: Callable[[], None]) -> None:
        """Schedule an action."""
        heapq.heappush(self._events, (at_s, next(self._order), what))

    def start(self, *names: str) -> None:
        """Assign roles to these nodes, or to all."""
        places = assign_roles(self.job, self.upstreams, dict.fromkeys(self.upstreams, ""))
        for name in names or places:
            place = places[name]
            message = FitStart(
                request_id=1,
                job=self.job,
                role=place.role,
                clients=place.clients,
                client=place.client,
            )
            self.deliver(SESSION.decode(), name, "down", seal(message, Payload()))
            if self.job.facts is not None and place.role == "root":
                self.deliver(
                    SESSION.decode(),
                    name,
                    "down",
                    to_frames(Weights(request_id=1, job=self.job.name), [BASE[:SIZE], BASE]),
                )

    def spoil(self, name: str, change: Callable[[Any], Any]) -> None:
        """Change the bodies of a node's replies."""
        send = self.nodes[name].up
        self.nodes[name].up = lambda sent, *rest: send(
            replace(sent, body=change(sent.body)) if isinstance(sent, Reply) else sent, *rest
        )

    def kill(self, name: str) -> None:
        """End a node's process. Its state is lost."""
        self.nodes[name].alive = False

    def restart(self, name: str) -> None:
        """Start a killed node again, without a job."""
        self.nodes[name] = Node(self, name, self.upstreams[name])

    def run(self, until_s: float = 100.0) -> FitReport:
        """Advance the time until no events are left, or to `until_s`.

        Returns the server's report.
        """
        while True:
            tick_s, node = min(
                ((node.part.next_tick_at_s, node) for node in self.nodes.values() if node.alive),
                key=lambda pair: pair[0],
            )
            event_s = self._events[0][0] if self._events else np.inf
            if min(tick_s, event_s) > until_s:
                break
            if event_s <= tick_s:
                self.now_s, _, what = heapq.heappop(self._events)
                what()
            else:
                self.now_s = max(self.now_s, tick_s)
                self.perform(node, node.part.tick(self.now_s))
                # Still due: it must have been told so by another event.
                if node.part.next_tick_at_s <= self.now_s:
                    self.now_s += 1e-3

        self.now_s = until_s
        return self.report()

    def report(self) -> FitReport:
        """The server's report."""
        places = assign_roles(self.job, self.upstreams, dict.fromkeys(self.upstreams, ""))
        root = next(
            self.nodes[name] for name, place in places.items() if place.role in {"root", "observer"}
        )
        player = root.part.role
        assert player is not None
        return player.report(1, 0)

    def deliver(
        self, source: str, target: str, side: str, frames: list[bytes | memoryview]
    ) -> None:
        """Deliver frames after the link's delay, unless they are lost."""

        def arrive() -> None:
            message, payload = unseal([bytes(frame) for frame in frames])
            if side == "down" and source in self.nodes:
                # As its Ack or a lost connection would.
                self.nodes[source].connection.forget(getattr(message, "request_id", -1))
            if self.lose(source, target, unwrap(message)):
                return
            if target == SESSION.decode():
                self.inbox.append((source, message))
                return

            node = self.nodes[target]
            if not node.alive:
                return

            event = Received(
                source="up" if side == "up" else "down",
                message=message,
                payload=payload,
                num_bytes=count_frame_bytes(frames),
                at_s=self.now_s,
                peer=source.encode() if side == "down" else b"",
            )
            self.perform(node, node.part.on_message(event))

        self.at(self.now_s + self.link_s(source, target, frames), arrive)

    def perform(self, node: Node, instructions: list[Instruction]) -> None:
        """Execute a node's instructions."""
        for instruction in instructions:
            match instruction:
                case Send(target="up"):
                    self.deliver(node.name, node.upstream, "down", instruction.frames)
                case Send(peer=peer):
                    self.deliver(node.name, peer.decode(), "up", instruction.frames)
                case CancelTask(number=number):
                    node.cancelled.add(number)
                case _:
                    self._train(node, instruction)  # type: ignore[arg-type]

    def _train(self, node: Node, task: TrainingTask) -> None:
        match task:
            case LocalSteps():
                takes_s = node.count_steps(task.order) * STEP_S
            case GossipSteps():
                takes_s = task.tau * STEP_S
            case Evaluate():
                takes_s = self.evaluation_s
            case _:
                takes_s = 1e-3

        def finish() -> None:
            cancelled = task.number in node.cancelled
            if not node.alive or self.nodes[node.name] is not node or cancelled:
                return
            result = node.compute(task)
            if result is not None:
                self.perform(
                    node, node.part.on_done(replace(result, number=task.number), self.now_s)
                )

        self.at(self.now_s + takes_s, finish)


def flat_cluster(given: FitJob) -> Cluster:
    """A cloud, one edge that relays or averages, and the job's devices below it."""
    devices = {f"device-{index}": "edge-0" for index in range(given.data.num_clients)}
    return Cluster(given, {"cloud": "", "edge-0": "cloud", **devices})


def decide(cluster: Cluster, taus: dict[int, int]) -> None:
    """Decide one of device-0's requests with taus[n] during its n-th round."""
    seen: list[int] = []

    def watch(source: str, target: str, message: Message) -> bool:
        if isinstance(message, Round) and target == "device-0" and message.round not in seen:
            seen.append(message.round)
            if len(seen) in taus:
                part, tau = cluster.nodes[target].part, taus[len(seen)]
                cluster.at(
                    cluster.now_s + STEP_S / 2,
                    lambda: cluster.perform(
                        cluster.nodes[target], part.set_tau(tau, cluster.now_s)
                    ),
                )
        return False

    cluster.lose = watch
