"""Closed-loop control of a route, for the queues that a device cannot predict.

A device paces its own uploads by the measured rate. But other devices and programs may share the
link, in either direction. So it also watches what happens to its attempts:

    window     If they spend too long on the link, fewer may be in flight.
    reserve    If responses come later than expected, an attempt needs more time to count as safe.
               It also does while other requests are shed anyway.

Sources: Kumar et al., Swift, SIGCOMM 2020 (a window that follows a target delay); RFC 6298 (mean
and deviation). The constants were chosen on the development sites of `benchmarks.serving.sites`.
The compiled simulator compiles this module.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from drlctl.runtime.core.latency import Estimate

TARGET_SHARE = 0.4
"""The share of a request's slack that it may spend in the link's queues, on average.

Near 1, every fluctuation would make requests late. Near 0, the window would shrink until the link
idles.
"""
GAIN = 0.5
"""The share of its error that the window corrects in one round trip.

The effect of a correction shows only a round trip later, so correcting all of it would oscillate.
"""
SMOOTHING = 0.4
"""The weight of the latest attempt in the mean excess.

It is large so that a few slow attempts show congestion. At 1, a single one would cut the window.
"""
ERROR_SMOOTHING = 0.125
"""The weight of the latest attempt in the mean error and its deviation, as for RFC 6298's mean.

The reserve thus reflects about eight responses, and one late response does not inflate it.
"""
BASE_MEMORY = 0.02
"""How fast the shortest time on the link moves towards longer ones, for each lone attempt.

Without it, a link that has become slower would seem congested for good. It takes about 50 attempts,
so that a passing queue is not mistaken for the link's own time.
"""
EMPTY_SHARE = 0.15
"""Queues below this share of their target count as empty.

The window then doubles in a round trip, which is safe only this far below the target.
"""
JITTER_FROM = 4
"""With fewer than this many other attempts in flight, jitter counts less.

What looks like jitter may then be the queues of other devices, which the window must not tolerate.
"""
OUTAGE_FACTOR = 3.0
"""An attempt that takes this many times its budget has met an outage or a stall, and not a queue.

It leaves the window as it is, because fewer attempts in flight would not have helped, and would
only slow the recovery.
"""
MIN_WINDOW = 0.25
"""The smallest window. Below 1, a device pauses between attempts.

One attempt for each device may be too many for their link. At this value, a pause lasts up to three
times an attempt's time on the link, so a device still notices soon when the link is free again.
"""
LONE_WINDOW = 3
"""The least window of a server's only device, whose link would otherwise idle between attempts.

It allows for one attempt on the way up, one on the server and one on the way down.
"""
SAFE_DEVIATIONS = 3.0
"""The reserve for late responses, in mean deviations of their error.

If the errors were normally distributed, about one response in a hundred would exceed it.
"""
MAX_RESERVE_S = 0.08
"""The largest reserve for those deviations.

Larger deviations come from changes of the link. A reserve for them would shed more than it saves.
"""
CLIENT_RESERVE_S = 0.04
"""The reserve in lasting overload for the time that only the client sees.

That is its own scheduling, and the way to the device and back, which took 10 to 30 ms on a busy
core. Without the reserve, every request would wait until its last moment. Source: Maurer, Fail at
scale, ACM Queue 2015 (adaptive LIFO).
"""
MISS_SMOOTHING = 0.02
"""The weight of one request in the share of misses.

The share spans about 50 requests, and passes OVERLOAD_SHARE at the third miss in a row.
"""
OVERLOAD_SHARE = 0.05
"""Overload counts as lasting while more than this share of the requests miss their deadline.

Attempts then need CLIENT_RESERVE_S. That reserve sheds requests, which stray misses do not justify.
"""
STALE_SHARE = 0.2
"""A congested link is not worth a request that has waited for more than this share of its time.

A newer request is more likely to survive the link's queues. Near 0, hardly any request that has
waited would be sent. Near 1, the link would carry those that are least likely to be on time.
"""


@dataclass(slots=True)
class Congestion:
    """The state of one route."""

    window: float = math.inf
    """A further attempt may start while fewer are in flight. It is infinite without congestion."""
    paused_until_s: float = -math.inf
    base_s: float = math.inf
    """The time on the link, there and back, with empty queues."""
    excess: float = -1.0
    """The mean share by which the time on the link exceeds its target."""
    queued_at_s: float = -math.inf
    """When an attempt last exceeded its target."""
    was_empty: bool = False
    error_s: float = 0.0
    """The mean time by which responses come later than expected."""
    deviation_s: float = 0.0
    miss_share: float = 0.0
    """The share of the device's recent requests that have missed their deadline."""


def forget_congestion(state: Congestion) -> None:
    """Start again, as on a new link."""
    state.window = state.base_s = math.inf
    state.excess = -1.0
    state.error_s = state.deviation_s = state.miss_share = 0.0


def add_link_time(  # noqa: PLR0917  # numba compiles it
    state: Congestion,
    link_s: float,
    budget_s: float,
    jitter_s: float,
    num_in_flight: int,
    at_s: float,
) -> None:
    """Adjust the window to an attempt that has spent `link_s` on the link.

    `budget_s` is the time that it had for the link. `jitter_s` is the extra time that it may need
    even without a queue.
    """
    state.base_s = min(state.base_s, link_s)
    if num_in_flight == 1:
        state.base_s += BASE_MEMORY * (link_s - state.base_s)
    if budget_s <= state.base_s or link_s > OUTAGE_FACTOR * budget_s:  # no window would have helped
        return

    jitter_s *= min(1.0, (num_in_flight - 1) / JITTER_FROM)
    usual_s = min(state.base_s + jitter_s, (state.base_s + budget_s) / 2)
    target_s = usual_s + TARGET_SHARE * (budget_s - usual_s)
    excess = min(link_s / target_s - 1, 1.0)
    if excess > 0:
        state.queued_at_s = at_s
    state.excess += SMOOTHING * (excess - state.excess)
    if state.excess > 0 and state.window > num_in_flight + 1:
        state.window = num_in_flight / (1 + max(0.0, excess))
    is_empty = link_s - usual_s < EMPTY_SHARE * (target_s - usual_s)
    if is_empty and state.was_empty:
        state.window += 1
    state.was_empty = is_empty
    state.window = max(MIN_WINDOW, state.window - GAIN * excess * min(1.0, state.window))
    state.paused_until_s = at_s + (1 / state.window - 1) * min(link_s, target_s)
    if state.window > 2 * num_in_flight + 4:  # it limits nothing but a burst
        state.window = math.inf


def fits_window(state: Congestion, num_in_flight: int, num_others: int) -> bool:
    """Whether a further attempt may start, if the server has this many other devices."""
    return num_in_flight < max(state.window, 0 if num_others else LONE_WINDOW)


def add_error(state: Congestion, late_s: float) -> None:
    """Note by how much a response came later than expected."""
    state.deviation_s += ERROR_SMOOTHING * (abs(late_s - state.error_s) - state.deviation_s)
    state.error_s += ERROR_SMOOTHING * (late_s - state.error_s)


def add_verdict(state: Congestion, is_miss: bool) -> None:  # noqa: FBT001  # numba compiles it
    """Note whether a request has missed its deadline."""
    state.miss_share += MISS_SMOOTHING * ((1.0 if is_miss else 0.0) - state.miss_share)


def _is_overloaded(state: Congestion) -> bool:
    """Whether requests keep missing their deadlines."""
    return state.miss_share > OVERLOAD_SHARE


def estimate_reserve_s(state: Congestion) -> float:
    """The time by which a response may well come later than expected."""
    spread_s = min(SAFE_DEVIATIONS * state.deviation_s, MAX_RESERVE_S)
    client_s = CLIENT_RESERVE_S if _is_overloaded(state) else 0.0
    return state.error_s + max(spread_s, client_s)


def is_needless_risk(state: Congestion, estimate: Estimate, due_at_s: float) -> bool:
    """Whether an attempt would be barely on time, in overload, on a route that is busy anyway."""
    lacks_reserve = estimate.expected_at_s + CLIENT_RESERVE_S > due_at_s
    return _is_overloaded(state) and lacks_reserve and estimate.surplus_s > 0


def is_stale(state: Congestion, left_s: float, deadline_s: float) -> bool:
    """Whether a request should leave a link that others congest to a newer one."""
    return (
        state.window < math.inf and not state.was_empty and left_s < (1 - STALE_SHARE) * deadline_s
    )
