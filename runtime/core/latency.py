"""The latency estimate of an attempt, and the dispatcher's rules that follow from it.

These are pure functions, which the compiled simulator compiles too. runtime/core/estimator.py
collects their arguments. The constants were chosen with
`python -m benchmarks.serving.busy_site.simulated`, on other seeds than those of the published
results.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

SAFETY, SAFETY_SHARE = 1.15, 0.1
"""An attempt is safe if it is on time with this factor on its latency, and also with this share of
its deadline to spare.
"""
LEAD_S = 0.02
"""A server or link gets its next attempt this long before it would run out of work, to cover the
handling of messages.
"""
MAX_WINDOW = 256
"""Most attempts in flight to a server, however small they are."""
STALL_S = 0.2
"""A server whose reply is this late gets no further attempts."""
BACKUP_RESERVE = 1.25
"""Factor on the time of a backup, for a device that is slower than expected."""
OVERDUE, OVERDUE_S = 1.5, 0.03
"""An attempt is overdue after this multiple of its expected latency, plus this time."""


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
    """The part of its wait for that server, or for the downlink, which is not needed to keep it
    busy.
    """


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

    The server has a credit left while the shares add up to less than 1.

    The window lets each worker compute one attempt, while just enough others are on their way to
    follow without a gap.
    `load_s`: what the attempt adds to the backlog. `work_s`: its compute time. `way_s`: the time
    there and back.
    `others_s`: the backlog of other users, which the window must bridge too. It is divided among
    the `num_others` other devices and this one, because their windows would otherwise inflate each
    other. Source: Cho et al., Breakwater, OSDI 2020.
    """
    return max(load_s / (work_s + way_s + LEAD_S + others_s / (1 + num_others)), 1 / MAX_WINDOW)


def compute_surplus_s(wait_s: float, work_s: float, busy_s: float) -> float:
    """The part of a wait that does not raise a server's throughput; negative if it may run out of
    work.

    A job takes `work_s` alone, and `busy_s` beside other jobs and in a full batch.
    """
    return wait_s - max(LEAD_S, busy_s - work_s)


def is_safe(latency_s: float, left_s: float, deadline_s: float) -> bool:
    """Whether an attempt is on time even if the estimate is somewhat off.

    `deadline_s`: the time that its request had at first.
    """
    return max(SAFETY * latency_s, latency_s + SAFETY_SHARE * deadline_s) <= left_s


def is_device_fast_enough(
    latency_s: float, left_s: float, deadline_s: float, has_server: bool
) -> bool:
    """Whether a device's credit counts for a request.

    In an outage, a device that is never safe tries whatever may be on time.
    """
    if has_server or is_safe(latency_s, deadline_s, deadline_s):
        return is_safe(latency_s, left_s, deadline_s)
    return latency_s <= left_s


def choose_hedge_at_s(
    expected_at_s: float, backup_s: float, due_at_s: float, is_doubtful: bool, at_s: float
) -> float:
    """When an attempt on a server counts as at risk, so that its request may get another.

    That is halfway between its expected response and the last moment for a backup on the device.
    `is_doubtful`: whether the server has been silent since the device was idle. Source: Dean and
    Barroso, The tail at scale, CACM 2013.
    """
    latest_at_s = due_at_s - BACKUP_RESERVE * backup_s
    if expected_at_s < latest_at_s:
        return (expected_at_s + latest_at_s) / 2
    if expected_at_s > due_at_s or (is_doubtful and at_s + backup_s < due_at_s):
        return at_s
    return at_s + OVERDUE * (expected_at_s - at_s) + OVERDUE_S


def choose_backup(times_s: Sequence[float], wait_s: float, left_s: float) -> int:
    """Index of the first backup that needs at most half of the time left, else of the fastest.

    Other requests may be at risk too.
    """
    for index in range(len(times_s)):
        if wait_s + times_s[index] <= left_s / 2:
            return index
    return len(times_s) - 1
