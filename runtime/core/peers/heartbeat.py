"""The heartbeats of a connection: when to ping, and when the peer counts as lost.

The peer is lost when nothing arrives from it for `timeout_s` and four times the deviation of its
round trips. Time in which this process itself did not run does not count. A device with few
requests, or with a small budget, lets the connection rest: it sends few pings, and silence counts
only after a ping. The same holds if `period_s` is not shorter than `timeout_s`. The longest rest is
that of an idle device, which has had no client for `idle_after_s`.

connection.py keeps a Heartbeat and calls most of these functions. The device chooses its rest with
`extend_busy` and `choose_rest_s`. The compiled simulator compiles this module.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass

from drlctl.runtime.core.peers.link_estimate import (
    PROBE_AFTER_S,
    RETEST_AFTER_S,
    LinkEstimate,
    Transfer,
    doubt,
    find_recheck_at_s,
    has_to_wait,
    needs_probe,
)
from drlctl.runtime.messages import IDLE_PERIOD_S
from drlctl.runtime.transport.tcp import PAUSE_S, RADIO_START_S

# The tuning constants are judgements, and do not come from measurements.
QUIET_PERIODS = 2
"""After a silence of this many periods, pings are sent HURRIED times as often.

One period of silence is normal between two Pongs. After 3.2 periods, the default timeout, the peer
is lost already.
"""
HURRIED = 4
"""How many times as often pings are sent after such a silence.

Each gives TCP a reason to repeat a lost packet, so several should fit in the time that is left
before the timeout. Many more would only add to the queue of a slow link.
"""
BUSY_REQUESTS = 4.0
"""A device is busy while it has more requests than this in half of `idle_after_s`.

The count is an exponential average, and only a busy device pings in every period. By default that
needs a request every 2.5 s. With rarer ones, a device would send over 25 pings for each.
"""
PINGS_PER_PROBE = 5
"""The number of pings per probe while the connection rests.

A probe takes about as many bytes as these pings. With fewer, probes would dominate the traffic of a
resting device. With many more, its rate estimate would grow old.
"""
RECHECK_DELAY_S = 0.001
"""An early ping comes this long after its probe is due, so rounding cannot lose the probe."""


@dataclass(slots=True)
class Heartbeat:
    """The timers of one connection."""

    period_s: float = 0.0
    timeout_s: float = 0.0
    is_reachable: bool = False
    heard_at_s: float = 0.0
    lost_at_s: float = math.inf
    """When the peer is lost unless something arrives."""
    next_ping_at_s: float = 0.0
    rest_s: float = 0.0
    """The time between two pings during a rest.

    It is 0 without a rest, and infinite for an idle device.
    """
    is_unconfirmed: bool = False
    """Whether no message has arrived since the device was idle."""
    num_since_probe: int = 0
    """Pings since the last probe."""
    probed_at_s: float = -math.inf
    probe_pause_s: float = 0.0
    """The shortest time between two probes that the traffic budget allows."""


def find_next_multiple(period_s: float, at_s: float) -> float:
    """The first multiple of a period after `at_s`.

    An idle device sends all its messages then, so that its radio starts only once.
    """
    return (at_s // period_s + 1) * period_s


def find_next_tick_at_s(beat: Heartbeat) -> float:
    """When a ping is due, or the peer is lost."""
    return min(beat.next_ping_at_s, beat.lost_at_s)


def compute_patience_s(beat: Heartbeat, link: LinkEstimate) -> float:
    """Time from a first ping until the peer counts as lost."""
    return 2 * link.delay_s + beat.timeout_s + 4 * link.deviation_s


def is_silent(beat: Heartbeat, at_s: float) -> bool:
    """Whether the peer has been silent for too long. Call it once at each tick that is due."""
    if beat.next_ping_at_s > 0:
        beat.lost_at_s += max(0.0, at_s - beat.next_ping_at_s)  # this process did not run
    return beat.is_reachable and at_s >= beat.lost_at_s


def on_ping(beat: Heartbeat, link: LinkEstimate, at_s: float) -> None:
    """A ping that was due is sent."""
    # During a rest, silence counts only from a ping on. A radio that has paused needs time to
    # start.
    if beat.is_reachable and beat.lost_at_s == math.inf:
        beat.lost_at_s = (
            at_s
            + compute_patience_s(beat, link)
            + (RADIO_START_S if at_s - beat.heard_at_s > PAUSE_S else 0.0)
        )
    if beat.rest_s >= IDLE_PERIOD_S:
        beat.next_ping_at_s = find_next_multiple(max(IDLE_PERIOD_S, beat.period_s), at_s)
    elif beat.rest_s:
        beat.next_ping_at_s = at_s + beat.rest_s
    elif beat.is_reachable and at_s - beat.heard_at_s > QUIET_PERIODS * beat.period_s:
        beat.next_ping_at_s = at_s + beat.period_s / HURRIED
    elif beat.next_ping_at_s <= 0:  # the first ping
        beat.next_ping_at_s = at_s + beat.period_s
    else:  # keep the rhythm, and skip the periods that were missed
        beat.next_ping_at_s += ((at_s - beat.next_ping_at_s) // beat.period_s + 1) * beat.period_s


def on_progress(beat: Heartbeat, link: LinkEstimate, at_s: float) -> None:
    """A message has arrived, or a large one moves."""
    beat.is_reachable = True
    beat.heard_at_s = at_s
    beat.lost_at_s = (
        math.inf
        if beat.rest_s or beat.period_s >= beat.timeout_s
        else at_s + beat.timeout_s + 4 * link.deviation_s
    )


def on_loss(beat: Heartbeat, link: LinkEstimate) -> None:
    """The peer is unreachable until something arrives from it. Its link is then measured again."""
    beat.is_reachable = False
    beat.lost_at_s = math.inf
    link.is_current = False


def take_probe(beat: Heartbeat, link: LinkEstimate, num_others: int, at_s: float) -> bool:
    """Whether a probe follows this ping, on a link that has room for it."""
    beat.num_since_probe += 1
    # Pings go out every IDLE_PERIOD_S even in a longer rest, so more of them must pass then. An
    # idle device never probes.
    is_early = beat.rest_s > 0 and beat.num_since_probe < PINGS_PER_PROBE * max(
        1.0, beat.rest_s / IDLE_PERIOD_S
    )
    is_early = is_early or at_s < beat.probed_at_s + beat.probe_pause_s
    if is_early or not (beat.is_reachable and needs_probe(link, num_others, at_s)):
        return False
    beat.num_since_probe = 0
    beat.probed_at_s = at_s
    return True


def plan_recheck(
    beat: Heartbeat, link: LinkEstimate, transfers: Iterable[Transfer], num_others: int, at_s: float
) -> None:
    """Bring the next ping forward if the link needs a probe before it."""
    due_at_s = max(find_recheck_at_s(link, num_others, at_s), beat.probed_at_s + beat.probe_pause_s)
    if due_at_s >= beat.next_ping_at_s or beat.rest_s or has_to_wait(transfers, num_others):
        return
    if beat.is_reachable:
        beat.next_ping_at_s = min(beat.next_ping_at_s, max(due_at_s, at_s) + RECHECK_DELAY_S)


def extend_busy(busy_until_s: float, idle_after_s: float, at_s: float) -> float:
    """The time until which a device counts as busy after one more request.

    `busy_until_s` is infinite before its first request.
    """
    memory_s = idle_after_s / 2
    if busy_until_s == math.inf:
        return at_s + memory_s
    # the fading count of requests is BUSY_REQUESTS * exp((busy_until_s - at_s) / memory_s); add 1,
    # and solve for the new time
    return at_s + memory_s * math.log(
        math.exp((busy_until_s - at_s) / memory_s) + 1 / BUSY_REQUESTS
    )


def choose_rest_s(busy_until_s: float, idle_after_s: float, at_s: float) -> float:
    """The time between pings for a device that is not idle.

    It is about four gaps between requests, or 0 (no rest) while the device is busy.
    """
    if at_s <= busy_until_s:
        return 0.0
    # The exponential is 1 / count, at most 1, with the fading count of `extend_busy`. A gap is
    # idle_after_s / 2 / count.
    return (
        2
        * idle_after_s
        * math.exp(min(2 * (at_s - busy_until_s) / idle_after_s - math.log(BUSY_REQUESTS), 0.0))
    )


def set_rest(beat: Heartbeat, link: LinkEstimate, rest_s: float, at_s: float) -> bool:
    """Change the time between two pings. Returns whether the device was idle until now."""
    wakes = rest_s < beat.rest_s == math.inf
    if wakes:
        _wake(beat, link, at_s)
    if rest_s <= beat.period_s:  # such a rest would save no ping
        rest_s = 0.0
    if rest_s < beat.rest_s:
        beat.next_ping_at_s = min(beat.next_ping_at_s, at_s + rest_s)
    beat.rest_s = rest_s
    return wakes


def _wake(beat: Heartbeat, link: LinkEstimate, at_s: float) -> None:
    """Ping at once.

    The last rate estimate is kept as the best guess, with its age capped at the point where a probe
    is due.
    """
    beat.next_ping_at_s = at_s
    link.is_current = False
    if link.measured_at_s > -math.inf:
        link.measured_at_s = max(link.measured_at_s, at_s - PROBE_AFTER_S)
    if beat.is_reachable:
        beat.is_unconfirmed = True
        beat.heard_at_s = at_s
        beat.lost_at_s = at_s + compute_patience_s(beat, link) + RADIO_START_S


def hurry(beat: Heartbeat, at_s: float) -> None:
    """A reply is overdue, so ping now, unless the peer's silence is being timed already."""
    if beat.is_reachable and beat.lost_at_s == math.inf:
        beat.next_ping_at_s = min(beat.next_ping_at_s, at_s)


def retest(beat: Heartbeat, link: LinkEstimate, backlog_s: float, at_s: float) -> None:
    """A request has missed its deadline while the route was unused.

    Ping if that may be due to an old estimate.

    `backlog_s` is what the peer has last reported. Just after a stall, it is as long as the stall,
    but it drains at once.
    """
    if not beat.is_reachable:
        return
    has_old_backlog = RETEST_AFTER_S < at_s - beat.heard_at_s < backlog_s
    if (doubt(link, at_s) or has_old_backlog) and not beat.rest_s:
        beat.next_ping_at_s = min(beat.next_ping_at_s, at_s)
