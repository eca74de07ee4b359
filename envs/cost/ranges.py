"""The range of link rates, delays and request rates that a policy meets in its training.

The trained policy's cost model stores this range. A device that finds itself far outside of it
calls that drift, and lets a heuristic decide in place of the network (agents/device/drift.py). This
module only computes the range from the scenario. The share `training.varied_share` of the episodes
is varied: it has other links and loads than the scenario's, which widens the range.
"""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

import msgspec
import numpy as np

from drlctl.envs.arrivals import find_burst_gap
from drlctl.envs.scenario import Scenario
from drlctl.envs.workload import compute_mean_rate_per_s
from drlctl.runtime.core.topology import LinkConfig
from drlctl.runtime.messages.common import LARGEST, NotNegative, Positive
from drlctl.runtime.profiling.profile import LinkProfile
from drlctl.runtime.transport.link_rates import RateConfig, draw_trace

# The limits of varied episodes (envs/simulation/variation.py).
RATE_FACTOR = 16.0
"""Link rates are up to this many times lower or higher than the scenario's."""
DELAY_FACTOR = 16.0
"""Delays are up to this many times shorter than the scenario's."""
HEAVIER = 2.0
"""There are up to this many times as many requests as in the scenario."""
LEAST_DELAY_S = 1e-4
LONGEST_DELAY_S = 5.0

_RATE_SEEDS = range(4)
"""Seeds of the traces whose samples stand for a varying rate."""


class LinkRange(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The rates and delays that a link has in training.

    Rates are without the lowest and the highest 2 % of the time.
    """

    lowest_bytes_per_s: Positive
    highest_bytes_per_s: Positive
    delay_s: NotNegative
    """The shortest delay."""
    longest_delay_s: NotNegative = 0.0
    """0 if the delay does not vary."""


def compute_link_range(scenario: Scenario, measured: LinkProfile, link: str) -> LinkRange:
    """The range of the `uplink` or the `wan` in a training for this scenario."""
    config: LinkConfig = getattr(scenario.topology, link)
    if config.emulated:
        lowest, _, highest = _sample_rates(config.rate, link)
        delay_s = config.delay_s
    else:
        lowest = highest = compute_median_rate(config, measured, link)
        delay_s = measured.delay_s
    if not scenario.training.varied_share:
        return LinkRange(lowest_bytes_per_s=lowest, highest_bytes_per_s=highest, delay_s=delay_s)

    shortest_s, longest_s = compute_delay_range_s(delay_s, scenario.workload.deadline_s)
    return LinkRange(
        lowest_bytes_per_s=lowest / RATE_FACTOR,
        highest_bytes_per_s=min(highest * RATE_FACTOR, LARGEST),
        delay_s=shortest_s,
        longest_delay_s=longest_s,
    )


def compute_delay_range_s(delay_s: float, deadline_s: float) -> tuple[float, float]:
    """The shortest and the longest delay of a link in varied episodes.

    The longest is half the deadline, so that a round trip alone misses it, but at most
    LONGEST_DELAY_S. A longer `delay_s` is kept.
    """
    shortest_s = max(delay_s / DELAY_FACTOR, LEAST_DELAY_S)
    longest_s = min(deadline_s / 2, LONGEST_DELAY_S)
    return shortest_s, max(longest_s, delay_s, shortest_s)


def compute_median_rate(config: LinkConfig, measured: LinkProfile, link: str) -> float:
    """Median bytes per second away from the device. For a real link it is the measured rate."""
    if not config.emulated:
        return max(measured.rate_bytes_per_s, 1.0)
    return _sample_rates(config.rate, link).median_bytes_per_s


class _UsualRates(NamedTuple):
    """A link's rates, without the lowest and the highest 2 % of the time."""

    lowest_bytes_per_s: float
    median_bytes_per_s: float
    highest_bytes_per_s: float


@lru_cache(maxsize=64)
def _sample_rates(rate: RateConfig, link: str) -> _UsualRates:
    """Draw an emulated link's rates. They are cached, because every cost model needs them."""
    rates = np.concatenate([draw_trace(rate, seed, link, "up") for seed in _RATE_SEEDS])
    lowest, highest = np.quantile(rates, (0.02, 0.98)).tolist()
    return _UsualRates(lowest, float(np.median(rates)), highest)


def compute_shortest_gap_s(scenario: Scenario) -> float:
    """Mean time between two requests in the heaviest bursts of a training for this scenario."""
    load = scenario.workload
    heavier = HEAVIER if scenario.training.varied_share else 1
    if load.arrivals:
        return find_burst_gap(load.arrivals) / (compute_mean_rate_per_s(load) * heavier)
    return 1 / (max(load.rate_per_s, load.burst_rate_per_s) * heavier)
