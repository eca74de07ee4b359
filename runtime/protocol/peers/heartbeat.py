"""The heartbeats of a connection: when to ping, and when the peer counts as lost.

The peer is lost when nothing arrives from it for `timeout_s` and four times the deviation of its round trips. Time in which this process
itself did not run does not count. An idle device lets the connection rest: it sends few pings, and silence counts only after a ping.

The compiled simulator compiles this module.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from drlctl.runtime.messages import IDLE_PERIOD_S
from drlctl.runtime.protocol.peers.link_estimate import PROBE_AFTER_S, LinkEstimate
from drlctl.runtime.transport.tcp import RADIO_START_S

QUIET_PERIODS, HURRIED = 2, 4
"""After a silence of this many periods, pings are sent this many times as often. Each gives TCP a reason to repeat a lost packet."""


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
    is_resting: bool = False
    is_unconfirmed: bool = False
    """Whether no message has arrived since the end of a rest."""


def next_multiple(period_s: float, at_s: float) -> float:
    """The first multiple of a period after `at_s`. An idle device sends all its messages then, so that its radio starts only once."""
    return (at_s // period_s + 1) * period_s


def next_tick_at_s(beat: Heartbeat) -> float:
    """When a ping is due, or the peer is lost."""
    return min(beat.next_ping_at_s, beat.lost_at_s)


def patience_s(beat: Heartbeat, link: LinkEstimate) -> float:
    """Time from a first ping until the peer counts as lost."""
    return 2 * link.delay_s + beat.timeout_s + 4 * link.deviation_s


def is_silent(beat: Heartbeat, at_s: float) -> bool:
    """Whether the peer has been silent for too long. Call it once at each tick that is due."""
    if beat.next_ping_at_s > 0:
        beat.lost_at_s += max(0.0, at_s - beat.next_ping_at_s)  # this process did not run
    return beat.is_reachable and at_s >= beat.lost_at_s


def on_ping(beat: Heartbeat, link: LinkEstimate, at_s: float) -> None:
    """A ping that was due is sent."""
    if beat.is_resting:
        beat.next_ping_at_s = next_multiple(max(IDLE_PERIOD_S, beat.period_s), at_s)
        beat.lost_at_s = at_s + patience_s(beat, link) + RADIO_START_S if beat.is_reachable else math.inf
    elif beat.is_reachable and at_s - beat.heard_at_s > QUIET_PERIODS * beat.period_s:
        beat.next_ping_at_s = at_s + beat.period_s / HURRIED
    elif beat.next_ping_at_s <= 0:
        beat.next_ping_at_s = at_s + beat.period_s
    else:
        beat.next_ping_at_s += ((at_s - beat.next_ping_at_s) // beat.period_s + 1) * beat.period_s


def on_progress(beat: Heartbeat, link: LinkEstimate, at_s: float) -> None:
    """A message has arrived, or a large one moves."""
    beat.is_reachable = True
    beat.heard_at_s = at_s
    beat.lost_at_s = math.inf if beat.is_resting else at_s + beat.timeout_s + 4 * link.deviation_s


def on_loss(beat: Heartbeat, link: LinkEstimate) -> None:
    """The peer is unreachable until something arrives from it. Its link is then measured again."""
    beat.is_reachable = False
    beat.lost_at_s = math.inf
    link.is_current = False


def wake(beat: Heartbeat, link: LinkEstimate, at_s: float) -> None:
    """End a rest, and ping at once. The last rate counts as due for a probe, and not as older, because there is no better guess."""
    beat.is_resting = False
    beat.next_ping_at_s = at_s
    link.is_current = False
    if link.measured_at_s > -math.inf:
        link.measured_at_s = max(link.measured_at_s, at_s - PROBE_AFTER_S)
    if beat.is_reachable:
        beat.is_unconfirmed = True
        beat.heard_at_s = at_s
        beat.lost_at_s = at_s + patience_s(beat, link) + RADIO_START_S


def confirm_within(beat: Heartbeat, link: LinkEstimate, limit_s: float, at_s: float) -> None:
    """A request cannot wait longer for an unconfirmed peer. That is lost then, but not before `patience_s`."""
    if beat.is_unconfirmed:
        beat.lost_at_s = min(beat.lost_at_s, at_s + max(limit_s, patience_s(beat, link)))
