"""A busy scenario for tests, independent of the shipped ones' load."""

from __future__ import annotations

import msgspec

from drlctl.envs.scenario import Scenario
from drlctl.envs.workload import BackgroundConfig, WorkloadConfig
from drlctl.runtime.inference.tenancy import TenancyConfig
from drlctl.runtime.messages import TIERS
from tests.support.envs.profiles import make_scenario


def busy_scenario(num_requests: int = 300) -> Scenario:
    """The links and tiers of the shipped `congested`, with bursts that fill every queue from time
    to time.
    """
    return msgspec.structs.replace(
        make_scenario(),
        workload=WorkloadConfig(
            num_requests=num_requests,
            rate_per_s=15.0,
            burst_rate_per_s=60.0,
            calm_s=2.0,
            burst_s=1.0,
            deadline_s=0.3,
        ),
        background=BackgroundConfig(
            rate_per_s=30.0, burst_rate_per_s=120.0, calm_s=1.5, burst_s=0.7
        ),
    )


def without_admission(scenario: Scenario) -> Scenario:
    """The scenario with nodes that try every request, even if it cannot be on time."""
    tenancy = TenancyConfig(admission=False)
    tiers = {
        tier: msgspec.structs.replace(scenario.topology.tier(tier), tenancy=tenancy)
        for tier in TIERS
    }
    return msgspec.structs.replace(
        scenario, topology=msgspec.structs.replace(scenario.topology, **tiers)
    )
