"""Variations of a scenario, so that a policy learns more links and loads than the measured ones.

    uplink, wan    rates from RATE_FACTOR times less to as many times more, often with fades and
                   outages; delays from DELAY_FACTOR times less, up to a round trip as long as the
                   deadline; jitter and loss
    requests       from LIGHTER times fewer to HEAVIER times more
    background     from an idle edge to one with more work than it can do

In a varied episode each of the four changes with the probability CHANGED.
RATE_FACTOR, HEAVIER and the range of delays come from envs/cost/ranges.py.
"""

from __future__ import annotations

import math

import numpy as np
from msgspec.structs import replace

from drlctl.envs.cost.ranges import HEAVIER, RATE_FACTOR, compute_delay_range_s
from drlctl.envs.scenario import Scenario
from drlctl.envs.workload import BackgroundConfig, compute_mean_rate_per_s, make_background_decision
from drlctl.runtime.core.topology import LinkConfig, Topology
from drlctl.runtime.errors import InvalidProfile
from drlctl.runtime.profiling.profile import LinkProfile, Profile
from drlctl.runtime.transport.link_rates import (
    FLOOR_BYTES_PER_S,
    CellularRate,
    ConstantRate,
    RateConfig,
    TraceRate,
    draw_trace,
)

CHANGED = 0.6
LIGHTER = 8.0
MOST_LOSS = 0.03
MOST_EDGE_LOAD = 1.1
"""Work of other users, as a share of the edge's capacity."""
MOST_BACKGROUND = 200
"""Largest number of background requests for each of the device's.

Simulators keep all of them in memory.
"""
_SALT = 15


def emulate_link(config: LinkConfig, measured: LinkProfile) -> LinkConfig:
    """Replace a real link with an emulated one that has the measured rate and delay.

    A link that is already emulated is returned as it is.
    """
    if config.emulated:
        return config
    rate = ConstantRate(bytes_per_s=max(measured.rate_bytes_per_s, FLOOR_BYTES_PER_S))
    return LinkConfig(rate=rate, down_rate=rate, delay_s=measured.delay_s)


def compute_background_job_s(scenario: Scenario, profile: Profile) -> float:
    """Seconds that a background job occupies the edge.

    Raises InvalidProfile if its variant was not profiled.
    """
    job = make_background_decision(scenario.background, profile.model, profile.exit_ends)
    info = profile.variants.get(job.variant)
    if info is None:
        raise InvalidProfile(
            f"background.variant {job.variant!r} was not profiled; use one of"
            f" {sorted(profile.variants)}"
        )
    if not info.can_run(job.cuts, profile.end(job)):
        return 0.0  # there are no background requests (envs/pairing.py)
    return info.compute_s("edge", 0, profile.end(job)) + info.head_s["edge"][job.exit]


def scale_background(scenario: Scenario, profile: Profile, load: float) -> BackgroundConfig:
    """Return background requests that take the share `load` of the edge's time.

    They have the scenario's bursts. The background is unchanged if the edge cannot run them.
    """
    before = scenario.background
    alone_s = compute_background_job_s(scenario, profile)
    job_s = alone_s * profile.find_cores(scenario.topology, "edge").load_factor
    if not job_s:
        return before

    if compute_mean_rate_per_s(before) > 0:
        shape = before
    else:
        shape = replace(before, rate_per_s=1.0, burst_rate_per_s=1.0)

    max_rate_per_s = MOST_BACKGROUND * compute_mean_rate_per_s(scenario.workload)
    factor = min(load / job_s, max_rate_per_s) / compute_mean_rate_per_s(shape)
    return replace(
        shape,
        rate_per_s=factor * shape.rate_per_s,
        burst_rate_per_s=factor * shape.burst_rate_per_s,
    )


def draw_episode_scenario(
    scenario: Scenario, profile: Profile, seed: int, varied_share: float = 0.0
) -> Scenario:
    """The scenario of a seed's episode, with all links emulated.

    For the share `varied_share` of all seeds it is a variation.
    """
    measured = {"uplink": profile.uplink, "wan": profile.wan}
    topology = scenario.topology.map_links(lambda kind, link: emulate_link(link, measured[kind]))
    if varied_share:
        rng = np.random.default_rng([seed & 0xFFFFFFFF, _SALT])
        if rng.random() < varied_share:
            topology = _vary_links(topology, scenario.workload.deadline_s, rng)
            scenario = _vary_loads(scenario, profile, rng)
    return replace(scenario, topology=topology)


def _vary_links(topology: Topology, deadline_s: float, rng: np.random.Generator) -> Topology:
    """Vary each link with the probability CHANGED."""
    return topology.map_links(
        lambda _, link: _vary_link(link, deadline_s, rng) if rng.random() < CHANGED else link
    )


def _vary_loads(scenario: Scenario, profile: Profile, rng: np.random.Generator) -> Scenario:
    """Vary the rate of requests and the background load, each with the probability CHANGED."""
    if rng.random() < CHANGED:
        factor = _draw_log_uniform(1 / LIGHTER, HEAVIER, rng)
        workload = replace(
            scenario.workload,
            rate_per_s=factor * scenario.workload.rate_per_s,
            burst_rate_per_s=factor * scenario.workload.burst_rate_per_s,
        )
        scenario = replace(scenario, workload=workload)

    if rng.random() < CHANGED:
        # Draws below 0 give an idle edge.
        edge_load = max(0.0, rng.uniform(-0.3, MOST_EDGE_LOAD))
        scenario = replace(scenario, background=scale_background(scenario, profile, edge_load))
    return scenario


def _vary_link(link: LinkConfig, deadline_s: float, rng: np.random.Generator) -> LinkConfig:
    delay_s = _draw_log_uniform(*compute_delay_range_s(link.delay_s, deadline_s), rng)
    return replace(
        link,
        rate=_vary_rate(link.rate, deadline_s, rng),
        delay_s=delay_s,
        jitter_s=delay_s * rng.uniform(0, 0.5),
        loss=max(0.0, rng.uniform(-2 * MOST_LOSS, MOST_LOSS)),  # two links in three lose nothing
    )


def _vary_rate(rate: RateConfig, deadline_s: float, rng: np.random.Generator) -> RateConfig:
    """Scale a rate by a random factor.

    In two cases of three, replace it by a random cellular rate with the scaled median.
    """
    factor = _draw_log_uniform(1 / RATE_FACTOR, RATE_FACTOR, rng)
    scaled: RateConfig
    if isinstance(rate, TraceRate):
        median = factor * float(np.median(draw_trace(rate, 0, "uplink", "up")))
        scaled = replace(rate, scale=factor * rate.scale)
    elif isinstance(rate, ConstantRate):
        median = factor * rate.bytes_per_s
        scaled = replace(rate, bytes_per_s=median)
    else:
        median = factor * rate.median_bytes_per_s
        scaled = replace(rate, median_bytes_per_s=median)
    if rng.random() < 1 / 3:
        return scaled

    return CellularRate(
        median_bytes_per_s=median,
        sigma=rng.uniform(0, 1.6),
        memory_s=deadline_s * _draw_log_uniform(2, 80, rng),
        fade_every_s=deadline_s * _draw_log_uniform(15, 200, rng),
        fade_s=deadline_s * _draw_log_uniform(1, 15, rng),
        fade_factor=_draw_log_uniform(1e-4, 1, rng),
    )


def _draw_log_uniform(low: float, high: float, rng: np.random.Generator) -> float:
    return math.exp(rng.uniform(math.log(low), math.log(high)))
