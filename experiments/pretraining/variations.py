"""Random variations of the built-in scenarios and of a typical site, for pretraining.

Users begin with these and change a few numbers. The generated ones (scenarios.py) spread
over so many orders of magnitude that few of them come near.
"""

from __future__ import annotations

from functools import cache

import numpy as np
from msgspec.structs import replace

from drlctl.envs.cost.action_set import build_action_set_costs
from drlctl.envs.make import resolve
from drlctl.envs.pairing import pair
from drlctl.envs.scenario import Scenario, load_scenario
from drlctl.envs.workload import BackgroundConfig
from drlctl.experiments.pretraining.mixes import DEGRADING, EXACT
from drlctl.experiments.pretraining.networks import draw_log, make_ladder
from drlctl.experiments.pretraining.scenarios import (
    MAX_DEVICES,
    MAX_MISS,
    SOFT_SLO_SHARE,
    SampledScenario,
)
from drlctl.runtime.transport.link_rates import CellularRate

BASE_SCENARIOS = ("congested", "cellular", "grocery", "grocery-private")
CHANGED_SHARE = 0.5
"""Each of the numbers is changed in this share of the variations."""
COSTLY_MISS_SHARE = 0.75
SECOND_SERVER_SHARE, DEGRADING_SHARE = 0.6, 0.7
NUM_REQUESTS, NUM_FLEET_REQUESTS = 160, 40
"""The requests of each device in an episode."""


def draw_variation(seed: int) -> SampledScenario:
    """A built-in scenario with another load, SLO, uplink, number of cores and price of a miss."""
    scenario, profile, decisions = _load_base(BASE_SCENARIOS[seed % len(BASE_SCENARIOS)])
    rng = np.random.default_rng(seed)

    def draw_factor(low: float, high: float) -> float:
        return draw_log(rng, low, high) if rng.random() < CHANGED_SHARE else 1.0

    cores = round(draw_factor(1, 6))
    load_factor = draw_factor(0.4, 2.5) * cores ** rng.random()
    workload = replace(
        scenario.workload,
        num_requests=NUM_REQUESTS,
        rate_per_s=load_factor * scenario.workload.rate_per_s,
        burst_rate_per_s=load_factor * scenario.workload.burst_rate_per_s,
        deadline_s=draw_factor(0.7, 4) * scenario.workload.deadline_s,
        soft_slo=rng.random() < SOFT_SLO_SHARE,
    )
    if rng.random() < CHANGED_SHARE / 2:
        workload = replace(workload, rate_per_s=workload.burst_rate_per_s)

    miss = draw_log(rng, 1, MAX_MISS) if rng.random() < COSTLY_MISS_SHARE else 1.0
    scenario = replace(
        _change_machines(scenario, cores, draw_factor(0.3, 12)),
        workload=workload,
        objective=replace(scenario.objective, miss=miss),
    )
    if rng.random() < CHANGED_SHARE / 2:
        scenario = replace(scenario, background=BackgroundConfig())
    return SampledScenario(scenario, profile, decisions)


def draw_fleet(seed: int) -> SampledScenario:
    """A variation with many devices, which take the place of the background load."""
    scenario, profile, decisions = draw_variation(seed)
    num_devices = round(draw_log(np.random.default_rng([seed, 1]), 4, MAX_DEVICES))
    fleet = replace(
        scenario,
        topology=replace(scenario.topology, num_devices=num_devices),
        workload=replace(scenario.workload, num_requests=NUM_FLEET_REQUESTS),
        background=BackgroundConfig(),
    )
    return SampledScenario(fleet, profile, decisions)


def _change_machines(scenario: Scenario, cores: int, rate_factor: float) -> Scenario:
    """The scenario with so many cores on the device, and a faster or slower uplink."""
    topology = scenario.topology
    rate = topology.uplink.rate
    assert isinstance(rate, CellularRate)
    scaled = replace(rate, median_bytes_per_s=rate_factor * rate.median_bytes_per_s)
    changed = replace(
        topology,
        device=replace(topology.device, cores=cores),
        uplink=replace(topology.uplink, rate=scaled),
    )
    return replace(scenario, topology=changed)


def draw_site(seed: int) -> SampledScenario:
    """A site with the default settings, an added model, one or two servers, and a high load.

    The queue price crowds a second server, because it has a price only for the edge's queue.
    """
    rng = np.random.default_rng(seed)
    profile = make_ladder(_load_base("grocery").profile, rng)
    device_s = draw_log(rng, 0.15, 0.9)
    edge_s = device_s / draw_log(rng, 2, 12)
    cloud_s = edge_s * draw_log(rng, 0.7, 4)
    has_cloud = rng.random() < SECOND_SERVER_SHARE
    may_degrade = rng.random() < DEGRADING_SHARE

    capacity_per_s = 1 / device_s + 1 / edge_s + has_cloud / cloud_s
    rate_per_s = capacity_per_s * draw_log(rng, 0.5, 3 if may_degrade else 1.2)
    burst_factor = draw_log(rng, 1, 3) if rng.random() < CHANGED_SHARE else 1.0
    uplink_bytes_per_s = profile.input_bytes * rate_per_s * draw_log(rng, 0.5, 100)
    settings = {
        "topology.device.full_model_s": device_s,
        "topology.edge.full_model_s": edge_s,
        "topology.cloud.full_model_s": cloud_s,
        "topology.uplink": _format_link(uplink_bytes_per_s, draw_log(rng, 0.002, 0.04)),
        "topology.wan": _format_link(12.5e6, draw_log(rng, 0.005, 0.05)),
        "workload.deadline_s": 1.0,
        "workload.rate_per_s": rate_per_s / burst_factor**0.5,
        "workload.burst_rate_per_s": rate_per_s * burst_factor**0.5,
        "workload.num_requests": NUM_REQUESTS + round(rate_per_s),
        "workload.soft_slo": str(rng.random() < SOFT_SLO_SHARE).lower(),
    }
    scenario = load_scenario("local", settings=[f"{key}={each}" for key, each in settings.items()])
    scenario = replace(
        scenario.replace_model(profile.model), lossy=DEGRADING if may_degrade else EXACT
    )

    variants = profile.variants if may_degrade else [profile.full_variant]
    decisions = tuple(
        decision
        for variant in variants
        for decision in profile.list_tier_decisions(variant)[: 3 if has_cloud else 2]
    )
    return SampledScenario(*pair(scenario, profile), decisions)


def _format_link(bytes_per_s: float, delay_s: float) -> str:
    rate = f'{{ kind = "constant", bytes_per_s = {bytes_per_s} }}'
    return f"{{ emulated = true, delay_s = {delay_s}, rate = {rate} }}"


@cache
def _load_base(name: str) -> SampledScenario:
    scenario, profile = resolve(name, None)
    return SampledScenario(scenario, profile, build_action_set_costs(scenario, profile).decisions)
