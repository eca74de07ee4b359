"""Admission control: the rule by which nodes refuse requests that are unlikely to be on time.

    slack    time until the deadline, minus the least time that the request needs: computations,
             links there and back
    refuse   if the request would wait longer than USABLE_SLACK of its slack

Each node applies the rule to its own queue, whose state it knows. It assumes that the request waits
nowhere else. So a request that waits nowhere is refused only if it cannot be on time at all.

Without a reserve, an overloaded node would plan to answer every request just before its deadline,
and many responses would be late. The simulators use the same rule.
"""

from __future__ import annotations

import math

import numpy as np

from drlctl.runtime.core.latency import Estimate
from drlctl.runtime.inference.tenancy import Refusal

# The tuning constants are judgements, and do not come from measurements.
USABLE_SLACK = 0.9
"""The share of its slack for which a request may wait.

The last tenth absorbs durations that are longer than expected. It is kept small because it also
refuses some requests that would have been on time.
"""
CURRENT_S = 1.0
"""Measured durations older than this are no reason to refuse a request.

A node that refuses everything measures nothing, so this is how it finds out that it has recovered.
Under load, many jobs end within a second and keep the measurement current.
"""
SMOOTHING = 0.2
"""The weight of the latest computation in the measured slowdown.

The average spans about five computations, which evens out single ones and still shows a busy host
within a few requests.
"""
STALL_S = 0.05
"""A delay up to this long counts as a stall of the host, and not as a sign that the host is slow.

The operating system pauses a process for milliseconds now and then. For a short job that is a
multiple of its duration, which must not inflate the expected waits.
"""
ROUNDING_S = 1e-9
"""Differences up to this are rounding errors. It is far below any real duration."""


def compute_max_wait_s[Seconds: (float, np.ndarray)](slack_s: Seconds) -> Seconds:
    """The longest wait of a request with this slack; negative if it cannot be on time."""
    return USABLE_SLACK * slack_s + ROUNDING_S


def fits_queue(estimate: Estimate, due_at_s: float, at_s: float) -> bool:
    """Whether the rule admits an attempt that ends on this node.

    This test is stricter than the rule, because it uses the expected duration in place of the least
    one.
    """
    wait_s = estimate.expected_at_s - estimate.local_s - at_s
    slack_s = due_at_s - estimate.local_s - at_s
    return wait_s <= compute_max_wait_s(slack_s)


def refuse_if_late(wait_s: float, needed_s: float, left_s: float) -> Refusal | None:
    """Apply the rule to a request.

    Args:
        wait_s: How long it would wait.
        needed_s: The least time that it needs after that.
        left_s: The time until its deadline.

    Returns:
        The refusal; None if it may wait.
    """
    if wait_s <= compute_max_wait_s(left_s - needed_s):
        return None
    if needed_s > left_s:
        text = f"the deadline is in {left_s:.3g} s, and the request needs at least {needed_s:.3g} s"
        return Refusal(reason="deadline", message=text)

    text = (
        f"the request would wait {wait_s:.3g} s and then need {needed_s:.3g} s, too long for a"
        f" deadline in {left_s:.3g} s"
    )
    return Refusal(reason="wait", message=text)


class SlowdownEstimate:
    """The measured slowdown: a moving average of actual durations divided by expected ones.

    Expected durations were measured on the host that built the model. Other hosts, and busy ones,
    take another time. On an emulated tier, the expected durations already include the emulated
    slowdown (`NodeSpec.slowdown`), so the measured one is normally 1 there.

    Args:
        is_fixed: Whether computations take the expected time unless a measurement says otherwise,
            as on emulated tiers.
    """

    def __init__(self, *, is_fixed: bool = True) -> None:
        self._is_fixed = is_fixed
        self._value = 1.0
        """The moving average."""
        self._latest = 1.0
        """The slowdown of the latest computation alone."""
        self.deviation = 0.0
        """Mean deviation of the computations from the average, as a share of it.

        A wait has this reserve for the running job.
        """
        self._fastest = math.inf
        """The lowest value that `usual` has had."""
        self._measured_at_s = -math.inf
        self.usual = 1.0
        """The slowdown without a recent computation."""

    def assume(self, slowdown: float) -> None:
        """Set the usual and the current slowdown to one that was measured over a longer time."""
        self.usual = self._value = slowdown
        self._fastest = min(self._fastest, slowdown)

    def add(self, took_s: float, expected_s: float, at_s: float) -> None:
        """Add a computation that ended at `at_s`.

        A very long one counts as twice the average, because hosts stall now and then. A very short
        one shows at once that a slow node has recovered.
        """
        if expected_s <= 0:
            return
        self._latest = took_s / expected_s

        # Jump to a slowdown of under half the average, but not below the best usual slowdown.
        # Before `assume`, there is no jump.
        recovered = max(self._latest, self._fastest)
        if 2 * recovered < self._value:
            self._value = recovered

        change = min(self._latest / self._value - 1, 1.0)
        self._value *= 1 + SMOOTHING * change
        if not self._is_fixed:
            self.deviation += SMOOTHING * (abs(change) - self.deviation)
        self._measured_at_s = at_s

    def confirm(self, error: float, at_s: float) -> None:
        """Keep the estimate after a computation whose relative error is due to other jobs."""
        self._value = self._latest = self.estimate(at_s)
        self.deviation += SMOOTHING * (abs(error) - self.deviation)
        self._measured_at_s = at_s

    @property
    def last(self) -> float:
        """The smoothed slowdown, however old its measurement is."""
        return self._value

    def estimate(self, at_s: float) -> float:
        """The smoothed slowdown if it was measured recently; otherwise the usual slowdown."""
        if at_s - self._measured_at_s <= CURRENT_S:
            return self._value
        return self.usual

    def estimate_overrun(self, running_s: float, expected_s: float) -> float:
        """How many times as long as expected a running computation will take.

        One that already takes far longer is assumed to need half as long again.
        """
        is_overrun = not self._is_fixed and expected_s > 0 and running_s > 2 * expected_s + STALL_S
        if is_overrun:
            return 1.5 * running_s / expected_s
        return 1.0

    def estimate_least(self, at_s: float) -> float:
        """An optimistic estimate of the slowdown, on which refusals may be based.

        The result is 0 if the slowdown is unknown.
        """
        if at_s - self._measured_at_s <= CURRENT_S:
            return min(self._value, self._latest)
        return 1.0 if self._is_fixed else 0.0  # with fixed times, it is known to be 1
