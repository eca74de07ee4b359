"""Tests of the episodes with other links and loads than a scenario's."""

from __future__ import annotations

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.simulation.variation import compute_background_job_s, draw_episode_scenario
from drlctl.envs.workload import compute_mean_rate_per_s
from drlctl.runtime.core.topology import LinkConfig
from tests.support.envs.busy import busy_scenario
from tests.support.envs.profiles import make_profile

REAL = LinkConfig(emulated=False)
SCENARIO = replace(
    busy_scenario(), topology=replace(busy_scenario().topology, uplink=REAL, wan=REAL)
)
PROFILE = make_profile(SCENARIO)


def test_a_share_of_the_seeds_is_varied() -> None:
    """One of 39 varied episodes changes nothing."""
    usual = draw_episode_scenario(SCENARIO, PROFILE, 0)
    assert (usual.topology.uplink.emulated, usual.topology.uplink.delay_s) == (
        True,
        PROFILE.uplink.delay_s,
    )
    assert np.mean(
        [draw_episode_scenario(SCENARIO, PROFILE, seed, 0.3) != usual for seed in range(1000)]
    ) == pytest.approx(0.3, abs=0.05)


def test_the_episodes_fill_the_range_that_a_bundle_records() -> None:
    scenarios = [draw_episode_scenario(SCENARIO, PROFILE, seed, 1.0) for seed in range(1000)]
    model = build_cost_model(PROFILE, SCENARIO)
    uplink = model.link_ranges[0]
    links = [each.topology.uplink for each in scenarios]
    rates = [
        getattr(link.rate, "bytes_per_s", 0) or getattr(link.rate, "median_bytes_per_s", 0)
        for link in links
    ]
    delays_s = [link.delay_s for link in links]
    assert (min(rates), max(rates)) == pytest.approx(
        (uplink.lowest_bytes_per_s, uplink.highest_bytes_per_s), rel=0.1
    )
    assert (min(delays_s), max(delays_s)) == pytest.approx(
        (uplink.delay_s, uplink.longest_delay_s), rel=0.1
    )
    assert 2 * uplink.longest_delay_s == SCENARIO.workload.deadline_s
    assert 1 / max(each.workload.burst_rate_per_s for each in scenarios) == pytest.approx(
        model.shortest_gap_s, rel=0.05
    )
    assert 0.02 < max(link.loss for link in links) < 0.03
    loads = [
        compute_mean_rate_per_s(each.background) * compute_background_job_s(each, PROFILE)
        for each in scenarios
    ]
    assert (min(loads), max(loads)) == pytest.approx((0.0, 1.1), abs=0.05)
