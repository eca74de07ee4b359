"""The latency estimate of an attempt, and the dispatcher's rules that follow from it.

These are pure functions, which the compiled simulator compiles too. runtime/core/estimator.py
collects their arguments. To see the effect of a constant, simulate the sites of
benchmarks/serving/sites/busy.py.
"""

from __future__ import annotations

from dataclasses import dataclass

SAFETY = 1.15
"""An attempt is safe only if it is on time even with this factor on its expected latency.

The errors of an estimate grow with its length, and this margin keeps them from becoming misses. Its
price is that a credit may pass over an old request that would just have been on time.
"""
SAFETY_SHARE = 0.1
"""A safe attempt also has this share of its deadline to spare.

It protects short attempts, for which `SAFETY` adds almost no time, and has the same trade-off.
"""
LEAD_S = 0.02
"""A server or link gets its next attempt this long before it would run out of work.

That covers the handling of messages, so that it does not idle between attempts. Any further waiting
is better done on the device, from where an attempt can still go elsewhere.
"""
MAX_WINDOW = 256
"""The most attempts in flight to a server. It matters only for attempts with almost no work."""
STALL_S = 0.2
"""A server whose reply is this late gets no further attempts.

It is several times the jitter of a healthy link, and short enough that few attempts pile up on one
that has stalled.
"""
OVERDUE_S = 0.03
"""The fixed part of that time, so that jitter does not make very short attempts overdue."""


@dataclass(slots=True)
class Estimate:
    """What an attempt is expected to need, at the time of the estimate."""

    expected_at_s: float = 0.0
    """When its response will be here."""
    least_s: float = 0.0
    """Its latency with empty queues.

    Stale measurements count as 0, so that a machine or link that has recovered is tried again.
    """
    local_s: float = 0.0
    """The expected time of this node's own stages."""
    remainder_s: float = 0.0
    """The part of `least_s` for all that follows them."""
    upstream_s: float = 0.0
    """The part of `least_s` that it spends on the next server and beyond."""
    arrives_at_s: float = 0.0
    """When it will reach the next server, plus the delay back."""
    uplink_bytes: int = 0
    wan_bytes: int = 0
    edge_load_s: float = 0.0
    cloud_load_s: float = 0.0
    """What it adds to the backlogs of edge and cloud."""
    response_bytes: int = 0
    response_s: float = 0.0
    """The time for which its response occupies the downlink."""
    link_s: float = 0.0
    """The time for which it occupies the busier direction of the link."""
    link_share: float = 0.0
    """The share of the downlink's credits that it takes."""
    window_share: float = 0.0
    """The share of its last server's credits that it takes."""
    surplus_s: float = 0.0
    """The part of its wait for that server, or for the downlink, that adds no throughput."""


def estimate_done_s(ready_s: float, backlog_s: float, work_s: float) -> float:
    """When a machine or link with this backlog has done work that reaches it in `ready_s`.

    Without work, there is no wait.
    """
    if work_s:
        return max(ready_s, backlog_s) + work_s
    return ready_s


def compute_window_share(
    load_s: float, work_s: float, way_s: float, others_s: float, num_others: int
) -> float:
    """The share of a server's credits that an attempt takes.

    The server has a credit left while the shares add up to less than 1. This window lets each
    worker compute one attempt, while just enough others are on their way to follow without a gap.

    Source: Cho et al., Breakwater, OSDI 2020.

    Args:
        load_s: What the attempt adds to the server's backlog.
        work_s: Its compute time.
        way_s: The time to the server and back.
        others_s: The backlog of other users, which the window must bridge too. It is divided among
            all devices, because their windows would otherwise inflate each other.
        num_others: The number of other devices.
    """
    window_s = work_s + way_s + LEAD_S + others_s / (1 + num_others)
    return max(load_s / window_s, 1 / MAX_WINDOW)


def compute_surplus_s(wait_s: float, work_s: float, busy_s: float) -> float:
    """The part of a wait that does not raise a server's throughput.

    It is negative if the server may run out of work. A job takes `work_s` alone, and `busy_s`
    beside other jobs and in a full batch.
    """
    return wait_s - max(LEAD_S, busy_s - work_s)


def is_safe(latency_s: float, left_s: float, deadline_s: float) -> bool:
    """Whether an attempt is on time even if the estimate is somewhat off.

    Its request has `left_s` left of the `deadline_s` that it had at first.
    """
    return max(SAFETY * latency_s, latency_s + SAFETY_SHARE * deadline_s) <= left_s


def is_device_fast_enough(
    latency_s: float,
    left_s: float,
    deadline_s: float,
    has_server: bool,  # noqa: FBT001  # numba compiles it
) -> bool:
    """Whether a device's credit counts for a request.

    In an outage, a device that is never safe tries whatever may be on time.
    """
    if has_server or is_safe(latency_s, deadline_s, deadline_s):
        return is_safe(latency_s, left_s, deadline_s)
    return latency_s <= left_s
