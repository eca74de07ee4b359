"""Decides when late work may use a device's link, where nothing can preempt it.

Each new miss closes the link to late work for a while. So in lasting overload no late work is sent,
and late work that causes misses slows itself down. If the servers have answered no request on time
lately, there is nothing to protect, and the link stays open for short transfers. A device that
shares its server protects the others too: while it still offloads requests that might be on time,
and while its pings wait behind other senders whose requests are on time.

A transfer that would take too much of the other requests' slack follows the same rule as a long
late job on an accelerator (queue/late_queue.py). It waits for a quiet time, or goes at a low rate.

The compiled simulator compiles these functions too.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from drlctl.runtime.core.latency import Estimate
from drlctl.runtime.core.queue.late_queue import QUIET_S, SLACK_SHARE, TRICKLE_SHARE

# The tuning constants are judgements, and do not come from measurements.
PAUSE_FACTOR = 50
"""A miss closes the link to late work for the time of this many transfers.

So late work that causes misses costs at most 2 % of the link's capacity.
"""
LONGEST_PAUSE_S = 3.0
"""The link opens this long after the last miss at the latest.

Pauses add up, so without a limit late work would still wait long after an overload has ended.
"""
PROTECTED_S = 10.0
"""How long a response that was on time shows that the SLO can be met.

It outlasts a dip or a stall. Once no request has been on time for so long, holding late work back
helps nobody.
"""


@dataclass(slots=True)
class LateThrottle:
    """The state from which one device opens and closes its links for late work."""

    paused_until_s: float = -math.inf
    protected_until_s: float = -math.inf
    offloaded_at_s: float = -math.inf
    """When the last request that was not late used the link, also one of another device."""
    trickle_at_s: float = -math.inf
    """When the next long transfer of late work may go, even without a quiet time."""
    pause_s: float = 0.0
    """The time that the next miss adds to the pause."""
    slack_s: float = math.inf
    """The time that the last offload that was not late had to spare."""


def note_offload(  # noqa: PLR0917  # numba compiles it
    throttle: LateThrottle,
    estimate: Estimate,
    deadline_s: float,
    is_late: bool,  # noqa: FBT001
    num_others: int,
    at_s: float,
) -> None:
    """An attempt goes to a server, whose `num_others` other devices may share the link."""
    shared_s = estimate.link_s * (1 + num_others)
    throttle.pause_s = PAUSE_FACTOR * shared_s
    if is_late:
        throttle.trickle_at_s = max(throttle.trickle_at_s, at_s + shared_s / TRICKLE_SHARE)
        return

    throttle.offloaded_at_s = at_s
    throttle.slack_s = deadline_s - estimate.least_s
    if num_others:
        # Otherwise each device without a timely response would fill a shared link with late work,
        # and so keep all others from getting one.
        throttle.protected_until_s = at_s + PROTECTED_S


def note_timely_response(throttle: LateThrottle, at_s: float) -> None:
    """A server has answered a request within its SLO."""
    throttle.protected_until_s = at_s + PROTECTED_S


def note_contention(throttle: LateThrottle, at_s: float) -> None:
    """At this time, other devices have used the link for requests that were on time."""
    throttle.protected_until_s = max(throttle.protected_until_s, at_s + PROTECTED_S)
    throttle.offloaded_at_s = max(throttle.offloaded_at_s, at_s)


def note_miss(throttle: LateThrottle, at_s: float) -> None:
    """A request has missed its SLO."""
    until_s = max(throttle.paused_until_s, at_s) + throttle.pause_s
    throttle.paused_until_s = min(until_s, at_s + LONGEST_PAUSE_S)
    throttle.trickle_at_s = max(throttle.trickle_at_s, at_s + QUIET_S)


def is_protecting(throttle: LateThrottle, at_s: float) -> bool:
    """Whether late work shares the link with requests that can be on time."""
    return at_s < min(throttle.protected_until_s, throttle.offloaded_at_s + QUIET_S)


def find_open_at_s(throttle: LateThrottle, link_s: float) -> float:
    """The earliest time for sending late work that occupies the link for `link_s`."""
    open_at_s = min(throttle.paused_until_s, throttle.protected_until_s)
    is_long = link_s > SLACK_SHARE * throttle.slack_s
    if is_long:
        # It waits even if no response is on time, because such transfers may be the cause.
        quiet_at_s = throttle.offloaded_at_s + QUIET_S
        return max(open_at_s, min(quiet_at_s, throttle.trickle_at_s))
    return open_at_s
