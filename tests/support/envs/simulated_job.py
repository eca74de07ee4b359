"""A training job for the compiled simulator."""

from __future__ import annotations

import msgspec

from drlctl.envs.cost.training_job import TrainingJob
from drlctl.envs.objective import Objective
from drlctl.envs.scenario import Scenario
from drlctl.envs.workload import BackgroundConfig
from drlctl.runtime.core.topology import LinkConfig
from drlctl.runtime.training.profile.convergence import ConvergenceModel
from drlctl.runtime.transport.link_rates import CellularRate, ConstantRate
from tests.support.envs.busy import busy_scenario
from tests.support.envs.event_driven import with_free_results

CONVERGENCE = ConvergenceModel(initial_loss=2.1, least_loss=0.1, excess=0.1)
JOB = TrainingJob(
    step_s=0.011,
    up_bytes=40_000,
    down_bytes=40_000,
    aggregation_s=0.05,
    num_clients=8,
    learning_rate=0.1,
    tau=5,
    taus=(5,),
    convergence=CONVERGENCE,
)
SHORT = msgspec.structs.replace(
    JOB, step_s=0.002, up_bytes=3_000, down_bytes=3_000, aggregation_s=0.0, tau=1, taus=(1,)
)
LONG = msgspec.structs.replace(JOB, step_s=0.003, up_bytes=400_000, tau=37, taus=(37,))
BESIDE = msgspec.structs.replace(JOB, taus=(1, 5, 20))


def varying() -> Scenario:
    """An uplink whose rate varies so much that an update may take seconds."""
    scenario = busy_scenario()
    wild = CellularRate(
        median_bytes_per_s=300_000, sigma=1.5, fade_every_s=3.0, fade_s=1.0, fade_factor=0.05
    )
    uplink = LinkConfig(rate=wild, down_rate=wild, delay_s=0.02, jitter_s=0.03)
    return msgspec.structs.replace(
        scenario, topology=msgspec.structs.replace(scenario.topology, uplink=uplink)
    )


def constant() -> Scenario:
    """A scenario with constant links and no background load."""
    scenario = busy_scenario()
    uplink = LinkConfig(
        rate=ConstantRate(bytes_per_s=1_000_000),
        down_rate=ConstantRate(bytes_per_s=2_000_000),
        delay_s=0.01,
    )
    topology = msgspec.structs.replace(scenario.topology, uplink=uplink)
    return msgspec.structs.replace(scenario, topology=topology, background=BackgroundConfig())


def make_job_scenario(num_requests: int = 120) -> Scenario:
    """A scenario that rewards a decrease of the training loss."""
    return with_free_results(
        msgspec.structs.replace(busy_scenario(num_requests), objective=Objective(loss_drop=3.0))
    )
