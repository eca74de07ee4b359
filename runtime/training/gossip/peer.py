"""The peer in gossip learning: takes local steps, sends its model with half its gossip weight to a peer, and averages what it receives.

    Join ──Round (initial weights)──► GossipSteps ──► GossipDone ──► Gossip to a peer, PeerState to the observer ──► next

A gossip weight is one number: how much a model counts when a peer averages it. `GossipState` has it, and the model as `vector`.
The observer is the server that hands out the initial weights and measures the peers. It does not average their models for them.
No peer waits for another. The nodes above only forward gossip. In a `local` job, each peer trains alone and only reports to the observer.
Source: Blot et al., "Gossip training for deep learning", 2016, algorithm 1 (GoSGD); on a ring, each peer sends to the next one.
"""

from __future__ import annotations

import math

import numpy as np

from drlctl.runtime.messages import FitJob, FitPhase, FitReport, Gossip, PeerState, Round
from drlctl.runtime.protocol.events import Instruction, Received, TrainingResult
from drlctl.runtime.training.aggregation.update import read_vector
from drlctl.runtime.training.common.parts import pack_weights
from drlctl.runtime.training.common.ports import Ports
from drlctl.runtime.training.common.role import RoleBase
from drlctl.runtime.training.common.tasks import Prepared
from drlctl.runtime.training.gossip.sum_weight import GossipState, can_send, pick_random_peer, pick_ring_peer, send_half, start_gossip
from drlctl.runtime.training.gossip.tasks import GossipDone, GossipSteps
from drlctl.runtime.transport.codecs.payload import Payload

MAX_WAITING = 64
"""Messages queued for averaging. Beyond this, a slow peer drops the oldest ones, which loses weight and is counted."""


class GossipPeer(RoleBase):
    """A peer of one job. `peers`: the names of all peers, with this one. `ports` sends its messages."""

    def __init__(self, job: FitJob, peers: tuple[str, ...], prepared: Prepared, ports: Ports) -> None:
        super().__init__(job, ports)
        self._peers = peers
        self._index = peers.index(ports.name)
        self._num_parameters = prepared.num_parameters
        self._num_examples = prepared.num_examples
        self._rng = np.random.default_rng([job.seed, self._index])
        self._state: GossipState | None = None
        self._waiting: list[GossipState] = []
        self._tau = 0
        self._round = 0
        self._reports: set[int] = set()
        """Ids of transfers to the observer."""
        self._last_report: tuple[PeerState, Payload] | None = None
        """The report with which this peer has stopped. It is repeated, because the job could not end if those of all peers were lost."""
        self._repeat_at_s = math.inf
        self._reset_counters()

    def _reset_counters(self) -> None:
        """Begin the measurements for the next report to the observer."""
        self._sent_bytes = 0
        self._received_bytes = 0
        self._sending_s = 0.0
        self._dropped = 0
        self._compute_s = 0.0

    # ------------------------------------------------------------ events

    def on_message(self, event: Received) -> list[Instruction]:
        """Initial weights, and messages from other peers."""
        match event.message:
            case Round() if event.source == "up" and event.message.client == self._ports.name:
                return self._on_round(event, event.message)
            case Gossip() if event.source == "up" and event.message.target == self._ports.name:
                return self._on_gossip(event, event.message)
            case _:
                return []

    def on_done(self, result: TrainingResult, at_s: float) -> list[Instruction]:
        """Handle finished local steps: send the model with half the gossip weight to a peer, and start the next round."""
        if not isinstance(result, GossipDone) or self._state is None or result.round != self._round:
            return []
        if result.vector is None:
            return self._report_state(result, at_s)  # training failed, so this peer stops
        self._state = GossipState(weight=result.weight, vector=result.vector)
        self._compute_s += result.compute_s
        out = self._send_half(at_s)
        due = self._round % self._job.evaluate_every == 0 or self._round == self._job.rounds
        if due:
            out += self._report_state(result, at_s)
        if self._round < self._job.rounds:
            return [*out, *self._start_round()]
        return out

    def tick(self, at_s: float) -> list[Instruction]:
        """Send a Join until the initial weights arrive, and repeat the last report."""
        if self._last_report is not None and at_s >= self._repeat_at_s:
            return self._send_report(*self._last_report, at_s)
        return self._join(self._num_examples, at_s)

    def on_undelivered(self, transfer_id: int, at_s: float) -> list[Instruction]:
        """Count an undelivered gossip message as dropped. Its gossip weight is lost, but the nodes still average correctly."""
        self._dropped += transfer_id not in self._reports
        return []

    @property
    def next_tick_at_s(self) -> float:
        """Time of the next Join or repeated report."""
        return min(self._join_at_s, self._repeat_at_s)

    def report(self, request_id: int, since_round: int) -> FitReport:
        """Progress of this peer."""
        phase: FitPhase = "joining" if self._state is None else "done" if self._round >= self._job.rounds else "training"
        return FitReport(request_id=request_id, job=self._job.name, phase=phase, round=self._round, tau=self._tau)

    # ------------------------------------------------------------ details

    def _on_round(self, event: Received, message: Round) -> list[Instruction]:
        out = self._ports.acknowledge(event)
        vector = read_vector(event.payload, self._num_parameters)
        if self._job.architecture != "local":
            self._received_bytes += event.num_bytes
        if self._state is not None or vector is None:
            return out
        self._state = start_gossip(vector, len(self._peers))
        self._tau = message.tau
        self._round = message.round
        self._join_at_s = math.inf
        return [*out, *self._start_round()]

    def _on_gossip(self, event: Received, message: Gossip) -> list[Instruction]:
        self._received_bytes += event.num_bytes
        vector = read_vector(event.payload, self._num_parameters)
        if vector is None:
            self._dropped += 1
        else:
            self._waiting.append(GossipState(weight=message.weight, vector=vector))
            self._dropped += len(self._waiting) > MAX_WAITING
            del self._waiting[:-MAX_WAITING]
        return self._ports.acknowledge(event)

    def _start_round(self) -> list[Instruction]:
        assert self._state is not None
        self._round += 1
        incoming = tuple(self._waiting)
        self._waiting = []
        return [GossipSteps(job=self._job.name, round=self._round, tau=self._tau, state=self._state, incoming=incoming)]

    def _send_half(self, at_s: float) -> list[Instruction]:
        assert self._state is not None
        if len(self._peers) < 2 or not can_send(self._state):
            return []
        count = len(self._peers)
        if self._job.peers == "ring":
            target = pick_ring_peer(self._index, count)
        else:
            target = pick_random_peer(self._index, count, self._rng)
        kept, half = send_half(self._state)
        message = Gossip(request_id=0, job=self._job.name, source=self._ports.name, target=self._peers[target], weight=half.weight)
        sent = self._ports.up(message, pack_weights([half.vector]), at_s)
        if sent is None:
            return []  # not sent, so the weight stays here
        self._state = kept
        self._sent_bytes += sent.num_bytes
        self._sending_s += sent.sending_s
        return [sent.send]

    def _report_state(self, done: GossipDone, at_s: float) -> list[Instruction]:
        """Send the current state to the observer, without weights if the training failed. These bytes do not count as the job's."""
        assert self._state is not None
        metrics = {
            "loss": done.loss,
            "compute_s": self._compute_s,
            "transfer_s": self._sending_s,
            "joules": self._ports.joules(self._compute_s, self._sent_bytes, self._sending_s),
            "up_bytes": float(self._sent_bytes),
            "down_bytes": float(self._received_bytes),
            "dropped": float(self._dropped),
        }
        self._reset_counters()
        message = PeerState(
            request_id=0,
            job=self._job.name,
            client=self._ports.name,
            round=self._round,
            weight=self._state.weight,
            num_examples=self._num_examples,
            metrics=metrics,
        )
        payload = pack_weights([] if done.vector is None else [self._state.vector])
        if done.vector is None or self._round >= self._job.rounds:
            self._last_report = message, payload
        return self._send_report(message, payload, at_s)

    def _send_report(self, message: PeerState, payload: Payload, at_s: float) -> list[Instruction]:
        if self._last_report is not None:
            self._repeat_at_s = at_s + self._job.round_deadline_s
        sent = self._ports.up(message, payload, at_s)
        if sent is None:
            return []
        self._reports.add(sent.transfer_id)
        return [sent.send]
