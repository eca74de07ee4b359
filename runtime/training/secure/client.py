"""The client with secure aggregation: exchanges keys and shares before its local steps, and reveals shares after them.

Round ──► MaskKeys ─ KeyBook ──► KeyShares ─ SealedShares ──► LocalSteps ─ Contribution ─ Survivors ──► Revealed

The server sends Round, KeyBook, SealedShares and Survivors, and the client answers each. Shares are parts of a client's secrets, with
which the server removes the masks from the sum. The trainer creates all masking messages (AnswerMasking), because only it has the secrets.
"""

from __future__ import annotations

import msgspec

from drlctl.runtime.messages import FitJob, KeyBook, Message, Revealed, SealedShares, Survivors
from drlctl.runtime.protocol.events import Instruction, Received, TrainingResult
from drlctl.runtime.training.common.ports import Ports
from drlctl.runtime.training.common.tasks import Prepared
from drlctl.runtime.training.federated.client import FederatedClient
from drlctl.runtime.training.federated.tasks import LocalSteps
from drlctl.runtime.training.secure.tasks import AnswerMasking, MaskingAnswered


class SecureClientRole(FederatedClient):
    """A client with masked updates. Takes each step once per round, and ignores repeated messages and those of other rounds."""

    def __init__(self, job: FitJob, prepared: Prepared, ports: Ports) -> None:
        super().__init__(job, prepared, ports)
        self._steps: LocalSteps | None = None
        """The round's local steps, which wait until the other clients' shares arrive."""
        self._done: set[type[Message]] = set()
        """The kinds of masking messages that have been handled in this round."""

    def on_message(self, event: Received) -> list[Instruction]:
        """Masking messages and rounds."""
        message = event.message
        if not isinstance(message, KeyBook | SealedShares | Survivors):
            return super().on_message(event)
        if isinstance(message, Survivors):  # it comes after the update was sent, which has ended the round here
            number = self._last_round
        else:
            number = self._round.round if self._round is not None else -1
        if event.source != "up" or message.client != self._name or message.round != number or type(message) in self._done:
            return []
        self._done.add(type(message))
        if not isinstance(message, SealedShares):
            return [AnswerMasking(job=self._job.name, round=number, message=message)]
        if self._steps is None:
            return []
        return [msgspec.structs.replace(self._steps, sealed=message.sealed)]

    def on_done(self, result: TrainingResult, at_s: float) -> list[Instruction]:
        """Send the trainer's masking message. If it has an error, the client leaves the round."""
        if not isinstance(result, MaskingAnswered):
            return super().on_done(result, at_s)
        is_current = self._round is not None and self._round.round == result.round
        if result.message is not None:
            if is_current or isinstance(result.message, Revealed):  # shares are revealed after the round has ended here
                return self._ports.up_control(result.message)
            return []
        if is_current:
            return self._leave(result.round, result.error, at_s)
        return []

    def _begin(self, steps: LocalSteps) -> list[Instruction]:
        """Begin a round with the exchange of keys, where the base class would begin the local steps."""
        assert self._round is not None
        self._steps = steps
        self._done = set()
        if steps.scoring == "only":  # no update follows
            self._steps = None
            return [steps]
        if self._round.masking is None:  # never send an unmasked update
            return self._leave(steps.round, "the job uses secure aggregation, but the round has no masking settings", self._arrived_at_s)
        return [AnswerMasking(job=self._job.name, round=steps.round, message=self._round)]

    def _leave(self, number: int, reason: str, at_s: float) -> list[Instruction]:
        self._end_round(number, at_s)
        return self._decline(number, reason)
