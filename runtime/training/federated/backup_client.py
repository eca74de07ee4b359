"""The client of a federated job with backup copies, in which a fast client does the work of a slow one.

Each client owns one part of the data, and has copies of the next clients' parts. After its own update, it trains on these copies, until
the next round begins. `LocalSteps.copy` says which part it trains on: 0 is its own, 1 that of the next client, and so on.

Round ──► LocalSteps ──► Contribution ──► LocalSteps of the next part ──► Contribution in its owner's name ──► ...
The server takes the first update for each part.
"""

from __future__ import annotations

import msgspec

from drlctl.runtime.messages import FitJob
from drlctl.runtime.protocol.events import Instruction, TrainingResult
from drlctl.runtime.training.common.ports import Ports
from drlctl.runtime.training.common.tasks import Prepared
from drlctl.runtime.training.federated.client import FederatedClient
from drlctl.runtime.training.federated.tasks import CancelLocal, LocalDone, LocalSteps


class BackupClient(FederatedClient):
    """One of several clients that hold copies of each other's data; `clients` are their names in the order of the parts."""

    def __init__(self, job: FitJob, clients: tuple[str, ...], prepared: Prepared, ports: Ports) -> None:
        super().__init__(job, prepared, ports)
        self._clients = clients
        self._steps: LocalSteps | None = None
        """The last task that was begun in this round."""

    def on_done(self, result: TrainingResult, at_s: float) -> list[Instruction]:
        """Send the update, and begin the next copy."""
        if self._round is not None:  # the client still trains on its own part
            out = super().on_done(result, at_s)  # sets `_round` to None if that part is done
            return [*out, *self._copy_next()] if self._round is None else out
        if not isinstance(result, LocalDone) or self._steps is None or result.round != self._steps.round or result.header is None:
            return []
        owner = self._clients[(self._clients.index(self._name) + self._steps.copy) % len(self._clients)]
        message = self._describe(result, at_s)
        message = msgspec.structs.replace(message, header=msgspec.structs.replace(message.header, client=owner))
        sent = self._ports.up(message, result.payload, at_s)
        return [*([sent.send] if sent is not None else []), *self._copy_next()]

    def _begin(self, steps: LocalSteps) -> list[Instruction]:
        """Begin a round with the client's own part, and cancel the work on a copy from the last round."""
        last = self._steps
        self._steps = steps
        return [*([CancelLocal(round=last.round)] if last is not None and last.copy else []), steps]

    def _copy_next(self) -> list[Instruction]:
        """The task to train on the next copy; none after the last one."""
        spec = self._job.stragglers
        assert spec is not None
        if self._steps is None or self._steps.copy >= spec.copies:
            return []
        self._steps = msgspec.structs.replace(self._steps, copy=self._steps.copy + 1)
        return [self._steps]
