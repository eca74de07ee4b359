"""The observer of gossip learning: sends all peers the same initial weights, measures them, and keeps the records.

The peers are the clients that train. They average among themselves, and the observer forwards their messages.
The mean of their last known weights is the job's result, and the start of a peer that joins late or restarts.
A peer's `vector` holds its network's weights, and `weight` is its share in that mean.
To assess a round, the training thread evaluates the reported vectors. `Assess` asks for that, and `on_done` gets the result.

In a `local` job each peer trains alone. Its first weights do not count as traffic, because a device has the model that it serves.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

import numpy as np

from drlctl.runtime.messages import FitJob, FitReport, Gossip, Join, PeerState, Round, RoundRecord
from drlctl.runtime.protocol.events import Instruction, Received, TrainingResult
from drlctl.runtime.training.aggregation.update import has_sound_metrics, read_vector
from drlctl.runtime.training.common.parts import pack_weights
from drlctl.runtime.training.common.ports import Ports
from drlctl.runtime.training.common.progress import ServerProgress
from drlctl.runtime.training.common.role import AGAIN_S, RoleBase
from drlctl.runtime.training.common.tasks import Prepared
from drlctl.runtime.training.gossip.sum_weight import GossipState, compute_consensus
from drlctl.runtime.training.gossip.tasks import Assess, Assessed
from drlctl.runtime.transport.codecs.payload import Payload
from drlctl.runtime.transport.retry import RetransmissionTimer


@dataclass(slots=True)
class _RoundStates:
    """The states of all peers in one round."""

    number: int
    first_at_s: float
    """Arrival of the round's first report. The round's deadline counts from it."""
    states: dict[str, PeerState] = field(default_factory=dict)
    """Peer -> its valid report. `vectors` has the weights that came with it."""
    vectors: dict[str, np.ndarray] = field(default_factory=dict)
    unreadable: set[str] = field(default_factory=set)
    """Peers whose weights or measurements for this round are invalid. The observer does not wait for them."""


class GossipObserver(RoleBase):
    """The observer of one job."""

    def __init__(self, job: FitJob, peers: tuple[str, ...], prepared: Prepared, ports: Ports, at_s: float) -> None:
        super().__init__(job, ports)
        assert prepared.weights is not None, "the observer needs initial weights"
        self._names = peers
        """All peers of the job, whether they have joined or not."""
        self._num_parameters = prepared.num_parameters
        self._start: np.ndarray = prepared.weights
        self._latest: dict[str, GossipState] = {}
        self._peers: dict[str, bytes] = {}
        """Name -> connection of each peer that has joined."""
        self._timers: dict[str, RetransmissionTimer] = {}
        """Retry timers of peers that were sent weights and have not reported since."""
        self._progress = ServerProgress(job, (), at_s)
        self._rounds: dict[int, _RoundStates] = {}
        """Round -> the states reported for it so far. Peers do not wait for each other, so several rounds can be incomplete."""
        self._failed: set[str] = set()
        """Peers whose last report, of any round, had no valid weights or measurements. Later rounds do not wait for them either."""
        self._assessing: _RoundStates | None = None
        """The round that the training thread is evaluating."""
        self._next_round = min(job.evaluate_every, job.rounds)
        """The first round that may still get a record."""
        self._received_bytes = self._sent_bytes = 0
        """Bytes of gossip received from peers, and of weights sent to them, since the last record."""

    # ------------------------------------------------------------ events

    def on_message(self, event: Received) -> list[Instruction]:
        """Joins and states of peers, and messages between peers to forward."""
        match event.message:
            case Join(client=client) if client in self._names:
                return self._on_join(client, event.peer, event.at_s)
            case Gossip(target=target) if target in self._peers:
                ack = self._ports.acknowledge(event)
                self._received_bytes += event.num_bytes
                return [*ack, self._send(target, event.message, event.payload)]
            case PeerState(client=client) if client in self._names:
                return self._on_state(event, event.message)
            case _:
                return []

    def on_done(self, result: TrainingResult, at_s: float) -> list[Instruction]:
        """Add the record of a measured round."""
        if not isinstance(result, Assessed) or self._assessing is None or self._progress.phase != "training":
            return []
        received = self._assessing
        self._assessing = None
        self._progress.add(self._make_record(received, result, at_s))
        self._received_bytes = self._sent_bytes = 0
        self._next_round = min(received.number + self._job.evaluate_every, self._job.rounds)
        return self._assess(at_s)

    def tick(self, at_s: float) -> list[Instruction]:
        """Check the deadlines of joining and of the current round."""
        if self._progress.phase == "joining":
            return self._begin(at_s)
        return self._assess(at_s)

    @property
    def next_tick_at_s(self) -> float:
        """The next deadline."""
        if self._progress.phase == "joining":
            return self._progress.join_by_s
        received = self._find_assessable()
        if received is None:
            return math.inf
        return received.first_at_s + self._job.round_deadline_s

    @property
    def weights(self) -> np.ndarray | None:
        """The mean of the peers' last known weights. A `local` job has none."""
        if not self._latest or self._job.architecture == "local":
            return None
        return compute_consensus(list(self._latest.values())).astype(np.float32)

    def report(self, request_id: int, since_round: int) -> FitReport:
        """Progress of the job. A peer whose training has failed no longer counts as joined."""
        joined = tuple(name for name in self._peers if name not in self._failed)
        return self._progress.report(request_id, since_round, tau=self._job.tau.tau, joined=joined)

    # ------------------------------------------------------------ details

    def _on_join(self, name: str, peer: bytes, at_s: float) -> list[Instruction]:
        is_new_connection = self._peers.get(name) != peer
        self._peers[name] = peer
        if self._progress.phase != "training":
            return self._begin(at_s)
        timer = self._timers.get(name)
        if is_new_connection or timer is None:  # peers that have begun send no Join, so this one was restarted
            return [self._start_peer(name, at_s)]
        if at_s < timer.due_at_s:
            return []
        timer.send_again(at_s)
        return [self._hand_out(name)]

    def _begin(self, at_s: float) -> list[Instruction]:
        quorum = math.ceil(self._job.quorum_fraction * len(self._names))
        if not self._progress.try_to_begin(tuple(self._peers), len(self._names), quorum, at_s):
            return []
        return [self._start_peer(name, at_s) for name in self._peers]

    def _start_peer(self, name: str, at_s: float) -> Instruction:
        self._failed.discard(name)
        self._timers[name] = RetransmissionTimer(AGAIN_S)
        self._timers[name].send(at_s)
        return self._hand_out(name)

    def _hand_out(self, name: str) -> Instruction:
        mean = self.weights
        weights, number = (self._start, 0) if mean is None else (mean, self._progress.num_rounds)
        message = Round(
            request_id=0,
            job=self._job.name,
            client=name,
            round=number,
            tau=self._job.tau.tau,
            reply_within_s=self._job.round_deadline_s,
        )
        return self._send(name, message, pack_weights([weights]))

    def _send(self, name: str, message: Round | Gossip, payload: Payload) -> Instruction:
        """Send a message to a peer, and count its bytes."""
        sent = self._ports.down(self._peers[name], message, payload)
        if self._job.architecture != "local":
            self._sent_bytes += sent.num_bytes
        return sent.send

    def _on_state(self, event: Received, state: PeerState) -> list[Instruction]:
        """Store a peer's report of a round.

        An invalid report marks the peer twice: in `unreadable` for that round, and in `_failed` until it restarts or reports validly.
        """
        ack = self._ports.acknowledge(event)
        vector = read_vector(event.payload, self._num_parameters)
        if self._progress.phase != "training":
            return ack
        self._timers.pop(state.client, None)
        received = self._rounds.setdefault(state.round, _RoundStates(state.round, event.at_s))
        if vector is None or not has_sound_metrics(state.metrics):
            received.unreadable.add(state.client)
            self._failed.add(state.client)
        else:
            received.unreadable.discard(state.client)  # a restarted peer has reached this round again
            self._failed.discard(state.client)
            self._latest[state.client] = GossipState(weight=state.weight, vector=vector)
            received.states[state.client] = state
            received.vectors[state.client] = vector
        all_have_failed = self._peers.keys() <= self._failed
        all_failed_this_round = self._peers.keys() <= received.unreadable  # also if some have restarted since
        if all_have_failed or all_failed_this_round:
            self._progress.fail(f"training diverged: no peer had finite weights and metrics in round {state.round}")
        return [*ack, *self._assess(event.at_s)]

    def _find_assessable(self) -> _RoundStates | None:
        """The earliest round with a valid report, if an assessment may begin now. A round whose reports were all lost is skipped."""
        if self._progress.phase != "training" or self._assessing is not None:
            return None
        reported = [each for each in self._rounds.values() if each.states and self._next_round <= each.number <= self._job.rounds]
        return min(reported, key=lambda each: each.number, default=None)

    def _assess(self, at_s: float) -> list[Instruction]:
        """Measure the next round once all peers have reported it, or its deadline has passed."""
        received = self._find_assessable()
        if received is None:
            return []
        awaited = set(self._names).difference(received.states, received.unreadable, self._failed)
        if awaited and at_s < received.first_at_s + self._job.round_deadline_s:
            return []
        # A peer that failed in another round has stopped. Without a valid report, it counts as unreadable in this record too.
        received.unreadable |= self._failed.difference(received.states)
        self._assessing = self._rounds.pop(received.number)
        self._rounds = {number: other for number, other in self._rounds.items() if number > received.number}
        states = tuple(GossipState(weight=state.weight, vector=received.vectors[name]) for name, state in sorted(received.states.items()))
        return [Assess(job=self._job.name, states=states)]

    def _make_record(self, received: _RoundStates, result: Assessed, at_s: float) -> RoundRecord:
        states = received.states.values()
        weights = np.array([state.num_examples for state in states], dtype=np.float64)
        losses = np.array([state.metrics["loss"] for state in states])
        by_wan = self._job.root == "cloud"

        def sum_metric(name: str) -> float:
            return math.fsum(state.metrics.get(name, 0.0) for state in states)

        refused = {"dropped": round(sum_metric("dropped")), "unreadable": len(received.unreadable)}
        return RoundRecord(
            round=received.number,
            tau=self._job.tau.tau,
            at_s=self._progress.compute_elapsed_s(at_s),
            clients=tuple(sorted(received.states)),
            missing=tuple(name for name in self._names if name not in received.states),
            loss=float(losses @ weights / weights.sum()),
            accuracy=result.accuracy,
            test_loss=result.test_loss,
            compute_s=max(state.metrics.get("compute_s", 0.0) for state in states),
            transfer_s=max(state.metrics.get("transfer_s", 0.0) for state in states),
            waiting_s=0.0,
            up_bytes=(round(sum_metric("up_bytes")), self._received_bytes if by_wan else 0),
            down_bytes=(round(sum_metric("down_bytes")), self._sent_bytes if by_wan else 0),
            device_joules=sum_metric("joules"),
            refused={name: count for name, count in refused.items() if count},
            consensus_distance=result.consensus_distance,
        )
