"""Estimates a link's rate from many acknowledgements, with a Kalman filter on the time per byte.

A payload's sending time is the time until its acknowledgement, minus the mean round trip of pings.
The jitter of these pings is the noise of that sample. So a sample of a slow link counts almost
fully, and the samples of a fast link are averaged. runtime/core/peers/link_estimate.py calls
`add_ping` and `add_sample`, and reads the estimate from `RateFilter.s_per_byte`.
Source: the arrival-time filter of Google Congestion Control; Carlucci et al., MMSys 2016, section
3.

The compiled simulator compiles this module.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

CHANGE_IN_A_SECOND = 0.2
"""Assumed standard deviation of the rate's relative change within a second."""
OUTLIER_DEVIATIONS = 4.0
"""A sample that is so many standard deviations off is no noise.

The rate has changed, or a packet was lost.
"""
RETRANSMISSION_S = 0.25
"""Longest delay by one lost packet, beside two round trips.

Linux repeats a packet after at least 0.2 s.
"""
PING_SMOOTHING = 1 / 16
DRAINED_S = 0.02
"""If twice a ping's round trip is this much below the mean, a buffer has drained.

The mean is then reset.
"""
NUM_LONGER, SAME_SHARE = 3, 0.05
"""The mean is also reset after this many pings in a row that are as far above it, and nearly equal.

The route has then become longer, as after a handover. Until the mean follows, the extra delay
counts as the sending time of each probe, and a fast link looks slow. Pings in a queue vary more.
"""
SHORTEST_S = 1e-5
"""Shorter times are clock noise."""


@dataclass(slots=True)
class RateFilter:
    """The estimate of the seconds that a link needs for one byte."""

    s_per_byte: float = 0.0
    """0 before the first sample."""
    variance: float = 0.0
    """Variance of the estimate, relative to the estimate's square."""
    sampled_at_s: float = 0.0
    doubted_bytes: float = 0.0
    """The size of a payload that was much slower than expected, or 0 if there is none.

    It stays until another payload confirms or refutes it.
    """
    round_trip_s: float = 0.0
    """Mean round trip of the pings that did not wait behind a payload."""
    deviation_s: float = 0.0
    """Mean absolute deviation of those round trips."""
    num_pings: int = 0
    last_ping_s: float = 0.0
    num_longer: int = 0
    """The latest pings in a row that suggest a longer route."""


def add_ping(rate: RateFilter, round_trip_s: float) -> bool:
    """Add the round trip of a ping that had the link to itself. Returns whether the route is new.

    A high outlier is clipped, because it may be due to a lost packet.
    """
    if round_trip_s <= 2 * rate.round_trip_s + DRAINED_S:
        rate.num_longer = 0
    elif abs(round_trip_s - rate.last_ping_s) < SAME_SHARE * round_trip_s:
        rate.num_longer += 1
    else:
        rate.num_longer = 1
    rate.last_ping_s = round_trip_s

    is_new_route = rate.num_longer >= NUM_LONGER
    if is_new_route or 2 * round_trip_s + DRAINED_S < rate.round_trip_s:
        rate.num_pings = rate.num_longer = 0
        rate.deviation_s = 0.0

    rate.num_pings += 1
    weight = max(1 / rate.num_pings, PING_SMOOTHING)
    error_s = round_trip_s - rate.round_trip_s
    if rate.num_pings > 1:
        error_s = min(
            error_s, max(OUTLIER_DEVIATIONS * estimate_noise_s(rate), rate.round_trip_s / 2)
        )
        rate.deviation_s += weight * (abs(error_s) - rate.deviation_s)
    rate.round_trip_s += weight * error_s
    return is_new_route


def estimate_noise_s(rate: RateFilter) -> float:
    """The standard deviation of a round trip.

    For a normal distribution, that is 1.25 mean deviations.
    """
    return max(1.25 * rate.deviation_s, SHORTEST_S)


def add_sample(rate: RateFilter, num_bytes: float, sending_s: float, at_s: float) -> None:
    """Add the sending time of a payload. Jitter can make it negative. There are three cases:

    1. The sample is within the expected noise. The filter averages it in.
    2. It is too slow, but one lost packet could explain that. The filter doubts it, and waits for
       another sample.
    3. It is the first sample, an outlier that no lost packet explains, or an outlier during a
       doubt. The estimate restarts from it.
    """
    rate.variance = min(
        rate.variance + CHANGE_IN_A_SECOND**2 * max(0.0, at_s - rate.sampled_at_s), 1.0
    )
    rate.sampled_at_s = at_s
    jitter_s = estimate_noise_s(rate)
    expected_s = rate.s_per_byte * num_bytes
    error_s = sending_s - expected_s
    own_variance = rate.variance * expected_s**2
    total_variance = own_variance + jitter_s**2
    if expected_s and abs(error_s) <= OUTLIER_DEVIATIONS * math.sqrt(total_variance):
        gain = own_variance / total_variance
        # A sample cannot tell shorter times apart, so they need several.
        least_s = min(expected_s / 2, jitter_s)
        rate.s_per_byte = max(expected_s + gain * error_s, least_s, SHORTEST_S) / num_bytes
        rate.variance *= 1 - gain
        # A smaller payload refutes nothing, because TCP sends its first packets at once.
        if 2 * num_bytes >= rate.doubted_bytes:
            rate.doubted_bytes = 0.0
    elif (
        expected_s
        and not rate.doubted_bytes
        and 0 < error_s < RETRANSMISSION_S + 2 * rate.round_trip_s
    ):
        rate.doubted_bytes = num_bytes
    else:
        sending_s = max(sending_s, jitter_s / 2, SHORTEST_S)
        rate.s_per_byte = sending_s / num_bytes
        rate.variance = (jitter_s / sending_s) ** 2
        rate.doubted_bytes = 0.0
