"""The base class of roles in training jobs. By default a role ignores events.

A role is one node's part in a job, such as client, relay or server. It does no I/O: its methods take an event and return instructions,
which the node carries out. An instruction is a message to send, or a task for the trainer, which computes in the node's training thread.
Nodes form a tree with the job's server at the top. A client sends Join upwards to say that it is ready, and gets a Round with the weights.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod

import numpy as np

from drlctl.runtime.messages import Declined, FitJob, FitReport, Join
from drlctl.runtime.protocol.events import Instruction, Received, TrainingResult
from drlctl.runtime.training.common.ports import Ports

MAX_REASON_CHARS = 500
SILENT = "it has sent no update in time"
"""The reason recorded for a missing client that has given no reason itself."""
REJOIN_S = 1.0
"""Interval between Joins of an idle client, in case the aggregator was restarted or a Round was lost."""
AGAIN_S = 2.0
"""Minimum time before weights are sent again to an idle client, because its update or the weights may still be in transit."""


class RoleBase(ABC):
    """A role as a state machine. Callers pass in times of the node's monotonic clock."""

    def __init__(self, job: FitJob, ports: Ports) -> None:
        self._job = job
        self._ports = ports
        self._join_at_s = 0.0
        """Time of the next Join, in roles that join a node above."""

    @abstractmethod
    def on_message(self, event: Received) -> list[Instruction]:
        """A message of the job has arrived."""

    @abstractmethod
    def report(self, request_id: int, since_round: int) -> FitReport:
        """Progress of the job on this node. The server adds the records of rounds after `since_round`."""

    def on_done(self, result: TrainingResult, at_s: float) -> list[Instruction]:
        """The trainer has finished a task."""
        return []

    def on_undelivered(self, transfer_id: int, at_s: float) -> list[Instruction]:
        """A payload to the node above was not sent."""
        return []

    def on_upstream_lost(self, at_s: float) -> list[Instruction]:
        """The node above does not respond."""
        return []

    def tick(self, at_s: float) -> list[Instruction]:
        """`next_tick_at_s` has been reached."""
        return []

    @property
    def next_tick_at_s(self) -> float:
        """Time at which `tick` is due; infinite if never."""
        return math.inf

    @property
    def weights(self) -> np.ndarray | None:
        """The job's latest weights float32 [P], in the role that has them."""
        return None

    def _join(
        self, num_examples: int, at_s: float, *, base: str = "", again_s: float = REJOIN_S, is_busy: bool = False
    ) -> list[Instruction]:
        """Send a Join if one is due, and the next one `again_s` later. `base` is the digest of the pretrained network that is here."""
        if at_s < self._join_at_s:
            return []
        self._join_at_s = at_s + again_s
        return self._ports.up_control(
            Join(job=self._job.name, client=self._ports.name, num_examples=num_examples, base=base, is_busy=is_busy)
        )

    def _decline(self, number: int, reason: str, client: str = "") -> list[Instruction]:
        """Report to the node above that this client, or `client` below it, will send no update in the round."""
        declined = Declined(job=self._job.name, client=client or self._ports.name, round=number, message=reason[:MAX_REASON_CHARS])
        return self._ports.up_control(declined)
