"""The rate of a real link, from many acknowledgements: a Kalman filter on the time for one byte.

A payload's sending time is the time until its acknowledgement, minus the mean round trip of pings. The jitter of these pings is the noise
of that sample. So a sample of a slow link counts almost fully, and the samples of a fast link are averaged.
Source: the arrival-time filter of Google Congestion Control; Carlucci et al., MMSys 2016, section 3.
"""

from __future__ import annotations

import math

CHANGE_IN_A_SECOND = 0.2
"""Assumed standard deviation of the rate's relative change within a second."""
OUTLIER_DEVIATIONS = 4.0
"""A sample that is so many standard deviations off is no noise. The rate has changed, or a packet was lost."""
RETRANSMISSION_S = 0.25
"""Longest delay by one lost packet, beside two round trips. Linux repeats a packet after at least 0.2 s."""
PING_SMOOTHING = 1 / 16
DRAINED_S = 0.02
"""If twice a round trip is this much below the mean, a buffer has drained, and the mean begins again."""
SHORTEST_S = 1e-5
"""Shorter times are clock noise."""


class RateFilter:
    """Estimates the seconds that a link needs for one byte."""

    def __init__(self) -> None:
        self.s_per_byte = 0.0
        """0 before the first sample."""
        self.round_trip_s = 0.0
        """Mean of the pings that waited behind no payload."""
        self._deviation_s = 0.0
        self._num_pings = 0
        self._variance = 0.0
        """Of the estimate, relative to its square."""
        self._sampled_at_s = 0.0
        self._doubted_bytes = 0
        """Size of a payload that was much slower than expected, and that no other has confirmed or refuted yet; else 0."""

    @property
    def has_doubt(self) -> bool:
        """Whether the last large payload was much slower than the estimate, so that another sample should follow soon."""
        return self._doubted_bytes > 0

    def on_ping(self, round_trip_s: float) -> None:
        """A ping was answered that had the link to itself. An outlier counts as a smaller one, because it may have lost a packet."""
        if 2 * round_trip_s + DRAINED_S < self.round_trip_s:
            self._num_pings = 0
            self._deviation_s = 0.0
        self._num_pings += 1
        weight = max(1 / self._num_pings, PING_SMOOTHING)
        error_s = round_trip_s - self.round_trip_s
        if self._num_pings > 1:
            error_s = min(error_s, max(OUTLIER_DEVIATIONS * self._noise_s, self.round_trip_s / 2))
            self._deviation_s += weight * (abs(error_s) - self._deviation_s)
        self.round_trip_s += weight * error_s

    @property
    def _noise_s(self) -> float:
        """The standard deviation of a round trip, which for a normal distribution is 1.25 mean deviations."""
        return max(1.25 * self._deviation_s, SHORTEST_S)

    def add(self, num_bytes: int, sending_s: float, at_s: float) -> None:
        """Add a sample. Jitter can make `sending_s` negative."""
        self._variance = min(self._variance + CHANGE_IN_A_SECOND**2 * max(0.0, at_s - self._sampled_at_s), 1.0)
        self._sampled_at_s = at_s
        expected_s = self.s_per_byte * num_bytes
        error_s = sending_s - expected_s
        own_variance = self._variance * expected_s**2
        total_variance = own_variance + self._noise_s**2
        if expected_s and abs(error_s) <= OUTLIER_DEVIATIONS * math.sqrt(total_variance):
            gain = own_variance / total_variance
            self.s_per_byte = max(expected_s + gain * error_s, expected_s / 2, SHORTEST_S) / num_bytes
            self._variance *= 1 - gain
            if 2 * num_bytes >= self._doubted_bytes:  # a smaller payload refutes nothing, because TCP sends its first packets at once
                self._doubted_bytes = 0
        elif expected_s and not self.has_doubt and 0 < error_s < RETRANSMISSION_S + 2 * self.round_trip_s:
            self._doubted_bytes = num_bytes
        else:
            sending_s = max(sending_s, self._noise_s / 2, SHORTEST_S)
            self.s_per_byte = sending_s / num_bytes
            self._variance = (self._noise_s / sending_s) ** 2
            self._doubted_bytes = 0
