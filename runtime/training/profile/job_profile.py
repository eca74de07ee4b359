"""Profile of a training job that runs beside requests: cost of its rounds and a convergence model.

Measured on live rounds (runtime/training/profile/job_profiler.py), stored in the profile, and used
by the simulators.
"""

from __future__ import annotations

import hashlib

import msgspec
from msgspec.structs import replace

from drlctl.runtime.messages import FitJob, TauSpec
from drlctl.runtime.messages.common import NotNegative, Positive
from drlctl.runtime.training.profile.convergence import ConvergenceModel


class RunError(msgspec.Struct, frozen=True, kw_only=True):
    """Error of the convergence model on one recorded run."""

    tau: int | None
    """Local steps per round; None if they vary."""
    held_out: bool
    """Whether the run was excluded from the fit."""
    num_rounds: int
    mean_relative: float
    """|predicted - recorded loss| / recorded loss."""
    worst_relative: float

    def __str__(self) -> str:
        taus = "changing taus" if self.tau is None else f"tau {self.tau}"
        return (
            f"convergence model, {taus} ({'held out' if self.held_out else 'fitted'}):"
            f" {self.mean_relative:.1%} off on average, {self.worst_relative:.1%} at worst, over"
            f" {self.num_rounds} rounds"
        )


class JobProfile(msgspec.Struct, frozen=True, kw_only=True):
    """Cost of one client's rounds, and the progress of all clients."""

    digest: str
    """Digest of the job (`hash_job`). A profile is valid only for this job."""
    step_s: Positive
    """The duration of a local step on the device while no requests run.

    It includes the emulated slowdown.
    """
    up_bytes: Positive
    """Size of the device's update on the wire."""
    down_bytes: Positive
    """Size of the global weights on the wire."""
    aggregation_s: NotNegative = 0.0
    """The time from a round's last update reaching the edge until the edge sends new weights."""
    loss_model: ConvergenceModel | None = None
    """None in a profile of version 0.1, whose job must be measured again."""
    errors: tuple[RunError, ...] = ()


def hash_job(job: FitJob) -> str:
    """SHA-256 of all settings that affect the cost and the progress of a round.

    Excludes tau and the number of rounds.
    """
    measured = replace(job, name="fit", tau=TauSpec(), rounds=1, target_accuracy=None, folder="")
    return hashlib.sha256(msgspec.json.encode(measured, order="deterministic")).hexdigest()
