"""Fit the simulator to recorded requests: the speeds of the tiers, the links, the overhead, the arrival rate and the background load.

The shape of the bursts, the deadline and the objective stay those of the scenario.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence

import numpy as np
from msgspec.structs import replace

from drlctl.envs.cost.comparison import RequestComparer
from drlctl.envs.cost.model import build_cost_model
from drlctl.envs.pairing import Pair
from drlctl.envs.simulation.variation import link_in_force, with_edge_load
from drlctl.envs.workload import BackgroundConfig, WorkloadConfig, mean_rate_per_s
from drlctl.runtime.messages import TIERS, LinkView
from drlctl.runtime.topology import LinkConfig
from drlctl.runtime.transport.link_rates import FLOOR_BYTES_PER_S, CellularRate
from drlctl.serving.controller.recorder import Recorded
from drlctl.serving.drift import LINK_AGE_S, MIN_SAMPLES

MAD_TO_SIGMA = 1.4826
"""Standard deviation of a normal distribution over its median absolute deviation."""
LARGEST_LOAD = 3.0
"""A reported load of the edge counts as at most this many times its capacity."""
LONGEST_GAP = 20
"""A gap between two requests counts as at most this many times the upper quartile, so that a pause does not hide the load."""
LONGEST_GAP_S = 10.0
"""Nor does it count as longer than this.  All queues are empty by then, and the simulator would only compute more heartbeats."""


def refit(before: Pair, requests: Sequence[Recorded]) -> Pair:
    """Scenario and profile as these requests of one device have met them.  Parts with too few measurements stay as they are.

    So do the times of a profile that names its speeds, because nodes measure those.

    Raises InvalidConfig for measurements that no scenario can have.
    """
    scenario, profile = before
    factors = _factors(before, requests) if profile.speeds is None else {}
    answered = [request.ended for request in requests if request.ended.status == "ok" and request.ended.is_comparable]
    base_s = _median([max(0.0, ended.latency_s - sum(ended.parts_s)) for ended in answered], profile.overheads.base_s)
    links = {}
    for index, name in enumerate(("uplink", "wan")):
        views = [request.observation.links[index] for request in requests if request.observation.nodes[index + 1].reachable]
        links[name] = _link(link_in_force(getattr(scenario.topology, name), getattr(profile, name)), views)
    profile = replace(profile.slowed(factors), overheads=replace(profile.overheads, base_s=base_s))
    scenario = replace(scenario, topology=replace(scenario.topology, **links), workload=_load(scenario.workload, requests))
    return Pair(
        replace(scenario, background=_background(Pair(scenario, profile), requests), queue_factors=None, fleet_factors=None), profile
    )


def _factors(before: Pair, requests: Sequence[Recorded]) -> dict[str, float]:
    """Tier -> its measured times over those of the profile."""
    comparison = RequestComparer(build_cost_model(before.profile, before.scenario))
    times = [comparison.times(request.observation, request.ended) for request in requests]
    return {tier: _median([each[tier].measured_s / each[tier].expected_s for each in times if tier in each], 1.0) or 1.0 for tier in TIERS}


def _median(values: Sequence[float], otherwise: float) -> float:
    return statistics.median(values) if len(values) >= MIN_SAMPLES else otherwise


def _background(fitted: Pair, requests: Sequence[Recorded]) -> BackgroundConfig:
    """Background requests that load the edge as much as it has reported.  Unchanged if the scenario simulates other devices."""
    loads = [min(each.observation.neighbours_load, LARGEST_LOAD) for each in requests if each.observation.nodes[1].reachable]
    if len(loads) < MIN_SAMPLES or fitted.scenario.topology.num_devices > 1:
        return fitted.scenario.background
    return with_edge_load(*fitted, statistics.fmean(loads))


def _link(before: LinkConfig, views: Sequence[LinkView]) -> LinkConfig:
    """A log-normal rate with the median and the spread of the measured ones, and their median delay.  Modelled fades stay."""
    views = [view for view in views if view.age_s < LINK_AGE_S]
    if len(views) < MIN_SAMPLES:
        return before
    logs = np.log([max(view.rate_bytes_per_s, FLOOR_BYTES_PER_S) for view in views])
    median = float(np.exp(np.median(logs)))
    sigma = min(MAD_TO_SIGMA * float(np.median(abs(logs - np.median(logs)))), 3.0)
    shape = before.rate if isinstance(before.rate, CellularRate) else CellularRate(median_bytes_per_s=median, fade_factor=1.0)
    delay_s = statistics.median(view.delay_s for view in views)
    return replace(before, rate=replace(shape, median_bytes_per_s=median, sigma=sigma), delay_s=delay_s)


def gaps_s(requests: Sequence[Recorded]) -> np.ndarray:
    """The times between successive requests, with long pauses shortened."""
    gaps = np.diff(sorted(request.at_s for request in requests))
    return np.minimum(gaps, min(LONGEST_GAP * np.quantile(gaps, 0.75), LONGEST_GAP_S)) if len(gaps) else gaps


def _load(before: WorkloadConfig, requests: Sequence[Recorded]) -> WorkloadConfig:
    gaps = gaps_s(requests)
    if len(gaps) < MIN_SAMPLES or gaps.mean() <= 0:
        return before
    factor = 1 / float(gaps.mean()) / mean_rate_per_s(before)
    return replace(before, rate_per_s=before.rate_per_s * factor, burst_rate_per_s=before.burst_rate_per_s * factor)
