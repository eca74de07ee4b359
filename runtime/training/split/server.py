"""The split server: runs the layers after the cut for each client, and sends each client's update to the server above.

server ──Round (all weights)──► SplitTask ─► part down ──activations──► SplitTask ─► gradients down ──► ... ──part──► SplitTask
       ◄────────────────────────────── Contribution (the update of all) ◄── update ◄──────────────────────────────────────┘
A leg is one message between a client and the split server. The `part` is the weights of the stages before the cut. The split server sends
it down at the start of a round, and gets it back trained at the end. In each step it answers `activations` with `gradients`.
If the labels stay on the client, `logits` go down and `logit_gradients` come up in between.
A `Segment` is here the kind of a SplitTask's input or answer: a leg, the round's `weights`, or its `update`.

The server above sees ordinary federated clients with whole networks. If a client falls silent, or one of its steps fails, Declined is sent
up and down.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Literal

import numpy as np

from drlctl.runtime.messages import Contribution, Declined, FitJob, FitPhase, FitReport, Join, Leg, Round, SplitStep, UpdateHeader
from drlctl.runtime.protocol.events import Instruction, Received, TrainingResult
from drlctl.runtime.training.common.ports import Ports
from drlctl.runtime.training.common.role import MAX_REASON_CHARS, RoleBase
from drlctl.runtime.training.split.tasks import Segment, SplitDone, SplitTask
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD, Payload

# ----------------------------------------------------------------
# One client's round at the split server: the expected message (leg), the last answer, and the cost.
#
# The last answer is kept until the next message, so that a repeated message is answered again and computed once.

Reaction = Literal["compute", "again", "ignore"]


@dataclass(slots=True)
class SplitSession:
    """One client's current round. Fields ending in `_at_s` are times on the split server's clock."""

    round: Round
    weights: Payload
    arrived_at_s: float
    """Arrival of the Round from the server above."""
    busy: bool = True
    """Whether the trainer is processing the last message."""
    heard: tuple[int, Segment] = (0, "weights")
    """Step and segment of the last message given to the trainer. At first that is the Round with its weights."""
    heard_at_s: float = 0.0
    due: tuple[int, Leg] = (0, "activations")
    """Step and leg of the next expected message."""
    reply: SplitStep | None = None
    """The last answer to the client, kept for a repetition."""
    reply_payload: Payload = NO_PAYLOAD
    alive_at_s: float = 0.0
    """Time of the last message from the client, or of the last answer to it."""
    sent_at_s: float = 0.0
    """Time at which `reply` was last sent."""
    handed_at_s: float = 0.0
    """Time at which the client's part of the weights was first sent."""
    losses: dict[int, float] = field(default_factory=dict)
    compute_s: float = 0.0
    up_bytes: int = 0
    down_bytes: int = 0
    label_bytes: int = 0
    device: dict[str, float] = field(default_factory=dict)
    """The metrics that the client reported for this round."""

    def react(self, message: SplitStep, at_s: float, num_bytes: int) -> Reaction:
        """Whether to compute an answer to a message, repeat the last answer, or ignore it."""
        self.up_bytes += num_bytes
        self.alive_at_s = at_s
        came: tuple[int, Leg] = (message.step, message.leg)
        if came == self.heard:
            return "again" if not self.busy else "ignore"
        if self.busy or came != self.due:
            return "ignore"
        self.heard = came
        self.heard_at_s = at_s
        self.busy = True
        if message.loss is not None:
            self.losses[message.step] = message.loss
        if message.leg == "part":
            self.device = message.metrics
        return "compute"

    def answers(self, done: SplitDone) -> bool:
        """Whether the trainer's result belongs to the last message, not to an earlier attempt."""
        return self.busy and (done.round, done.step, done.segment) == (self.round.round, *self.heard)

    def advance(self, done: SplitDone, at_s: float) -> None:
        """Record the trainer's answer, and set the next expected message."""
        self.busy = False
        self.alive_at_s = at_s
        self.compute_s += done.compute_s
        if done.loss is not None:
            self.losses[done.step] = done.loss
        match done.answer:
            case "part":
                self.handed_at_s = at_s
                self.due = (0, "activations")
            case "logits":
                self.due = (done.step, "logit_gradients")
            case "gradients":
                following = done.step + 1
                self.due = (following, "activations") if following < self.round.tau else (following, "part")
            case _:
                pass

    @property
    def waits_for_first_leg(self) -> bool:
        """Whether the client has not answered since its part of the weights was sent. In that state only the split server retransmits."""
        return not self.busy and self.heard == (0, "weights")

    def collect_metrics(self, at_s: float) -> dict[str, float]:
        """Collect the round's metrics for the server above.

        Transfers are those between the client and the split server. The compute time is the sum of both sides.
        """
        # The time that the part spent on the link, down and back up. `dwell_s` is the time that the client had it.
        handing_s = max(0.0, self.heard_at_s - self.handed_at_s - self.device.get("dwell_s", 0.0))
        return {
            "loss": float(np.mean(list(self.losses.values()))) if self.losses else float("nan"),
            "compute_s": self.compute_s + self.device.get("compute_s", 0.0),
            "transfer_s": handing_s + self.device.get("transfer_s", 0.0),
            "joules": self.device.get("joules", 0.0),
            "dwell_s": at_s - self.arrived_at_s,
            "uplink_up_bytes": float(self.up_bytes),
            "uplink_down_bytes": float(self.down_bytes),
            "raw_bytes": float(self.label_bytes),
        }


@dataclass(slots=True)
class _Client:
    peer: bytes
    num_examples: int
    finished: int = -1
    """Last completed round."""


class SplitServerRole(RoleBase):
    """The split server of one job."""

    def __init__(self, job: FitJob, clients: tuple[str, ...], ports: Ports) -> None:
        super().__init__(job, ports)
        self._expected = clients
        self._clients: dict[str, _Client] = {}
        self._sessions: dict[str, SplitSession] = {}
        self._num_rounds = 0

    # ------------------------------------------------------------ events

    def on_message(self, event: Received) -> list[Instruction]:
        """Rounds from the server above, messages from clients."""
        match event.message:
            case Join(client=client) if event.source == "down" and client in self._expected:
                return self._on_join(event.message, event.peer, event.at_s)
            case Round() if event.source == "up":
                return self._on_round(event, event.message)
            case SplitStep(client=client) if event.source == "down" and client in self._expected:
                ack = self._ports.acknowledge(event)
                return [*ack, *self._on_leg(event, event.message)]
            case Declined(client=client) if event.source == "down" and client in self._expected:
                session = self._sessions.get(client)
                if session is not None and session.round.round == event.message.round:
                    del self._sessions[client]
                return self._ports.up_control(event.message)
            case _:
                return []

    def on_done(self, result: TrainingResult, at_s: float) -> list[Instruction]:
        """Send the computed answer."""
        if not isinstance(result, SplitDone):
            return []
        session = self._sessions.get(result.client)
        if session is None or not session.answers(result):
            return []
        if result.answer is None:
            return self._fail(result.client, result.error)
        session.advance(result, at_s)
        if result.answer == "update":
            return self._finish(result, session, at_s)
        if result.answer == "weights":  # never an answer; this tells mypy that the rest are legs
            return []
        return self._reply(result.client, session, result.step, result.answer, result.payload, at_s)

    def tick(self, at_s: float) -> list[Instruction]:
        """Drop clients that have been silent for longer than they would retry, and repeat first messages without an answer."""
        out: list[Instruction] = []
        for client in [name for name, session in self._sessions.items() if at_s >= self._find_silent_at_s(session)]:
            step, leg = self._sessions[client].due
            out.extend(self._fail(client, f"{client} fell silent before {leg} of step {step}"))
        for client, session in self._sessions.items():
            if at_s >= self._find_resend_at_s(session):
                out.extend(self._send_reply(client, session, at_s))
        return out

    @property
    def next_tick_at_s(self) -> float:
        """Time at which the next client counts as silent, or the next first message is repeated."""
        return min((min(self._find_silent_at_s(each), self._find_resend_at_s(each)) for each in self._sessions.values()), default=math.inf)

    def report(self, request_id: int, since_round: int) -> FitReport:
        """The joined clients, and the last round."""
        phase: FitPhase = "training" if self._num_rounds else "joining"
        return FitReport(request_id=request_id, job=self._job.name, phase=phase, round=self._num_rounds, joined=tuple(self._clients))

    # ------------------------------------------------------------ clients and rounds

    def _on_join(self, join: Join, peer: bytes, at_s: float) -> list[Instruction]:
        """Forward the Join. A client that joins during a round was restarted, and begins the round again."""
        known = self._clients.get(join.client)
        self._clients[join.client] = _Client(
            peer=peer, num_examples=join.num_examples, finished=known.finished if known is not None else -1
        )
        out = self._ports.up_control(join)
        session = self._sessions.get(join.client)
        if session is None:
            return out
        if session.heard == (0, "weights"):  # its part was sent, possibly to a closed connection
            moved = known is not None and known.peer != peer and session.waits_for_first_leg
            return [*out, *(self._send_reply(join.client, session, at_s) if moved else [])]
        return [*out, self._begin(join.client, session.round, session.weights, session.arrived_at_s)]

    def _on_round(self, event: Received, message: Round) -> list[Instruction]:
        out = self._ports.acknowledge(event)
        client = self._clients.get(message.client)
        if client is None or not client.num_examples:
            unknown = f"{message.client} has not joined at {self._ports.name}, or has no examples"
            return [*out, *self._decline(message.round, unknown, message.client)]
        session = self._sessions.get(message.client)
        if message.round == (session.round.round if session is not None else client.finished):
            return out  # a repeated message of the current or last round
        self._num_rounds = message.num_rounds + 1
        return [*out, self._begin(message.client, message, event.payload, event.at_s)]

    def _begin(self, client: str, message: Round, weights: Payload, at_s: float) -> Instruction:
        self._sessions[client] = SplitSession(round=message, weights=weights, arrived_at_s=at_s)
        return self._make_task(client, message, 0, "weights", weights)

    def _on_leg(self, event: Received, message: SplitStep) -> list[Instruction]:
        client = self._clients.get(message.client)
        session = self._sessions.get(message.client)
        if client is not None:
            client.peer = event.peer
        if session is None or session.round.round != message.round:
            return [self._answer_stray_step(event.peer, client, message)]
        match session.react(message, event.at_s, event.num_bytes):
            case "compute":
                if message.leg == "activations" and not self._job.labels_stay and event.payload.frames:
                    session.label_bytes += memoryview(event.payload.frames[-1]).nbytes  # the labels are the last tensor
                return [self._make_task(message.client, session.round, message.step, message.leg, event.payload)]
            case "again":
                return self._send_reply(message.client, session, event.at_s)
            case _:
                return []

    def _answer_stray_step(self, peer: bytes, client: _Client | None, message: SplitStep) -> Instruction:
        """Acknowledge a repeated last message; otherwise decline, because one side has restarted."""
        if client is not None and client.finished == message.round and message.leg == "part":
            return self._send_done(peer, message.client, message.round, message.step, message.tau, 0.0)
        return self._decline_down(
            peer, message.client, message.round, f"{self._ports.name} has no state of this round, it may have restarted"
        )

    # ------------------------------------------------------------ sending

    def _make_task(self, client: str, message: Round, step: int, segment: Segment, payload: Payload) -> SplitTask:
        return SplitTask(
            job=self._job.name, client=client, round=message.round, step=step, tau=message.tau, segment=segment, payload=payload
        )

    def _reply(self, name: str, session: SplitSession, step: int, leg: Leg, payload: Payload, at_s: float) -> list[Instruction]:
        dwell_s = at_s - session.heard_at_s if leg != "part" else 0.0
        session.reply_payload = payload
        session.reply = SplitStep(
            request_id=0,
            job=self._job.name,
            client=name,
            round=session.round.round,
            step=step,
            leg=leg,
            tau=session.round.tau,
            dwell_s=dwell_s,
        )
        return self._send_reply(name, session, at_s)

    def _send_reply(self, name: str, session: SplitSession, at_s: float) -> list[Instruction]:
        """Send the last answer, for the first time or again."""
        if session.reply is None:
            return []
        sent = self._ports.down(self._clients[name].peer, session.reply, session.reply_payload)
        session.down_bytes += sent.num_bytes
        session.sent_at_s = at_s
        return [sent.send]

    def _finish(self, done: SplitDone, session: SplitSession, at_s: float) -> list[Instruction]:
        name = done.client
        client = self._clients[done.client]
        del self._sessions[name]
        client.finished = done.round
        header = UpdateHeader(
            client=name,
            round=done.round,
            num_examples=client.num_examples,
            num_local_steps=session.round.tau,
            metrics=session.collect_metrics(at_s),
        )
        message = Contribution(request_id=0, job=self._job.name, header=header, compressor=self._job.compressor, parameters=done.parameters)
        sent = self._ports.up(message, done.payload, at_s)
        dwell_s = at_s - session.heard_at_s
        done_message = self._send_done(client.peer, name, done.round, done.step, session.round.tau, dwell_s)
        return [*([sent.send] if sent is not None else []), done_message]  # if unsent, the server counts it as missing

    def _send_done(self, peer: bytes, name: str, number: int, step: int, tau: int, dwell_s: float) -> Instruction:
        message = SplitStep(request_id=0, job=self._job.name, client=name, round=number, step=step, leg="done", tau=tau, dwell_s=dwell_s)
        return self._ports.down_control(peer, message)

    def _find_silent_at_s(self, session: SplitSession) -> float:
        if session.busy:
            return math.inf
        return session.alive_at_s + self._job.step_deadline_s * (2 + self._job.step_retries)  # longer than the client retries

    def _find_resend_at_s(self, session: SplitSession) -> float:
        if session.waits_for_first_leg:
            return session.sent_at_s + self._job.step_deadline_s
        return math.inf

    def _fail(self, name: str, reason: str) -> list[Instruction]:
        number = self._sessions.pop(name).round.round
        down = self._decline_down(self._clients[name].peer, name, number, reason)
        return [down, *self._decline(number, reason, name)]

    def _decline_down(self, peer: bytes, name: str, number: int, reason: str) -> Instruction:
        return self._ports.down_control(peer, Declined(job=self._job.name, client=name, round=number, message=reason[:MAX_REASON_CHARS]))
