"""Runs federated rounds one at a time: sends weights to the clients, and collects their updates until a quorum or the deadline.

`FederatedServer` and `EdgeAggregator` each own a `Rounds`. It keeps the joined clients, and a `RoundState` for the current round.
In transfer learning, the base is the frozen part of the network. A client gets it along with a round, and only if it lacks it.

join ──► [joined] ──open──► [open] ──closed──► take ──► Collected
                              │ Contribution ─Ack─► Decode ─► Decoded ─► RoundState
                              └─ deadline without quorum ──► failed
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal

import msgspec
import numpy as np

from drlctl.runtime.messages import Contribution, Declined, FitJob, Join, Masking, Round
from drlctl.runtime.protocol.events import Instruction, Received
from drlctl.runtime.training.aggregation.update import Update, cap_claimed_examples
from drlctl.runtime.training.common.parts import pack_weights
from drlctl.runtime.training.common.ports import Ports
from drlctl.runtime.training.common.role import AGAIN_S, MAX_REASON_CHARS
from drlctl.runtime.training.federated.round_state import Refusal, RoundConfig, RoundState
from drlctl.runtime.training.federated.sampling import count_drawn, sample_uniformly
from drlctl.runtime.training.federated.tasks import Decode, Decoded
from drlctl.runtime.training.tau.adaptive import ClientEstimate
from drlctl.runtime.training.transfer.base_model import BaseModel
from drlctl.runtime.transport.codecs.payload import Payload
from drlctl.runtime.transport.retry import RetransmissionTimer

RoundsPhase = Literal["idle", "open", "closed", "failed"]

WITHOUT_STEPS = ("only", "compare")
"""Kinds of scoring round in which clients only evaluate and take no local steps. Such a round goes to all joined clients."""
ABSENT_S = 20.0
"""In a job on the clients' own data, rounds do not wait for a device that has been silent for so long."""


@dataclass(slots=True)
class Member:
    """A client that has joined."""

    peer: bytes = b""
    """The connection over which it has joined. It changes when the client connects anew."""
    num_examples: int = 0
    alive_at_s: float = 0.0
    """Arrival time of the client's last Join or contribution."""
    sent_at_s: float = 0.0
    """Time at which the weights of the current round were sent."""
    heard_at_s: float = 0.0
    """Arrival of the contribution to the current round; 0 before."""
    base_digest: str = ""
    """Digest of the frozen base model that the client is known to have."""
    timer: RetransmissionTimer = field(default_factory=lambda: RetransmissionTimer(AGAIN_S))
    """Retry timer for the weights of the current round."""


class Collected(msgspec.Struct, frozen=True, kw_only=True):
    """The updates of a closed round, with its measurements."""

    updates: tuple[Update, ...]
    sampled: float
    """Share of the joined clients that were sampled."""
    estimates: tuple[ClientEstimate, ...]
    """For adaptive tau: the clients' estimates of their losses, in the same order as `gradients`. Else both are empty."""
    gradients: tuple[np.ndarray, ...]
    clients: tuple[str, ...]
    """The senders of `updates`."""
    missing: tuple[str, ...]
    """The sampled clients without an accepted update."""
    left_out: dict[str, str]
    """Client -> reason why the round has no update from it."""
    refused: dict[str, int]
    """Reason -> number of refused updates."""
    loss: float
    compute_s: float
    """Duration of the local steps of the last client to answer."""
    transfer_s: float
    """Transfer time of the same client: the time until its answer, minus the time that the client held the round."""
    lasted_s: float
    up_bytes: int
    down_bytes: int
    sums: dict[str, float]
    """Sums of the accepted clients' metrics."""


@dataclass(slots=True)
class _OpenRound:
    state: RoundState
    opened_at_s: float
    message: Round
    weights: np.ndarray
    sampled: float
    up_bytes: int = 0
    down_bytes: int = 0
    decoding: set[str] = field(default_factory=set)
    """The clients whose updates have arrived, and are still being decoded."""
    estimates: dict[str, tuple[ClientEstimate, np.ndarray]] = field(default_factory=dict)
    left_out: dict[str, str] = field(default_factory=dict)
    """Client -> why it has declined, or its update was refused."""


class Rounds:
    """Rounds of one job at a server or edge aggregator."""

    def __init__(self, job: FitJob, clients: Sequence[str], num_parameters: int, ports: Ports, *, is_edge: bool = False) -> None:
        self._job = job
        self._expected = tuple(clients)
        self._num_parameters = num_parameters
        self._ports = ports
        self._members: dict[str, Member] = {}
        self._open: _OpenRound | None = None
        self._has_edges = job.architecture == "hierarchical" and not is_edge
        """Whether the clients here are edge aggregators, and not devices."""
        self._notices_absence = job.data.is_own and not self._has_edges
        """Whether rounds stop waiting for silent clients. Only devices send heartbeats; edges do not."""
        self._attempts = (0, 0)
        """(finished rounds, attempts at the next)."""
        self.base: BaseModel | None = None
        """The frozen base model. It is sent along with a round to clients that do not have it."""

    # ------------------------------------------------------------ joined clients

    @property
    def joined(self) -> tuple[str, ...]:
        """Names of the joined clients, in the job's order."""
        return tuple(name for name in self._expected if name in self._members)

    @property
    def num_expected(self) -> int:
        """Number of clients that the job expects here."""
        return len(self._expected)

    @property
    def complete(self) -> bool:
        """Whether all clients have joined."""
        return len(self._members) == len(self._expected)

    @property
    def num_examples(self) -> int:
        """Examples of all joined clients."""
        return sum(member.num_examples for member in self._members.values())

    @property
    def quorum(self) -> int:
        """Minimum number of clients for a successful round."""
        return self._quorum(self._count_drawn(len(self._expected)))

    def join(self, join: Join, peer: bytes, at_s: float) -> list[Instruction]:
        """A client has joined, for the first time or again. It gets the weights of the current round again if they seem lost.

        Clients without examples cannot send updates and are ignored.
        """
        if join.client not in self._expected or join.num_examples < 1:
            return []
        name = join.client
        current = self._open
        member = self._members.setdefault(name, Member())
        is_new_peer = member.peer != peer  # another process, which has not received the weights
        member.peer = peer
        member.num_examples = join.num_examples
        member.alive_at_s = at_s
        is_working = join.is_busy and not is_new_peer  # it trains, or weights are in transit
        if not is_working:  # else it may just be receiving the base
            member.base_digest = join.base
        self._leave_out_absent(at_s)
        if current is None or is_working:
            return []
        owes_update = current.state.is_waiting_for(name) and name not in current.decoding
        if not owes_update or at_s >= current.state.config.deadline_at_s:
            return []
        if is_new_peer:
            member.timer = RetransmissionTimer(AGAIN_S)
            member.timer.send(at_s)
        elif at_s < member.timer.due_at_s:
            return []
        else:
            member.timer.send_again(at_s)
        return [self._hand_out(current, name, at_s)]

    # ------------------------------------------------------------ one round

    @property
    def phase(self) -> RoundsPhase:
        """`closed` until `take`, `failed` until the next `open`."""
        if self._open is None:
            return "idle"
        phase = self._open.state.phase
        if phase in {"closed", "failed"} and self._open.decoding:
            return "open"  # updates that arrived in time are still being decoded
        return phase if phase != "taken" else "idle"

    def open(self, message: Round, weights: np.ndarray, at_s: float) -> list[Instruction]:
        """Sample clients and send each the message, with its name, and the weights float32 [P]. At least a quorum must have joined.

        The round ends after the job's `round_deadline_s`, or the message's `reply_within_s` if that is earlier.
        """
        attempt = self._count_attempt(message.num_rounds)
        stragglers = self._job.stragglers
        # every node has the job's seed, but differential privacy assumes that the sample is secret
        rng = np.random.default_rng([self._job.seed, message.num_rounds, attempt] if self._job.privacy is None else None)
        if message.scoring in WITHOUT_STEPS:
            num_wanted = len(self._members)
        else:
            num_wanted = self._count_drawn(len(self._expected))
        drawn = sample_uniformly(self.joined, min(num_wanted, len(self._members)), rng)
        config = RoundConfig(
            round=message.round,
            clients=drawn,
            num_parameters=self._num_parameters,
            quorum=min(self._quorum(len(drawn)), len(drawn)),
            enough=min(stragglers.count_needed(len(self._expected)), len(drawn)) if stragglers is not None else None,
            deadline_at_s=at_s + min(self._job.round_deadline_s, message.reply_within_s),
            masked=self._job.secure_aggregation,
        )
        self._on_drawn(message, drawn, at_s)
        sampled = len(drawn) / len(self._members)
        self._open = current = _OpenRound(state=RoundState(config), opened_at_s=at_s, message=message, weights=weights, sampled=sampled)
        for name in drawn:
            self._members[name].timer.send(at_s)
        absent = self._find_absent(at_s)
        return [self._hand_out(current, name, at_s) for name in drawn if name not in absent]

    def on_contribution(self, event: Received, contribution: Contribution) -> list[Instruction]:
        """Acknowledge an update and decode it."""
        name = contribution.header.client
        current = self._open
        out = self._ports.acknowledge(event)
        if current is None or name not in self._members:
            return out
        current.up_bytes += event.num_bytes
        reason = current.state.find_reason_against(contribution.header, event.at_s) or ("duplicate" if name in current.decoding else None)
        if reason is not None:
            current.state.refuse(reason)
            return out
        current.decoding.add(name)
        member = self._members[name]
        member.heard_at_s = member.alive_at_s = event.at_s
        member.base_digest = self.base_digest  # the client needed the base for its update
        return [*out, Decode(contribution=contribution, payload=event.payload)]

    def on_decoded(self, decoded: Decoded) -> None:
        """Offer a decoded update to the round."""
        current = self._open
        if current is None or decoded.round != current.state.config.round or decoded.client not in current.decoding:
            return
        current.decoding.discard(decoded.client)
        heard_at_s = self._members[decoded.client].heard_at_s  # the arrival counts, so that decoding makes no update late
        if decoded.update is None:
            refusal: Refusal | None = current.state.refuse("unreadable")
        elif current.message.compare and not _is_sound(decoded):
            refusal = current.state.refuse("bad_metrics")
        else:
            refusal = current.state.offer(decoded.update, heard_at_s)
        if refusal is not None or decoded.update is None:
            current.left_out[decoded.client] = f"its update is refused: {decoded.error or refusal}"
            current.state.give_up_on(decoded.client, heard_at_s)
        else:
            self._members[decoded.client].timer.record_answer(heard_at_s, decoded.update.header.metrics.get("dwell_s", 0.0))
            if current.message.compare and decoded.estimate is not None and decoded.gradient is not None:
                current.estimates[decoded.client] = (decoded.estimate, decoded.gradient)
        self._leave_out_absent(heard_at_s)

    def on_declined(self, declined: Declined, at_s: float) -> list[Instruction]:
        """Record that a client will send no update, perhaps because it lacks the base model.

        An edge aggregator also sends a Declined on behalf of each of its devices that declines.
        """
        if declined.client in self._members and not self.only_scores:
            self._members[declined.client].base_digest = ""
        if self._open is not None and declined.round == self._open.state.config.round:
            # The names of an edge's devices are unknown here, so their number is limited instead.
            is_behind_edge = self._has_edges and len(self._open.left_out) < self._job.data.num_clients
            if self._open.state.is_waiting_for(declined.client) or is_behind_edge:
                self._open.left_out[declined.client] = declined.message[:MAX_REASON_CHARS]
            self._open.state.give_up_on(declined.client, at_s)
            self._leave_out_absent(at_s)
        return []

    def poll(self, at_s: float) -> list[Instruction]:
        """Check the deadline."""
        if self._open is not None and not self._open.decoding:
            self._open.state.poll(at_s)
        return []

    @property
    def only_scores(self) -> bool:
        """Whether the last round asked for scores and no updates. It ends as `failed`, unless clients send masked outcomes."""
        return self._open is not None and self._open.message.scoring in WITHOUT_STEPS

    @property
    def failure(self) -> str:
        """Reason for the failed round."""
        if self._open is None or not self._open.left_out:
            return "no quorum by the deadline"
        return "too few clients sent an update; " + "; ".join(map(": ".join, self._open.left_out.items()))

    @property
    def deadline_at_s(self) -> float:
        """Deadline of the current round. Infinite if there is none, or while updates that arrived in time are being decoded."""
        current = self._open
        if current is not None and current.state.phase == "open" and not current.decoding:
            return current.state.config.deadline_at_s
        return math.inf

    def take(self, at_s: float) -> Collected:
        """The result of the closed round. Call it once."""
        current = self._open
        assert current is not None
        assert self.phase == "closed"
        updates = current.state.take()
        clients = tuple(update.header.client for update in updates)
        examples = cap_claimed_examples({update.header.client: update.header.num_examples for update in updates}, self._job.max_claim)
        updates = tuple(_weigh(update, examples[update.header.client]) for update in updates)
        estimates = [
            (msgspec.structs.replace(current.estimates[name][0], num_examples=examples[name]), current.estimates[name][1])
            for name in clients
            if name in current.estimates
        ]
        slowest = max(updates, key=lambda update: self._members[update.header.client].heard_at_s).header
        member = self._members[slowest.client]
        dwell_s = slowest.metrics.get("dwell_s", 0.0)
        weights = np.array([update.header.num_examples for update in updates], dtype=np.float64)
        losses = np.array([update.header.metrics.get("loss", math.nan) for update in updates])
        sums: dict[str, float] = {}
        for update in updates:
            for name, value in update.header.metrics.items():
                sums[name] = sums.get(name, 0.0) + value
        return Collected(
            updates=updates,
            sampled=current.sampled,
            estimates=tuple(estimate for estimate, _ in estimates),
            gradients=tuple(gradient for _, gradient in estimates),
            clients=clients,
            missing=current.state.list_stragglers(),
            left_out={name: "it has not joined" for name in self._expected if name not in self._members} | current.left_out,
            refused=dict(current.state.num_refused),
            loss=float(losses @ weights / weights.sum()),
            compute_s=slowest.metrics.get("compute_s", 0.0),
            transfer_s=max(0.0, member.heard_at_s - member.sent_at_s - dwell_s) + slowest.metrics.get("transfer_s", 0.0),
            lasted_s=at_s - current.opened_at_s,
            up_bytes=current.up_bytes,
            down_bytes=current.down_bytes,
            sums=sums,
        )

    # ------------------------------------------------------------ details

    def _find_absent(self, at_s: float) -> set[str]:
        return {name for name, member in self._members.items() if self._notices_absence and at_s - member.alive_at_s > ABSENT_S}

    def _leave_out_absent(self, at_s: float) -> None:
        if self._notices_absence and self._open is not None and not self._open.decoding:
            self._open.state.end_without(self._find_absent(at_s), needs_quorum=not self.only_scores)

    def _hand_out(self, current: _OpenRound, name: str, at_s: float) -> Instruction:
        """Send the round's message and weights to one client, and count the bytes."""
        member = self._members[name]
        config = current.state.config
        within_s = max(0.0, config.deadline_at_s - at_s)
        message = msgspec.structs.replace(current.message, client=name, reply_within_s=within_s, masking=self._masking(name))
        sent = self._ports.down(member.peer, message, self._pack_payload(current, member))
        member.sent_at_s = at_s
        member.heard_at_s = 0.0
        current.down_bytes += sent.num_bytes
        return sent.send

    @property
    def base_digest(self) -> str:
        """Digest of `base`; empty without one."""
        if self.base is None:
            return ""
        return self.base.digest

    def _pack_payload(self, current: _OpenRound, member: Member) -> Payload:
        if self.base is None or member.base_digest == self.base.digest:
            return pack_weights([current.weights])
        return pack_weights([current.weights, self.base.vector])

    def _count_attempt(self, num_rounds: int) -> int:
        """Number of this attempt at the next round, from 1. With the number of rounds it determines the sample, independent of clocks."""
        after, attempts = self._attempts
        self._attempts = num_rounds, (attempts if after == num_rounds else 0) + 1
        return self._attempts[1]

    def _on_drawn(self, message: Round, drawn: Sequence[str], at_s: float) -> None:
        """Called before the weights of a round are sent."""

    def _masking(self, client: str) -> Masking | None:
        """The client's masking settings. Only `SecureRounds` has any."""
        return None

    def _count_drawn(self, num_clients: int) -> int:
        return count_drawn(self._job.sample_fraction, num_clients)

    def _quorum(self, num_drawn: int) -> int:
        stragglers = self._job.stragglers
        if stragglers is not None and stragglers.rule == "coded":
            return stragglers.count_needed(len(self._expected))
        return max(1, math.ceil(self._job.quorum_fraction * num_drawn))


def _weigh(update: Update, num_examples: int) -> Update:
    """Copy the update with `num_examples` as its number of examples."""
    return msgspec.structs.replace(update, header=msgspec.structs.replace(update.header, num_examples=num_examples))


def _is_sound(decoded: Decoded) -> bool:
    """Whether a client's estimate of its loss surface is missing or finite."""
    estimate = decoded.estimate
    gradient = decoded.gradient
    if estimate is None or gradient is None:
        return True
    return all(0.0 <= value < math.inf for value in (estimate.lipschitz, estimate.smoothness)) and bool(np.isfinite(gradient).all())
