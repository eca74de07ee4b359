"""Scenarios that both simulators model in the same way, and episodes of the event-driven one."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec

from drlctl.envs.inputs import InputsConfig
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.event_driven.constants import SimulationConstants
from drlctl.envs.simulation.event_driven.episode import EventEpisode
from drlctl.envs.system import JobReport
from drlctl.envs.workload import BackgroundConfig, WorkloadConfig
from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.messages import Decision, Observation, Outcome, Tier
from drlctl.runtime.profiling.profile import Overheads, Profile
from drlctl.runtime.transport.link_rates import ConstantRate
from tests.support.envs.busy import busy_scenario
from tests.support.envs.profiles import make_profile

SEED = 11
EDGE_ONLY = Decision(model="digits-cnn", variant="fp32", cuts=(0, 7), exit=2)
DEVICE_ONLY = Decision(model="digits-cnn", variant="fp32", cuts=(7, 7), exit=2)
_AT_ONCE = ConstantRate(bytes_per_s=1e15)


class EpisodeResult(NamedTuple):
    """An episode's observations, its outcomes by request, and its training job."""

    observations: list[Observation]
    outcomes: list[Outcome]
    job: JobReport | None


def run_episode(
    scenario: Scenario,
    profile: Profile,
    seed: int,
    chosen: Sequence[Decision],
    examples: Examples | None = None,
) -> EpisodeResult:
    """Run an episode in which request k is decided as `chosen[k]`."""
    episode = EventEpisode(SimulationConstants(scenario, profile, "validation", examples), seed)
    observations = []
    while (ask := episode.take_next_request()) is not None:
        observations.append(ask.observation)
        if ask.needs_decision:
            episode.decide(ask.observation.request_id, chosen[ask.observation.request_id])
    report = episode.job.rounds.report(0) if episode.job is not None else None
    return EpisodeResult(
        observations, sorted(episode.take_ended(), key=lambda outcome: outcome.request_id), report
    )


def without_overheads(profile: Profile) -> Profile:
    """The profile without runtime overheads, which the two simulators place at different points of
    a request.
    """
    return msgspec.structs.replace(profile, overheads=Overheads(), lookup_s=0.0, thumbnail_s=0.0)


def with_free_results(scenario: Scenario) -> Scenario:
    """Links on which results do not wait for each other, as in the compiled simulator."""
    topology = scenario.topology
    links = {
        name: msgspec.structs.replace(getattr(topology, name), down_rate=_AT_ONCE)
        for name in ("uplink", "wan")
    }
    return msgspec.structs.replace(scenario, topology=msgspec.structs.replace(topology, **links))


def steady(
    rate_per_s: float, neighbours_per_s: float = 0.0, num_requests: int = 150, **inputs: Any
) -> Scenario:
    """The busy scenario's nodes with Poisson arrivals, long deadlines, and background requests from
    a tenant `others`.
    """
    return msgspec.structs.replace(
        busy_scenario(),
        workload=WorkloadConfig(
            num_requests=num_requests,
            rate_per_s=rate_per_s,
            burst_rate_per_s=rate_per_s,
            deadline_s=1.0,
            inputs=InputsConfig(**inputs),
        ),
        background=BackgroundConfig(
            rate_per_s=neighbours_per_s, burst_rate_per_s=neighbours_per_s, tenant="others"
        ),
    )


def with_tier(scenario: Scenario, tier: Tier, **changes: object) -> Scenario:
    """The scenario with one tier changed."""
    topology = scenario.topology
    changed = msgspec.structs.replace(topology.tier(tier), **changes)
    return msgspec.structs.replace(
        scenario, topology=msgspec.structs.replace(topology, **{tier: changed})
    )


def outcomes_with(
    scenario: Scenario, decision: Decision, seed: int = SEED, examples: Examples | None = None
) -> list[Outcome]:
    """The outcomes when every request has the same decision."""
    return run_episode(
        scenario,
        make_profile(scenario),
        seed,
        [decision] * scenario.workload.num_requests,
        examples,
    ).outcomes
