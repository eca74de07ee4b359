"""Estimates of a link's delay and rates, from the times of pings, acknowledgements and responses.

The delay is half the shortest recent round trip. The rate comes from many acknowledgements
(runtime/transport/rate_filter.py). There are three round trips. `2 * delay_s` serves the estimates
here. `round_trip_s` gives the deviation for the heartbeat. `filter.round_trip_s` is subtracted from
an acknowledgement's time, which leaves the sending time.

connection.py keeps a LinkEstimate, and passes it each measurement: `on_pong` for the delay,
`on_ack` for the rate up, and `on_response` for the rate down. The `estimate_*_s` functions serve
admission control. Those for sending are optimistic, so that doubt refuses no request. The compiled
simulator compiles this module.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, field

from drlctl.runtime.core.admission import CURRENT_S
from drlctl.runtime.core.latency import LEAD_S
from drlctl.runtime.core.peers.congestion import Congestion, add_link_time, forget_congestion
from drlctl.runtime.transport.rate_filter import (
    SHORTEST_S,
    RateFilter,
    add_ping,
    add_sample,
    estimate_noise_s,
)

# The tuning constants are judgements, unless they name a measurement or a source.
PROBE_BYTES = 4096
"""The size of a probe, which is sent only to measure the rate.

One or two packets tell little, and these three take only a third of a second at 100 kbit/s. A
payload of this size or more counts as large.
"""
RETEST_AFTER_S = 0.1
"""A slow transfer is a reason to avoid the link for this time, plus RETEST_FACTOR times its own.

In a stream of requests, the next one can still use the measurement. And one stall keeps requests
off a working link for only a moment.
"""
RETEST_FACTOR = 2.0
"""The multiple of a transfer's own time, up to CURRENT_S, that is added to RETEST_AFTER_S.

A slower link is thus tested less often. Near 0, the tests alone would keep it busy.
"""
PROBE_AFTER_S = 5.0
"""A rate estimate older than this is measured again with a probe, unless a large payload will.

A policy that avoids a slow link sends nothing that would show its recovery. Probes at this interval
do, for less than 1 kB/s.
"""
CONFIRM_AFTER_S = 0.25
"""Replaces PROBE_AFTER_S after a sudden drop of the rate.

It is short because one lost packet can look like a drop, and policies avoid a link for as long as
it seems slow.
"""
RECHECK_AFTER_S = 0.35
"""Replaces PROBE_AFTER_S while requests avoid a slow link, or small payloads contradict its rate.

A recovery then shows within a second, for at most 13 kB/s.
"""
RECHECK_BACKOFF = 1 / 200
"""The pause is at least this share of the time for which requests have avoided the link.

It begins to grow after 70 s, and reaches PROBE_AFTER_S after 17 minutes. So a link that is always
slow costs no more probes than any other.
"""
RECHECK_FACTOR, RECHECK_FACTOR_PER_DEVICE = 2.0, 4.0
"""The pause is at least this many times a probe's time, and longer for each other device.

Probes thus leave two thirds of a slow link free, and three quarters of one that may be shared.
"""
SLOW_SHARE = 0.1
"""A link counts as slow if a request and its response need this share of the deadline on it."""
AVOIDED_S = 2.5
"""How long such a request keeps the link under watch. It is the longest gap of a busy device."""
USUAL_WORK_BYTES = 16_000.0
"""The size of an upload until one was sent: a small JPEG file."""
SURPRISE_S = 0.005
"""A small payload contradicts the rate only if its time is off by this much, beyond the jitter.

A smaller error changes no decision.
"""
NUM_SURPRISES = 2
"""This many small payloads in a row must contradict the rate, because one may be delayed by chance.
"""
UNKNOWN_RATE_BYTES_PER_S = 1e6
"""Estimate before any measurement: 8 Mbit/s, about the median LTE uplink of public measurements."""
UNKNOWN_AGE_S = 1e3
"""The age of an estimate that was never measured: far too old to trust, but finite for policies."""
DELAY_MEMORY = 0.05
"""How fast the shortest round trip moves towards longer ones, per ping.

It follows a route that has become a little longer within about 20 pings. Jitter and other senders'
queues are briefer, so they hardly count as delay.
"""
EMPTY_FACTOR = 1.25
"""A ping within this multiple of the shortest round trip has met no queue.

It ends a pause for congestion. The extra quarter allows for jitter, since hardly any ping equals
the shortest one.
"""
JITTER_S = 0.05
"""A small payload can take this long on a fast link, so that is no reason for a probe.

Wi-Fi and cellular links delay single packets by tens of milliseconds, whatever their rate.
"""
PACKET_BYTES = 1500
"""A payload of up to this size counts as a single packet. It is the MTU of Ethernet."""
SCHEDULING_S = 0.1
"""A busy or throttled host can delay a packet this long, which says nothing of the rate.

It is the default period of Linux's CPU quotas.
"""
LARGE_LASTS_S = 10.0
"""A payload that is smaller than a probe counts only if there was no larger one for this long.

It is twice PROBE_AFTER_S, so that small payloads, which tell little, do not count between two
probes. When probes stop, they are better than an outdated rate.
"""
RESPONSE_LASTS = 20.0
"""A downlink measurement is valid for LARGE_LASTS_S plus this many of its sending times.

Then a request may try a slow link again, so such tries occupy it for at most about 5 % of the time.
"""
CLOCK_DRIFT = 5e-4
"""The largest relative difference between the speeds of two clocks.

It is 500 ppm, the frequency limit of NTP (RFC 5905). With too small a value, drift would look like
a queue on the downlink, and with too large a value a queue would look like drift.
"""
MEAN_SMOOTHING = 1 / 8
"""The weight of a new time in a mean. Source: RFC 6298, 2011, section 2."""
DEVIATION_SMOOTHING = 1 / 4
"""The weight of a new time in a mean deviation. Source: RFC 6298, 2011, section 2.

The means of large responses use it too.
"""


@dataclass(slots=True)
class Transfer:
    """A payload that is not acknowledged yet."""

    num_bytes: int = 0
    sent_at_s: float = 0.0
    reply_at_s: float = 0.0
    """For Work, whose acknowledgement is delayed: when the next message with a receipt is expected.
    0 for other payloads.
    """
    budget_s: float = 0.0
    """For Work that can be on time: its deadline, minus the time that it needs on machines."""
    num_in_flight: int = 0
    """For such Work: the attempts on its route when it was sent, itself included."""


@dataclass(slots=True)
class LinkEstimate:
    """The estimates of one link."""

    rate_bytes_per_s: float = UNKNOWN_RATE_BYTES_PER_S
    """The rate up, as `filter` estimated it at `measured_at_s`."""
    measured_at_s: float = -math.inf
    is_current: bool = False
    """False while the rate must be measured again: in a new episode, or after a pause or outage."""
    has_dropped: bool = False
    """Whether the rate seems to have dropped: a payload took more than twice as long as expected.

    One lost packet can cause that.
    """
    num_surprises: int = 0
    """The last small payloads that were all much slower than expected; negative for faster ones."""
    surprised_at_s: float = 0.0
    """When the first of them was acknowledged."""
    work_bytes: float = USUAL_WORK_BYTES
    """The size of the last request that was sent."""
    avoided_from_s: float = 0.0
    avoided_until_s: float = -math.inf
    """From and until when requests count as staying off the link because it seems slow."""
    filter: RateFilter = field(default_factory=RateFilter)

    has_pinged: bool = False
    delay_s: float = 0.0
    round_trip_s: float = 0.0
    """Smoothed round-trip time of all pings."""
    deviation_s: float = 0.0
    """Mean deviation of the round-trip times."""

    acknowledged_at_s: float = -math.inf
    """When the last payload of any size was acknowledged."""
    last_bytes: float = 1.0
    """Size of the last acknowledged payload."""
    last_s: float = 0.0
    """Its sending time: at the filter's rate if it was a sample for it, else as measured."""
    large_at_s: float = -math.inf
    """When the last payload of at least the size of a probe was acknowledged."""
    busy_until_s: float = -math.inf
    """When the last byte of the acknowledged payloads left this node."""
    response_bytes: float = 0.0
    """Mean size of the large responses on the way down."""
    response_s: float = 0.0
    """Mean sending time of the large responses."""
    answered_at_s: float = -math.inf
    abandoned_until_s: float = -math.inf
    """Until when the responses of abandoned attempts may occupy the downlink."""
    clock_offset_s: float = math.inf
    """The least recent difference between the arrival of a receipt and the peer's clock in it."""
    clock_read_at_s: float = 0.0
    down_s: float = 0.0
    """The time that the last receipt has spent on the downlink, beyond the delay."""
    mean_down_s: float = 0.0
    """Its mean. The responses of a batch leave together, and wait there for each other."""
    congestion: Congestion = field(default_factory=Congestion)


# ---------------------------------------------------------------- measurements


def date_receipt(link: LinkEstimate, clock_s: float, num_bytes: float, at_s: float) -> float:
    """When a message of this size would have arrived if it were empty.

    `clock_s`: the peer's clock when it sent the message.
    """
    link.clock_offset_s = min(
        at_s - clock_s, link.clock_offset_s + CLOCK_DRIFT * (at_s - link.clock_read_at_s)
    )
    link.clock_read_at_s = at_s
    empty_at_s = min(at_s, max(0.0, clock_s + link.clock_offset_s))
    may_have_queued = at_s - link.answered_at_s < CURRENT_S
    if num_bytes < PROBE_BYTES and not may_have_queued:
        empty_at_s = at_s

    link.down_s = at_s - empty_at_s
    link.mean_down_s += MEAN_SMOOTHING * (link.down_s - link.mean_down_s)
    return empty_at_s


def on_ack(link: LinkEstimate, transfer: Transfer, at_s: float) -> None:
    """Measure the rate with the acknowledgement of a payload.

    The payload's last byte left one round trip ago. Its first byte left at `sent_at_s`, or after
    the payloads before it. For a delayed acknowledgement, `at_s` is when an immediate one would
    have come. It is useless if a later payload was measured first.
    """
    if at_s < link.acknowledged_at_s:
        return
    if transfer.num_in_flight:
        link.work_bytes = transfer.num_bytes
        link_s = at_s - transfer.sent_at_s + link.down_s
        add_link_time(
            link.congestion,
            link_s,
            transfer.budget_s,
            estimate_extra_delay_s(link),
            transfer.num_in_flight,
            at_s,
        )

    left_at_s = at_s - link.filter.round_trip_s
    sending_s = left_at_s - max(transfer.sent_at_s, link.busy_until_s)
    link.busy_until_s = max(left_at_s, link.busy_until_s)
    link.acknowledged_at_s = at_s
    link.last_bytes = transfer.num_bytes
    is_large = transfer.num_bytes >= PROBE_BYTES
    is_noise = (
        transfer.num_bytes <= PACKET_BYTES
        and transfer.num_bytes / link.rate_bytes_per_s < sending_s < SCHEDULING_S
    )
    lasts_s = math.inf if is_noise else LARGE_LASTS_S
    if is_large:
        link.large_at_s = at_s
    # A small payload tells little about the rate, but can call for a probe.
    elif at_s - link.large_at_s < lasts_s:
        link.has_dropped = link.has_dropped or sending_s > max(
            2 * PROBE_BYTES / link.rate_bytes_per_s, JITTER_S
        )
        link.last_s = max(sending_s, SHORTEST_S)
        _count_surprise(link, transfer.num_bytes / link.rate_bytes_per_s, sending_s, at_s)
        return

    # Compare the payload's time at the filter's rate before and after this sample. Before the first
    # sample, that time is 0.
    expected_s = transfer.num_bytes * link.filter.s_per_byte
    add_sample(link.filter, float(transfer.num_bytes), sending_s, at_s)
    link.last_s = transfer.num_bytes * link.filter.s_per_byte
    # The filter holds back a slow sample that may be due to a lost packet. Then only the measured
    # time shows the drop.
    link.has_dropped = (
        0 < 2 * expected_s < (sending_s if link.filter.doubted_bytes else link.last_s)
    )
    link.last_s = min(link.last_s, expected_s or math.inf)  # it may have waited for another sender
    if not 0.5 < link.rate_bytes_per_s * link.filter.s_per_byte < 2:
        link.num_surprises = 0  # they were right
    link.rate_bytes_per_s = 1 / link.filter.s_per_byte
    link.measured_at_s = at_s
    # After a small payload a probe is still wanted, unless the link has never carried a large one.
    link.is_current = is_large or link.large_at_s == -math.inf


def _count_surprise(link: LinkEstimate, expected_s: float, sending_s: float, at_s: float) -> None:
    """Note whether a small payload has taken over twice its expected time, or under half of it.

    Only a probe then changes the rate, because a token bucket lets small payloads pass at once.
    """
    margin_s = SURPRISE_S + 2 * estimate_noise_s(link.filter)
    is_slow = sending_s > max(2 * expected_s, expected_s + margin_s)
    is_fast = max(sending_s, 0.0) < min(expected_s / 2, expected_s - margin_s)
    sign = int(is_slow) - int(is_fast)
    if sign * link.num_surprises <= 0:
        link.num_surprises = 0
        link.surprised_at_s = at_s
    link.num_surprises += sign


def on_request_end(
    link: LinkEstimate,
    deadline_s: float,
    was_sent: bool,  # noqa: FBT001  # numba compiles it
    at_s: float,
) -> None:
    """Note whether the policy has kept a request on the device while the link seemed slow."""
    if was_sent:
        link.avoided_until_s = -math.inf
        return

    link_s = link.work_bytes / link.rate_bytes_per_s + get_recent_response_s(link, at_s)
    if link_s > SLOW_SHARE * deadline_s:
        if link.avoided_until_s == -math.inf:
            link.avoided_from_s = at_s
        link.avoided_until_s = at_s + AVOIDED_S


def on_response(link: LinkEstimate, num_bytes: float, empty_at_s: float, at_s: float) -> None:
    """Measure the way down with a large response.

    One of under half the recent size is ignored, and one of twice that size starts anew.

    An empty response would have come at `empty_at_s`. The rest is jitter and sending time.
    """
    if num_bytes < PROBE_BYTES:
        return
    is_known = get_recent_response_s(link, at_s) > 0
    if is_known and 2 * num_bytes < link.response_bytes:
        return

    weight = DEVIATION_SMOOTHING if is_known and num_bytes < 2 * link.response_bytes else 1.0
    # A response cannot use the link before the previous one has arrived.
    began_at_s = max(empty_at_s + _estimate_jitter_s(link), link.answered_at_s)
    link.response_s += weight * (max(at_s - began_at_s, SHORTEST_S) - link.response_s)
    link.response_bytes += weight * (num_bytes - link.response_bytes)
    link.answered_at_s = at_s


def on_echo(link: LinkEstimate, num_bytes: float, empty_at_s: float, at_s: float) -> None:
    """Shorten a response's sending time if the echo of a probe shows a much faster downlink."""
    sending_s = max(at_s - empty_at_s, estimate_noise_s(link.filter))
    response_s = sending_s * link.response_bytes / num_bytes
    if 2 * response_s < link.response_s:
        link.response_s = response_s


def on_abandon(link: LinkEstimate, response_s: float, at_s: float) -> None:
    """Reserve the downlink for the response of an abandoned attempt, which may be on its way.

    If the next attempt took its place at once, a queue on the downlink that makes every response
    late would hardly drain.
    """
    link.abandoned_until_s = max(link.abandoned_until_s, at_s) + response_s


def on_pong(link: LinkEstimate, round_trip_s: float, was_alone: bool) -> None:  # noqa: FBT001  # numba compiles it
    """A ping was answered. `was_alone`: whether no payload was on the link before it."""
    round_trip_s = max(round_trip_s, 0.0)
    is_new_route = was_alone and add_ping(link.filter, round_trip_s)
    if is_new_route or not link.has_pinged:
        link.has_pinged = True
        link.round_trip_s = round_trip_s
        link.delay_s = round_trip_s / 2

    # The queue that a pause should drain has gone.
    if round_trip_s < EMPTY_FACTOR * 2 * link.delay_s:
        link.congestion.paused_until_s = -math.inf

    # The delay falls at once, and rises slowly. A ping behind a payload shows a queue, not a longer
    # way.
    link.delay_s = min(round_trip_s / 2, link.delay_s)
    if was_alone:
        link.delay_s += DELAY_MEMORY * (round_trip_s / 2 - link.delay_s)

    link.deviation_s += DEVIATION_SMOOTHING * (
        abs(round_trip_s - link.round_trip_s) - link.deviation_s
    )
    link.round_trip_s += MEAN_SMOOTHING * (round_trip_s - link.round_trip_s)


def forget_rate(link: LinkEstimate) -> None:
    """The link has other rates from now on, so the next sample alone counts."""
    link.is_current = link.has_dropped = False
    link.num_surprises = 0
    link.work_bytes = USUAL_WORK_BYTES
    link.avoided_until_s = -math.inf
    link.filter.s_per_byte = link.filter.doubted_bytes = 0.0
    link.last_s = link.response_s = link.mean_down_s = 0.0
    link.abandoned_until_s = -math.inf
    forget_congestion(link.congestion)


def share_rate(source: LinkEstimate, target: LinkEstimate) -> None:
    """Copy the estimates that come from payloads to another connection over the same link.

    It keeps its own round-trip times.
    """
    target.rate_bytes_per_s = source.rate_bytes_per_s
    target.measured_at_s = source.measured_at_s
    target.is_current = source.is_current
    target.has_dropped = source.has_dropped
    target.num_surprises = source.num_surprises
    target.surprised_at_s = source.surprised_at_s
    target.work_bytes = source.work_bytes
    target.filter.s_per_byte = source.filter.s_per_byte
    target.filter.variance = source.filter.variance
    target.filter.sampled_at_s = source.filter.sampled_at_s
    target.filter.doubted_bytes = source.filter.doubted_bytes
    target.acknowledged_at_s = source.acknowledged_at_s
    target.last_bytes = source.last_bytes
    target.last_s = source.last_s
    target.large_at_s = source.large_at_s
    target.busy_until_s = source.busy_until_s


def doubt_downlink(link: LinkEstimate, at_s: float) -> None:
    """Halve an outdated estimate of a response's sending time.

    Only a large response can measure the downlink, so the estimate improves until one is tried.
    """
    if _is_outdated(link.response_s, link.answered_at_s, at_s):
        link.response_s /= 2


def doubt(link: LinkEstimate, at_s: float) -> bool:
    """Distrust the rates that no recent transfer confirms.

    Returns whether a probe has become due.
    """
    doubt_downlink(link, at_s)
    is_due = link.is_current and _is_outdated(link.last_s, link.acknowledged_at_s, at_s)
    if is_due:
        link.is_current = False
    return is_due


def _is_outdated(took_s: float, measured_at_s: float, at_s: float) -> bool:
    return at_s - measured_at_s > RETEST_AFTER_S + RETEST_FACTOR * min(took_s, CURRENT_S)


def needs_probe(link: LinkEstimate, num_others: int, at_s: float) -> bool:
    """Whether the rate should be measured again.

    Devices that may share a congested link take turns.
    """
    if compute_age_s(link, at_s) < _compute_turn_s(link, num_others):
        return False
    if not link.is_current or at_s >= find_recheck_at_s(link, num_others, at_s):
        return True
    return compute_age_s(link, at_s) > (CONFIRM_AFTER_S if link.has_dropped else PROBE_AFTER_S)


def _compute_turn_s(link: LinkEstimate, num_others: int) -> float:
    if link.congestion.window == math.inf:
        return 0.0
    return min(num_others * RETEST_AFTER_S, PROBE_AFTER_S / 2)


def find_recheck_at_s(link: LinkEstimate, num_others: int, at_s: float) -> float:
    """When to probe a link that requests avoid, or whose rate small payloads contradict.

    It is infinite for any other link. Beside a fleet's queue, small payloads contradict nothing.
    """
    if at_s < link.avoided_until_s:
        backoff_s = RECHECK_BACKOFF * (link.measured_at_s - link.avoided_from_s)
    elif abs(link.num_surprises) >= NUM_SURPRISES and not _compute_turn_s(link, num_others):
        # The pauses double for as long as probes confirm the rate against the small payloads.
        backoff_s = link.measured_at_s - link.surprised_at_s
    else:
        return math.inf

    probe_s = PROBE_BYTES / link.rate_bytes_per_s
    if wants_echo(link, at_s):
        probe_s = max(probe_s, PROBE_BYTES * link.response_s / link.response_bytes)
    factor = RECHECK_FACTOR + RECHECK_FACTOR_PER_DEVICE * num_others
    pause_s = max(RECHECK_AFTER_S, factor * probe_s, backoff_s, _compute_turn_s(link, num_others))
    return link.measured_at_s + min(pause_s, PROBE_AFTER_S)


def wants_echo(link: LinkEstimate, at_s: float) -> bool:
    """Whether the peer should send a probe back, because requests avoid the downlink."""
    is_avoided = at_s < link.avoided_until_s
    return (
        is_avoided and get_recent_response_s(link, at_s) > link.work_bytes / link.rate_bytes_per_s
    )


def has_to_wait(transfers: Iterable[Transfer], num_others: int) -> bool:
    """Whether a probe waits for one of these payloads, because that will measure the rate.

    On a link that other devices may share, it also waits for small ones, to leave room.
    """
    for transfer in transfers:  # noqa: SIM110  # numba compiles no generator
        if num_others or transfer.num_bytes >= PROBE_BYTES:
            return True
    return False


# ---------------------------------------------------------------- expectations


def compute_age_s(link: LinkEstimate, at_s: float) -> float:
    """Time since the last measurement of the rate."""
    if link.measured_at_s > -math.inf:
        return at_s - link.measured_at_s
    return UNKNOWN_AGE_S


def get_recent_response_s(link: LinkEstimate, at_s: float) -> float:
    """The sending time of a large response; 0 if it was not measured lately."""
    if at_s - link.answered_at_s < LARGE_LASTS_S + RESPONSE_LASTS * link.response_s:
        return link.response_s
    return 0.0


def estimate_sending_s(link: LinkEstimate, num_bytes: float, at_s: float) -> float:
    """Least seconds to send a payload; 0 without a recent acknowledgement.

    It scales the last payload's time by the size. A round trip and the jitter in that time do not
    grow for a larger payload.
    """
    if _is_outdated(link.last_s, link.acknowledged_at_s, at_s):
        return 0.0
    share = num_bytes / link.last_bytes
    # `growing_s` is the part of the last time that surely grows with the size. A payload of up to
    # two probes shows none.
    if link.last_bytes > 2 * PROBE_BYTES:
        growing_s = max(0.0, link.last_s - 2 * link.delay_s - JITTER_S)
    else:
        growing_s = 0.0
    return min(share, 1.0) * link.last_s + max(share - 1.0, 0.0) * growing_s


def estimate_until_sent_s(link: LinkEstimate, transfers: Iterable[Transfer], at_s: float) -> float:
    """Least seconds until these payloads have left."""
    free_at_s = link.busy_until_s
    for transfer in transfers:
        free_at_s = max(free_at_s, transfer.sent_at_s) + estimate_sending_s(
            link, transfer.num_bytes, at_s
        )
    return max(0.0, free_at_s - at_s)


def estimate_until_ack_s(
    link: LinkEstimate, transfers: Iterable[Transfer], num_bytes: float, at_s: float
) -> float:
    """Least seconds until the acknowledgement of a payload that is sent now, behind these."""
    return (
        estimate_until_sent_s(link, transfers, at_s)
        + estimate_sending_s(link, num_bytes, at_s)
        + 2 * link.delay_s
    )


def compute_lead_s(link: LinkEstimate) -> float:
    """The backlog that a device may put on its uplink.

    Jitter blurs the rate, so it calls for more.
    """
    return LEAD_S + estimate_extra_delay_s(link)


def estimate_extra_delay_s(link: LinkEstimate) -> float:
    """What jitter often adds to the shortest round trip."""
    return 2 * _estimate_jitter_s(link)


def _estimate_jitter_s(link: LinkEstimate) -> float:
    """The spread of the delay. More than half of the delay is rather a queue of other senders."""
    return min(estimate_noise_s(link.filter), link.delay_s / 2)


def convert_deadline_s(
    link: LinkEstimate, due_at_s: float, response_s: float, slack_s: float
) -> float:
    """When the peer must send a response, on its own clock. It is -inf before the first receipt.

    The offset between the clocks includes the delay back. The reserve for the downlink is at most
    half of the request's slack, because a peer that gives up too early wastes the upload.
    """
    reserve_s = min(max(response_s, link.mean_down_s), max(0.0, slack_s) / 2)
    return due_at_s - link.clock_offset_s - reserve_s


def expect_queue(
    link: LinkEstimate, transfers: Iterable[Transfer], at_s: float
) -> tuple[float, float]:
    """The bytes of these payloads that have not left yet, and how late the next acknowledgement is.

    Work is assumed to leave at the estimated rate. Other payloads count in full, because they are
    acknowledged at once.
    """
    free_at_s = link.busy_until_s
    reply_at_s = math.inf
    other_bytes = 0.0
    for transfer in transfers:
        free_at_s = max(free_at_s, transfer.sent_at_s) + transfer.num_bytes / link.rate_bytes_per_s
        reply_at_s = min(reply_at_s, max(free_at_s + 2 * link.delay_s, transfer.reply_at_s))
        if not transfer.reply_at_s:
            other_bytes += transfer.num_bytes
    return max(other_bytes, (free_at_s - at_s) * link.rate_bytes_per_s), max(0.0, at_s - reply_at_s)
