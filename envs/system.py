"""The interface between an environment and the system that executes its decisions.

The system is either live nodes or a simulator.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol, runtime_checkable

import msgspec

from drlctl.runtime.messages import Decision, Observation, Outcome, TauSpec

PREPARE_S = 0.5
"""Time between the order to start an episode and its time zero.

It is longer than the probes of the links take.
"""


class SystemStep(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a decision: the next request, and the outcomes since the last decision."""

    observation: Observation | None
    """The next request that needs a decision; None once the episode's last request has ended."""
    outcomes: tuple[Outcome, ...]
    """Requests that ended since the last step, in the order in which they ended."""
    loss_drop: float = 0.0
    """Decrease of the training job's loss since the last step.

    An episode's values sum to its first loss minus its last.
    """
    waited_s: float = 0.0
    """Time for which a live workload has stood still for a late agent since the last step."""
    num_late: int = 0
    """Number of requests that a late agent has affected since the last step.

    They were left to the device's fallback, or were unfinished when the workload paused.
    """


class System(Protocol):
    """Executes decisions for one episode after another.

    Every request of an episode has exactly one outcome by the time `SystemStep.observation` is
    None. A failed request is an outcome; a failed system raises SystemFailure.
    """

    def reset(self, seed: int) -> SystemStep:
        """Start an episode with empty queues. `seed` determines arrivals, inputs and link rates."""

    def execute(self, decision: Decision) -> SystemStep:
        """Execute a decision for the observed request, and wait for the next request to decide."""

    def close(self) -> None:
        """Release all resources. Further calls do nothing."""


@runtime_checkable
class SharedSystem(Protocol):
    """The System of one device on nodes that other devices also use."""

    @property
    def other_devices(self) -> Sequence[System]:
        """The other devices' systems, which may run at the same time in threads of their own.

        Closing this one closes them.
        """


class JobReport(msgspec.Struct, frozen=True, kw_only=True):
    """Results of the training job in one episode."""

    num_rounds: int
    num_steps: int
    """Local steps of each client in all rounds."""
    initial_loss: float
    final_loss: float
    """Loss of the global weights after the last round."""

    @property
    def loss_drop(self) -> float:
        """Decrease of the loss, for which the rewards have a term."""
        return self.initial_loss - self.final_loss


@runtime_checkable
class TrainingSystem(System, Protocol):
    """A system that can run a training job beside its requests."""

    def reset(self, seed: int, *, tau: TauSpec | None = None) -> SystemStep:
        """Start an episode with empty queues.

        `tau` is the rule that sets the job's tau (local steps per round). Without it, the decisions
        set the tau.
        """

    def job_report(self) -> JobReport | None:
        """Results so far of the job in the current or last episode; None without a job."""
