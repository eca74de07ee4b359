"""The test of whether the simulation of a site reproduces the site's recorded requests.

A simulation that fails it cannot tell which policy is better there. The result is part of the
site's profile, so it reaches every later comparison that uses this profile.
"""

from __future__ import annotations

import msgspec

MAX_ATTAINMENT_ERROR = 0.05
"""Largest error of the SLO attainment, in either direction, on top of the sampling error.

Good policies differ by a few points. With a larger error, the simulation invents or hides more
misses than the choice between them is about.
"""
MAX_LATENCY_FACTOR = 2.0
"""Largest factor between the mean latencies, in either direction.

If all requests are on time, latency decides the cost. At this factor, a device by default stops
trusting a trained policy too.
"""
NEGLIGIBLE_SHARE_OF_SLO = 0.1
"""Mean latencies that differ by less than this share of the SLO agree, whatever their ratio."""
ADVICE = (
    "record more of the usual traffic and try again, or let a canary judge a policy on real"
    " requests with `drlctl release`"
)


class Reproduction(msgspec.Struct, frozen=True, kw_only=True):
    """Recorded requests against simulated ones, under the policies that had decided them."""

    num_requests: int
    """Number of recorded requests."""
    recorded_on_time_fraction: float
    simulated_on_time_fraction: float
    sampling_error: float
    """Two standard errors of the difference between these fractions."""
    recorded_latency_s: float
    """Mean latency, in which a miss counts as its SLO."""
    simulated_latency_s: float
    deadline_s: float
    """Mean SLO."""

    @property
    def has_failed(self) -> bool:
        """Whether the simulation is too far from the recording for a verdict."""
        return self._is_attainment_off or self._is_latency_off

    def describe(self) -> str:
        """A sentence with the result and its figures."""
        attainment = (
            f"{self.recorded_on_time_fraction:.1%} of {self.num_requests:,} recorded requests were"
            f" on time, and {self.simulated_on_time_fraction:.1%} of the simulated ones (tolerance:"
            f" {100 * self._tolerance:.1f} points)"
        )
        latency = (
            f"the mean latency was {1e3 * self.recorded_latency_s:,.0f} ms recorded, and"
            f" {1e3 * self.simulated_latency_s:,.0f} ms simulated"
        )
        if self._is_attainment_off:
            return f"the simulation does not reproduce the recording: {attainment}"
        if self._is_latency_off:
            return (
                f"the simulation does not reproduce the recording: {latency} (tolerance: a factor"
                f" of {MAX_LATENCY_FACTOR:g})"
            )
        return f"the simulation reproduces the recording: {attainment}; {latency}"

    @property
    def _tolerance(self) -> float:
        return MAX_ATTAINMENT_ERROR + self.sampling_error

    @property
    def _is_attainment_off(self) -> bool:
        error = self.simulated_on_time_fraction - self.recorded_on_time_fraction
        return abs(error) > self._tolerance

    @property
    def _is_latency_off(self) -> bool:
        shorter_s, longer_s = sorted((self.recorded_latency_s, self.simulated_latency_s))
        is_negligible = longer_s - shorter_s < NEGLIGIBLE_SHARE_OF_SLO * self.deadline_s
        return longer_s > MAX_LATENCY_FACTOR * shorter_s and not is_negligible


def forbids_verdict(reproduction: Reproduction | None) -> bool:
    """Whether there was a recording, and the simulation has failed to reproduce it."""
    return reproduction is not None and reproduction.has_failed
