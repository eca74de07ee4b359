"""The client in centralised training: uploads its examples in chunks, as the server requests them.

Join ──Wanted──► PackExamples ──► PackedExamples ──► Upload ──Wanted──► ... ──Wanted (all)──► Uploaded
`_join_at_s`, the time of the next Join, also serves as the time limit for the server's answer to a chunk.
The client keeps no state about sent chunks. If a message is lost, it joins again, and the server's answer says where to continue.
"""

from __future__ import annotations

from drlctl.runtime.messages import FitJob, FitReport, Upload, Uploaded, Wanted
from drlctl.runtime.protocol.events import Instruction, Received, TrainingResult
from drlctl.runtime.training.central.tasks import PackedExamples, PackExamples
from drlctl.runtime.training.common.ports import Ports
from drlctl.runtime.training.common.role import REJOIN_S, RoleBase
from drlctl.runtime.training.common.tasks import Prepared

REMIND_S = 5.0
"""Interval between Joins after a complete upload, in case the server was restarted without the examples."""


class CentralClient(RoleBase):
    """One client of one job."""

    def __init__(self, job: FitJob, prepared: Prepared, ports: Ports) -> None:
        super().__init__(job, ports)
        self._num_examples = prepared.num_examples
        self._pending: int | None = None
        """First example of the chunk being packed or sent."""
        self._transfer: int | None = None
        """The transfer id of the last chunk sent."""
        self._num_held = 0
        """Number of examples that the server has, by its last Wanted."""
        self._joules = 0.0
        """Energy of the upload that the server has not been told yet."""

    # ------------------------------------------------------------ events

    def on_message(self, event: Received) -> list[Instruction]:
        """The server's next request."""
        message = event.message
        if event.source != "up" or not isinstance(message, Wanted) or message.client != self._ports.name:
            return []
        self._num_held = message.first
        if message.first >= self._num_examples:
            return self._on_complete(event.at_s)
        if message.first == self._pending and event.at_s < self._join_at_s:  # this chunk is under way, and not overdue
            return []
        self._pending = message.first
        self._join_at_s = event.at_s + self._job.step_deadline_s
        return [PackExamples(job=self._job.name, first=message.first)]

    def on_done(self, result: TrainingResult, at_s: float) -> list[Instruction]:
        """Send the packed chunk."""
        if not isinstance(result, PackedExamples) or result.first != self._pending or result.error:
            return []
        message = Upload(request_id=0, job=self._job.name, client=self._ports.name, first=result.first, total=self._num_examples)
        sent = self._ports.up(message, result.payload, at_s)
        if sent is None:
            self._rejoin_soon(at_s)
            return []
        self._transfer = sent.transfer_id
        self._join_at_s = at_s + self._job.step_deadline_s + 4 * sent.sending_s  # two links, there and back
        self._joules += self._ports.joules(0.0, sent.num_bytes, sent.sending_s)
        return [sent.send]

    def tick(self, at_s: float) -> list[Instruction]:
        """Send a Join: until the first answer, after a missing answer, and at intervals once all examples are uploaded."""
        if at_s >= self._join_at_s:
            self._pending = None
        return self._join(self._num_examples, at_s, again_s=REJOIN_S if self._num_held < self._num_examples else REMIND_S)

    def on_upstream_lost(self, at_s: float) -> list[Instruction]:
        """The current chunk may be lost."""
        self._rejoin_soon(at_s)
        return []

    def on_undelivered(self, transfer_id: int, at_s: float) -> list[Instruction]:
        """The chunk was not sent."""
        if transfer_id == self._transfer:
            self._rejoin_soon(at_s)
        return []

    @property
    def next_tick_at_s(self) -> float:
        """Time of the next Join."""
        return self._join_at_s

    def report(self, request_id: int, since_round: int) -> FitReport:
        """The client's report. Its phase is `training` once the server has all examples, and `joining` before."""
        complete = self._num_held >= self._num_examples
        return FitReport(request_id=request_id, job=self._job.name, phase="training" if complete else "joining", round=0)

    # ------------------------------------------------------------ details

    def _on_complete(self, at_s: float) -> list[Instruction]:
        self._pending = None
        self._join_at_s = at_s + REMIND_S
        if not self._joules:
            return []
        sent = self._ports.up_control(Uploaded(job=self._job.name, client=self._ports.name, joules=self._joules))
        self._joules = 0.0 if sent else self._joules
        return sent

    def _rejoin_soon(self, at_s: float) -> None:
        self._pending = None
        self._join_at_s = min(self._join_at_s, at_s + REJOIN_S)
