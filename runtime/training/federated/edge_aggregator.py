"""The edge in hierarchical federated learning: averages its devices for `edge_rounds` rounds, then updates the cloud.

The edge is a client of the cloud, and a server to its devices. One outer round of the cloud has `edge_rounds` inner rounds:

    Round from the cloud ──► open an inner round ──► Aggregate ──► Aggregated ──► next inner round, or Contribution to the cloud

The time until the cloud's deadline is divided among the remaining steps, so that a silent device does not make the edge miss it.

Source: Liu et al., "Client-Edge-Cloud Hierarchical Federated Learning", ICC 2020, algorithm 1 (HierFAVG).
"""

from __future__ import annotations

import math

import msgspec
import numpy as np

from drlctl.runtime.messages import Contribution, Declined, FitJob, FitPhase, FitReport, Join, Round, Score, UpdateHeader
from drlctl.runtime.protocol.events import Instruction, Received, TrainingResult
from drlctl.runtime.training.aggregation.update import find_defect, read_vectors
from drlctl.runtime.training.common.ports import Ports
from drlctl.runtime.training.common.role import REJOIN_S, SILENT, RoleBase
from drlctl.runtime.training.common.tasks import Prepared
from drlctl.runtime.training.federated.rounds import Collected, Rounds
from drlctl.runtime.training.federated.tasks import Aggregate, Aggregated, Decoded
from drlctl.runtime.training.transfer.base_model import BaseModel

ATTEMPTS_PER_ROUND = 1 << 20
"""Range of edge round numbers within each cloud round. It keeps the numbers unique after restarts."""


class EdgeAggregator(RoleBase):
    """The edge aggregator of one job."""

    def __init__(self, job: FitJob, clients: tuple[str, ...], prepared: Prepared, ports: Ports) -> None:
        super().__init__(job, ports)
        self._num_parameters = prepared.num_parameters
        self._rounds = Rounds(job, clients, prepared.num_parameters, ports, is_edge=True)
        self._needs_base = job.clients_need_base
        self._outer: Round | None = None
        """The cloud's round in progress; None between rounds."""
        self._arrived_at_s = 0.0
        self._cloud_weights: np.ndarray | None = None
        """The cloud's weights, from which the edge's update is the difference. The frozen base model is `_rounds.base`."""
        self._weights: np.ndarray | None = None
        """The weights from which the next inner round starts."""
        self._num_inner_done = 0
        """Counts from the start of the outer round, as does `_num_inner_failed`."""
        self._num_inner_failed = 0
        self._num_outer_done = 0
        self._last_round = -1
        """The last outer round that the edge has answered or declined."""
        self._collected: Collected | None = None
        """The inner round that the trainer is aggregating."""
        self._sums: dict[str, float] = {}
        """The measurements of the outer round so far, for the cloud."""
        self._join_at_s = math.inf
        self._transfer_id: int | None = None
        self._sent_round = -1
        """The outer round of the last update, or -1 if that was not sent. The compressor keeps its state only after a sent update."""

    # ------------------------------------------------------------ events

    def on_message(self, event: Received) -> list[Instruction]:
        """Joins and contributions of devices, rounds of the cloud."""
        match event.message:
            case Join() if event.source == "down":
                out = self._rounds.join(event.message, event.peer, event.at_s)
                # An idle edge plans its own Join to the cloud. While devices are missing, it first gives them some time.
                if self._outer is None and math.isinf(self._join_at_s):
                    self._join_at_s = event.at_s + (0.0 if self._rounds.complete else REJOIN_S)
                return [*out, *self._advance(event.at_s)]
            case Score() if event.source == "down":
                return self._ports.up_control(event.message)
            case Contribution() if event.source == "down":
                return self._rounds.on_contribution(event, event.message)
            case Declined() if event.source == "down":
                self._rounds.on_declined(event.message, event.at_s)
                return self._advance(event.at_s)
            case Round() if event.source == "up" and event.message.client == self._ports.name:
                return self._on_round(event, event.message)
            case _:
                return []

    def on_done(self, result: TrainingResult, at_s: float) -> list[Instruction]:
        """Results of the trainer."""
        if isinstance(result, Decoded):
            self._rounds.on_decoded(result)
            return self._advance(at_s)
        if isinstance(result, Aggregated):
            return self._on_aggregated(result, at_s)
        return []

    def tick(self, at_s: float) -> list[Instruction]:
        """Check the round's deadline, and join the cloud's job once enough devices have joined."""
        self._rounds.poll(at_s)
        out = self._advance(at_s)
        if len(self._rounds.joined) < self._rounds.quorum:
            self._join_at_s = math.inf  # until the next Join of a device
            return out
        return [*out, *self._join(self._rounds.num_examples, at_s, base=self._rounds.base_digest)]

    def on_undelivered(self, transfer_id: int, at_s: float) -> list[Instruction]:
        """The update was not sent, so the compressor's state after it is discarded."""
        if transfer_id == self._transfer_id:
            self._sent_round = -1
        return []

    @property
    def next_tick_at_s(self) -> float:
        """The round's deadline, or the time to join."""
        return min(self._rounds.deadline_at_s, self._join_at_s)

    def report(self, request_id: int, since_round: int) -> FitReport:
        """The joined devices, and the number of cloud rounds completed."""
        phase: FitPhase = "training" if self._num_outer_done or self._outer is not None else "joining"
        return FitReport(request_id=request_id, job=self._job.name, phase=phase, round=self._num_outer_done, joined=self._rounds.joined)

    # ------------------------------------------------------------ rounds

    def _on_round(self, event: Received, message: Round) -> list[Instruction]:
        out = self._ports.acknowledge(event)
        if message.round == (self._outer.round if self._outer is not None else self._last_round):
            return out  # a repeated message of the current or last round
        vectors = read_vectors(event.payload)  # the weights, and then the frozen base model if the cloud sends it
        if vectors and find_defect(vectors[0], self._num_parameters) is None:
            weights = vectors[0]
        else:
            weights = None
        self._rounds.base = BaseModel.from_vector(vectors[1]) if len(vectors) > 1 else self._rounds.base
        if (reason := self._find_reason_against(weights)) or weights is None:
            return [*out, *self._give_up(message, reason, event.at_s)]
        self._outer = message
        self._arrived_at_s = event.at_s
        self._cloud_weights = self._weights = weights
        self._num_inner_done = self._num_inner_failed = 0
        self._sums = {}
        self._collected = None
        self._join_at_s = math.inf
        return [*out, *self._open(event.at_s)]

    def _find_reason_against(self, weights: np.ndarray | None) -> str:
        if weights is None:
            return "the received weights do not fit this network"
        if self._needs_base and self._rounds.base is None:
            return "the edge has not received the pretrained network yet; the next round includes it"
        if self._rounds.joined:
            return ""
        return "no device has joined"

    def _open(self, at_s: float) -> list[Instruction]:
        """Open the next inner round, with an equal share of the time that is left."""
        assert self._outer is not None
        assert self._weights is not None
        number = self._outer.round * ATTEMPTS_PER_ROUND + self._num_inner_done + self._num_inner_failed
        num_shares = self._job.edge_rounds - self._num_inner_done + 1  # one for the update to the cloud
        within_s = (self._arrived_at_s + self._outer.reply_within_s - at_s) / num_shares
        message = msgspec.structs.replace(self._outer, round=number, reply_within_s=max(0.0, within_s), compare=False)
        # Devices score only the cloud's weights, which only the first inner round has.
        message = msgspec.structs.replace(message, scoring="no") if self._num_inner_done else message
        return self._rounds.open(message, self._weights, at_s)

    def _advance(self, at_s: float) -> list[Instruction]:
        """Repeat a failed inner round or give up; aggregate a closed one, and tell the cloud which devices it lacks."""
        if self._outer is None or self._weights is None or self._collected is not None:
            return []
        if self._rounds.phase == "failed":
            self._num_inner_failed += 1
            if self._num_inner_failed < self._job.max_failed_rounds and not self._rounds.only_scores:
                return self._open(at_s)
            return self._give_up(self._outer, f"{self._num_inner_failed} rounds of its devices failed: {self._rounds.failure}", at_s)
        if self._rounds.phase != "closed":
            return []
        self._collected = self._rounds.take(at_s)
        last = self._num_inner_done + 1 >= self._job.edge_rounds
        task = Aggregate(
            job=self._job.name,
            weights=self._weights,
            updates=self._collected.updates,
            upwards=self._make_header(self._collected) if last else None,
            base=self._cloud_weights,
            sent_round=self._sent_round,
        )
        out: list[Instruction] = []
        for name, reason in (dict.fromkeys(self._collected.missing, SILENT) | self._collected.left_out).items():
            out += self._decline(self._outer.round, reason, name)
        return [*out, task]

    def _on_aggregated(self, result: Aggregated, at_s: float) -> list[Instruction]:
        collected = self._collected
        self._collected = None
        if collected is None or self._outer is None:
            return []
        if result.weights is None:
            return self._give_up(self._outer, result.error, at_s)
        self._count(collected)
        self._weights = result.weights
        self._num_inner_done += 1
        if result.header is None:  # only the last inner round gives an update for the cloud
            return self._open(at_s)
        return self._contribute(result, at_s)

    def _count(self, collected: Collected) -> None:
        """Add a round's measurements to those reported to the cloud."""
        measured = {
            "compute_s": collected.compute_s,
            "transfer_s": collected.transfer_s,
            "joules": collected.sums.get("joules", 0.0),
            "uplink_up_bytes": float(collected.up_bytes),
            "uplink_down_bytes": float(collected.down_bytes),
        }
        for name, value in measured.items():
            self._sums[name] = self._sums.get(name, 0.0) + value
        self._sums["loss"] = collected.loss

    def _make_header(self, collected: Collected) -> UpdateHeader:
        assert self._outer is not None
        return UpdateHeader(
            client=self._ports.name,
            round=self._outer.round,
            num_examples=sum(update.header.num_examples for update in collected.updates),
            num_local_steps=self._outer.tau * self._job.edge_rounds,
        )

    def _contribute(self, result: Aggregated, at_s: float) -> list[Instruction]:
        assert result.header is not None
        assert self._outer is not None
        self._last_round = self._outer.round
        self._outer = None
        self._join_at_s = at_s + REJOIN_S
        self._num_outer_done += 1
        metrics = self._sums | {"dwell_s": at_s - self._arrived_at_s}
        message = Contribution(
            request_id=0,
            job=self._job.name,
            header=msgspec.structs.replace(result.header, metrics=metrics),
            compressor=self._job.compressor,
            parameters=result.parameters,
        )
        sent = self._ports.up(message, result.payload, at_s)
        self._transfer_id = sent.transfer_id if sent is not None else None
        self._sent_round = result.header.round if sent is not None else -1
        return [sent.send] if sent is not None else []

    def _give_up(self, outer: Round, reason: str, at_s: float) -> list[Instruction]:
        self._outer = None
        self._last_round = outer.round
        self._join_at_s = at_s + REJOIN_S
        return self._decline(outer.round, reason)
