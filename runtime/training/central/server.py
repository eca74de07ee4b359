"""The server in centralised training: receives the examples of all clients, trains on them, and keeps the records.

joining ──all uploaded, or a quorum at the deadline──► training ──► done or failed (progress.py)
upload:   Join ─► Wanted ─► Upload ─► StoreExamples ─► StoredExamples ─► Wanted ─► ... until the client has no more
a round:  CentralSteps ─► CentralDone ─► record ─► Save ─► next

Wanted tells a client from which example on it must send. StoreExamples, CentralSteps and Save are tasks for the node's trainer.
Clients that finish their upload later are included from the next round on. The first record includes the upload.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from drlctl.runtime.messages import FitJob, FitReport, Join, RoundRecord, SetTau, Upload, Uploaded, Wanted
from drlctl.runtime.protocol.events import Instruction, Received, TrainingResult
from drlctl.runtime.training.central.tasks import CentralDone, CentralSteps, StoredExamples, StoreExamples
from drlctl.runtime.training.common.ports import Ports
from drlctl.runtime.training.common.progress import ServerProgress
from drlctl.runtime.training.common.role import RoleBase
from drlctl.runtime.training.common.tasks import Prepared, Save, Saved
from drlctl.runtime.training.tau.control import TauState


@dataclass(slots=True)
class _Since:
    """Measurements since the last record."""

    at_s: float
    """Time of the last record, or of the server's start."""
    uploaded_at_s: float = 0.0
    """Arrival of the last chunk before the first round."""
    up_bytes: int = 0
    raw_bytes: int = 0
    """Size of the newly stored examples. `up_bytes` counts the messages that carried uploads."""
    joules: float = 0.0
    refused: int = 0


class CentralServer(RoleBase):
    """The server of one job."""

    def __init__(self, job: FitJob, clients: tuple[str, ...], prepared: Prepared, ports: Ports, at_s: float) -> None:
        super().__init__(job, ports)
        assert prepared.weights is not None, "the server needs initial weights"
        self._expected = clients
        self._weights: np.ndarray = prepared.weights
        self._held = dict(prepared.held)
        """Client -> how many of its examples the server has stored, and how many it has in all."""
        self._peers: dict[str, bytes] = {}
        self._tau = job.tau.tau
        self._attempt = prepared.attempt
        """Number of the last round that was begun. Failed rounds count too."""
        self._progress = ServerProgress(job, prepared.records, at_s)
        self._since = _Since(at_s=at_s)
        self._round_clients: tuple[str, ...] = ()
        """The clients on whose examples the current round trains; empty while no round runs."""

    # ------------------------------------------------------------ events

    def on_message(self, event: Received) -> list[Instruction]:
        """Joins and uploads of clients."""
        match event.message:
            case Join(client=client, num_examples=total) if event.source == "down" and client in self._expected:
                self._peers[client] = event.peer
                if client in self._held and self._held[client].total != total:
                    del self._held[client]  # the client has restarted with other examples
                return [self._want(client), *self._advance(event.at_s)]
            case Upload() if event.source == "down" and event.message.client in self._expected:
                return self._on_upload(event, event.message)
            case Uploaded(client=client, joules=joules) if event.source == "down" and client in self._expected:
                self._since.joules += joules
            case SetTau(tau=tau):
                self._progress.request_tau(tau)
        return []

    def on_done(self, result: TrainingResult, at_s: float) -> list[Instruction]:
        """Results of the trainer."""
        match result:
            case StoredExamples():
                return self._on_stored(result, at_s)
            case CentralDone():
                return self._on_steps(result, at_s)
            case Saved(error=error):
                self._progress.note_saved(error)
        return []

    def tick(self, at_s: float) -> list[Instruction]:
        """Begin if the saved examples are enough, or the deadline for uploads has passed."""
        return self._advance(at_s)

    @property
    def next_tick_at_s(self) -> float:
        """Deadline for uploads; at once if all uploads are complete, as after a restart."""
        if self._progress.phase != "joining":
            return math.inf
        if len(self._list_complete()) < len(self._expected):
            return self._progress.join_by_s
        return 0.0

    @property
    def weights(self) -> np.ndarray:
        """The weights after the last round."""
        return self._weights

    def report(self, request_id: int, since_round: int) -> FitReport:
        """Progress of the job, with records of rounds after `since_round`. Clients with a complete upload count as joined."""
        return self._progress.report(request_id, since_round, tau=self._tau, joined=self._list_complete())

    # ------------------------------------------------------------ uploads

    def _on_upload(self, event: Received, upload: Upload) -> list[Instruction]:
        self._peers[upload.client] = event.peer
        self._since.up_bytes += event.num_bytes
        ack = self._ports.acknowledge(event)
        store = StoreExamples(job=self._job.name, client=upload.client, first=upload.first, total=upload.total, payload=event.payload)
        return [*ack, store]

    def _on_stored(self, stored: StoredExamples, at_s: float) -> list[Instruction]:
        if stored.error:  # no answer, so that the client waits before it tries again
            self._since.refused += 1
            self._progress.message = f"examples of {stored.client} were refused: {stored.error}"
            return []
        self._held[stored.client] = stored.held
        self._since.raw_bytes += stored.new_bytes
        if self._progress.phase == "joining":  # the deadline moves on while uploads make progress
            self._since.uploaded_at_s = at_s
            self._progress.join_by_s = max(self._progress.join_by_s, at_s + self._job.round_deadline_s)
        want = [self._want(stored.client)] if stored.client in self._peers else []
        return [*want, *self._advance(at_s)]

    def _want(self, client: str) -> Instruction:
        held = self._held.get(client)
        wanted = Wanted(job=self._job.name, client=client, first=held.num if held is not None else 0)
        return self._ports.down_control(self._peers[client], wanted)

    def _list_complete(self) -> tuple[str, ...]:
        """Clients whose upload is complete."""
        held = self._held
        return tuple(name for name in self._expected if name in held and held[name].num == held[name].total > 0)

    # ------------------------------------------------------------ from round to round

    def _advance(self, at_s: float) -> list[Instruction]:
        quorum = max(1, math.ceil(self._job.quorum_fraction * len(self._expected)))
        begins = self._progress.try_to_begin(self._list_complete(), len(self._expected), quorum, at_s, having="uploaded all examples")
        return self._begin_round() if begins else []

    def _begin_round(self) -> list[Instruction]:
        self._attempt += 1
        self._tau = self._progress.choose_tau(otherwise=self._tau)
        self._round_clients = self._list_complete()
        if not self._round_clients:
            self._progress.fail("all clients have restarted with other examples; start the job again")
            return []
        steps = CentralSteps(
            job=self._job.name,
            round=self._attempt,
            tau=self._tau,
            weights=self._weights,
            clients=self._round_clients,
            evaluate=self._progress.next_is_evaluated,
        )
        return [steps]

    def _on_steps(self, done: CentralDone, at_s: float) -> list[Instruction]:
        if not self._round_clients or done.round != self._attempt:
            return []
        if done.weights is None:
            return self._retry(done.error)
        self._weights = done.weights
        self._progress.add(self._record(self._round_clients, done, at_s), then_saved=True)
        self._since = _Since(at_s=at_s)
        state = TauState(tau=self._tau)
        save = Save(job=self._job.name, weights=self._weights, records=self._progress.records, attempt=self._attempt, tau=state)
        if self._progress.is_over:
            self._round_clients = ()
            return [save]
        return [save, *self._begin_round()]

    def _retry(self, reason: str) -> list[Instruction]:
        if self._progress.try_again(reason):
            return self._begin_round()
        self._round_clients = ()
        return []

    def _record(self, clients: tuple[str, ...], done: CentralDone, at_s: float) -> RoundRecord:
        since = self._since
        transfer_s = max(0.0, since.uploaded_at_s - since.at_s)
        return RoundRecord(
            round=self._progress.num_rounds + 1,
            tau=self._tau,
            at_s=self._progress.compute_elapsed_s(at_s),
            clients=clients,
            missing=tuple(name for name in self._expected if name not in clients),
            loss=done.loss,
            accuracy=done.accuracy,
            test_loss=done.test_loss,
            compute_s=done.compute_s,
            transfer_s=transfer_s,
            waiting_s=max(0.0, at_s - since.at_s - transfer_s - done.compute_s),
            up_bytes=(since.up_bytes, since.up_bytes if self._job.root == "cloud" else 0),  # the same frames cross both links
            device_joules=since.joules,
            refused={"unusable_examples": since.refused} if since.refused else {},
            raw_bytes=since.raw_bytes,
        )
