"""Scenarios and profiles with a concurrent training job, for tests."""

from __future__ import annotations

import msgspec

from drlctl.envs.cost.training_job import TrainingJob
from drlctl.envs.job_config import JobConfig
from drlctl.envs.scenario import Scenario
from drlctl.runtime.messages import DataSpec, FitJob, LocalSpec, TauSpec
from drlctl.runtime.profiling.profile import Profile
from drlctl.runtime.training.profile.job_profile import JobProfile, hash_job


def with_job(
    scenario: Scenario, profile: Profile, job: TrainingJob | None
) -> tuple[Scenario, Profile]:
    """The scenario and the profile with this job, or without one if it is None."""
    if job is None:
        return scenario, profile
    fit = FitJob(
        data=DataSpec(num_clients=job.num_clients),
        local=LocalSpec(learning_rate=job.learning_rate),
        tau=TauSpec(tau=job.tau, max_tau=1000),
    )
    beside = msgspec.structs.replace(scenario, fit=fit, job=JobConfig(taus=job.taus))
    return beside, msgspec.structs.replace(profile, job=measured(job, fit))


def measured(job: TrainingJob, fit: FitJob) -> JobProfile:
    """A profile's entry for this job."""
    return JobProfile(
        digest=hash_job(fit), step_s=job.step_s, up_bytes=job.up_bytes, down_bytes=job.down_bytes,
        aggregation_s=job.aggregation_s, loss_model=job.convergence,
    )  # fmt: skip
