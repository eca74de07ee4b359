"""The training job beside a scenario's requests, with its measured durations and sizes.

The job is federated learning on the nodes that also serve the requests. Tau is the number of a
client's local steps per round, and a policy may choose it. `build_training_job` combines the
scenario's settings with the profile's measurements into a `TrainingJob`, which describes the job
for simulation. Its `JobTraits` are the part that a policy needs, and a cost model stores them.
"""

from __future__ import annotations

import math

import msgspec
import numpy as np

from drlctl.envs.scenario import Scenario
from drlctl.runtime.errors import InvalidProfile
from drlctl.runtime.host.advice import quote
from drlctl.runtime.profiling.profile import Profile
from drlctl.runtime.training.profile.convergence import ConvergenceModel
from drlctl.runtime.training.profile.job_profile import hash_job


class JobTraits(msgspec.Struct, frozen=True, kw_only=True):
    """Constants of a training job, and the taus (local steps per round) to choose from."""

    taus: tuple[int, ...]
    """The choices in rising order: tau action t chooses taus[t]."""
    tau: int
    """Tau of the first round, one of `taus`."""
    step_s: float
    """Duration of a local step on a device that does nothing else."""
    up_bytes: float
    """Size of the device's update on the wire."""
    initial_loss: float
    """Loss before the first round. Features have losses relative to it."""

    def __post_init__(self) -> None:
        is_rising = list(self.taus) == sorted(set(self.taus))
        if not self.taus or not is_rising or self.taus[0] < 1 or self.tau not in self.taus:
            raise InvalidProfile(
                f"a job's taus must rise from at least 1 and contain its first tau, got {self.taus}"
                f" and {self.tau}"
            )

        for name in ("step_s", "up_bytes", "initial_loss"):
            value = getattr(self, name)
            if not (math.isfinite(value) and value > 0):
                raise InvalidProfile(f"a job's {name} must be finite and > 0, got {value}")

    @property
    def default_row(self) -> int:
        """Index of the first round's tau: the only valid tau action while no tau is due."""
        return self.taus.index(self.tau)

    def find_rows(self, taus: np.ndarray) -> np.ndarray:
        """The tau actions that choose these values, or else the next of `taus`."""
        return np.searchsorted(self.taus, taus).clip(max=len(self.taus) - 1)


class TrainingJob(msgspec.Struct, frozen=True, kw_only=True):
    """The durations of one client's rounds, and the convergence of all clients together."""

    step_s: float
    """Duration of a local step on the device, with its emulated slowdown and without requests."""
    up_bytes: float
    """Size of the device's update on the wire."""
    down_bytes: float
    """Size of the global weights on the wire."""
    aggregation_s: float
    """Time from a round's last update arriving at the edge until the next weights leave it."""
    num_clients: int
    learning_rate: float
    tau: int
    """Local steps of the first round."""
    taus: tuple[int, ...]
    """The taus that a policy can choose."""
    convergence: ConvergenceModel

    @property
    def traits(self) -> JobTraits:
        """The constants that a policy needs."""
        initial_loss = float(self.convergence.initial_loss)
        step_s = float(self.step_s)  # JSON writes an int differently, which would change digests
        up_bytes = float(self.up_bytes)
        return JobTraits(
            taus=self.taus,
            tau=self.tau,
            step_s=step_s,
            up_bytes=up_bytes,
            initial_loss=initial_loss,
        )


def build_training_job(scenario: Scenario, profile: Profile) -> TrainingJob | None:
    """The job that the scenario trains beside its requests, or None.

    Raises InvalidProfile if the profile has no measurements of this job.
    """
    if scenario.job is None:
        return None
    again = f"measure it with `drlctl profile {quote(profile.model, scenario.argument)}`"
    measured = profile.job
    if measured is None or measured.loss_model is None:
        raise InvalidProfile(
            f"scenario {scenario.name!r} has a training job, and the profile has no measurements of"
            f" one; {again}"
        )
    if measured.digest != hash_job(scenario.fit):
        raise InvalidProfile(
            "the profile was measured with another training job than that of scenario"
            f" {scenario.name!r}; {again}"
        )

    return TrainingJob(
        step_s=measured.step_s,
        up_bytes=measured.up_bytes,
        down_bytes=measured.down_bytes,
        aggregation_s=measured.aggregation_s,
        num_clients=scenario.fit.data.num_clients,
        learning_rate=scenario.fit.local.learning_rate,
        tau=scenario.fit.tau.tau,
        taus=scenario.job.taus,
        convergence=measured.loss_model,
    )
