"""Short scenarios for tests."""

from __future__ import annotations

import msgspec

from drlctl.agents.training.configs import PPOConfig
from drlctl.envs.objective import Objective
from drlctl.envs.scenario import Scenario
from drlctl.runtime.profiling.profile import Profile
from drlctl.runtime.transport.link_rates import ConstantRate
from tests.support.envs.jobs import with_job
from tests.support.envs.profiles import make_profile, make_scenario
from tests.support.envs.simulated_job import BESIDE

SMALL_PPO = PPOConfig(n_steps=8, batch_size=64, n_epochs=2, learning_rate=0.02)


def short_scenario(num_requests: int) -> Scenario:
    """The shipped scenario with few requests and constant link rates, for quick simulation."""
    scenario = make_scenario()
    uplink = msgspec.structs.replace(scenario.topology.uplink, rate=ConstantRate(bytes_per_s=3e5))
    return msgspec.structs.replace(
        scenario,
        topology=msgspec.structs.replace(scenario.topology, uplink=uplink),
        workload=msgspec.structs.replace(scenario.workload, num_requests=num_requests),
    )


def make_job_scenario() -> Scenario:
    """A short scenario that rewards a decrease of the training loss."""
    return msgspec.structs.replace(short_scenario(30), objective=Objective(loss_drop=3.0))


def scenario_and_profile() -> tuple[Scenario, Profile]:
    """The scenario and its profile, with a training job."""
    return with_job(make_job_scenario(), make_profile(make_job_scenario()), BESIDE)
