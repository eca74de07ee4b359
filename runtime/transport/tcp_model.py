"""A model of one direction of a TCP connection: when a message arrives.

Emulated links and both simulators use it.

    queue      messages wait for earlier ones, heartbeats too. The buffer has no limit, and an
               outage is a rate near zero
    rate       it follows a trace (link_rates.py)
    window     a payload that is larger than the congestion window needs further round trips. The
               window shrinks while nothing is sent
    loss       it limits the window, and a payload with a lost packet is one to three round trips
               late. Control messages are not lost
    delay      each message has the delay and some jitter, but overtakes no other
    radio      a sender's radio may fall asleep after its last message. The next one then waits
               until it is awake. What it receives does not keep it awake

`python -m benchmarks.network.tcp` compares the model with Linux. The compiled simulator compiles
this module.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from drlctl.runtime.transport.link_rates import GRID_S

PACKET_BYTES = 1448.0
"""Data in a packet of 1500 bytes, with TCP's timestamps."""
FIRST_WINDOW_BYTES = 10 * PACKET_BYTES
"""Source: RFC 6928, 2013, section 2."""
WARM_WINDOW_BYTES = 4e6
"""A connection begins as one that has long been in use, with about Linux's largest send buffer."""
LEAST_TIMEOUT_S = 0.2
"""Linux's retransmission timeout is this and a round trip.

The window halves in each such time without a message, so that frequent
heartbeats keep it open. Sources: RFC 2861, 2000, section 3; benchmarks/network/tcp.py.
"""
WINDOW_UNDER_LOSS = 0.93
"""The mean window in packets is this number divided by the square root of the loss.

That holds for random loss and delayed acknowledgements.

Source: Mathis et al., Computer Communication Review 27(3), 1997.
"""
TAIL_ROUND_TRIPS = 3.0
"""Delay by the loss of the last packet, which the sender repeats after two round trips.

Source: RFC 8985, 2021, section 7.2.
"""
CONTROL_BYTES = 100.0
"""Assumed size of a message without a payload, such as a heartbeat."""
PACKET_FACTOR = 1.08
"""The traffic of a payload with its packet headers and acknowledgements, relative to its size."""
MESSAGE_BYTES = 300.0
"""The further traffic of each message."""
_MASK = 0xFFFFFFFF


@dataclass(slots=True)
class RateTrace:
    """Metadata of an episode's rate trace.

    The rates are passed separately, as bytes per second on a grid of GRID_S.
    """

    zero_s: float = 0.0
    """The time of the first rate."""
    total_bytes: float = 0.0
    """Bytes that the link can send before the rates repeat."""
    early_bytes_per_s: float = 0.0
    """The rate before time zero."""
    salt: int = 0
    """Determines jitter and loss."""


@dataclass(slots=True)
class Line:
    """One direction of a link, and the state of its connection."""

    delay_s: float = 0.0
    jitter_s: float = 0.0
    loss: float = 0.0
    free_at_s: float = -math.inf
    """When all queued messages are sent."""
    arrives_at_s: float = -math.inf
    """When the last message arrives."""
    overtakes_at_s: float = -math.inf
    """Arrival time of the last message that skipped the queue."""
    window_bytes: float = WARM_WINDOW_BYTES
    slow_until_s: float = -math.inf
    """When the sender learns that the last slow payload has arrived.

    A payload is slow if it takes longer than the time between two heartbeats.
    """
    wake_s: float = 0.0
    """The time that the sender's radio needs to wake up."""
    awake_s: float = 0.0
    """How long that radio stays awake after it has sent a message."""


def compute_sent_at_s(
    trace: RateTrace, rates: Sequence[float], num_bytes: float, start_s: float
) -> float:
    """Compute when the last of `num_bytes` is sent, if sending starts at `start_s`."""
    at_s = start_s - trace.zero_s
    if at_s < 0:
        if num_bytes <= -at_s * trace.early_bytes_per_s:
            return start_s + num_bytes / trace.early_bytes_per_s
        num_bytes += at_s * trace.early_bytes_per_s
        at_s = 0.0
    if len(rates) == 1:
        return trace.zero_s + at_s + num_bytes / rates[0]

    # Skip whole repetitions of the trace, and then send the rest through one cell of the grid after
    # another.
    repeats = math.floor(num_bytes / trace.total_bytes)
    num_bytes -= repeats * trace.total_bytes
    at_s += repeats * len(rates) * GRID_S
    cell = int(at_s / GRID_S)
    while True:
        rate = rates[cell % len(rates)]
        room_bytes = ((cell + 1) * GRID_S - at_s) * rate
        if num_bytes <= room_bytes:
            return trace.zero_s + at_s + num_bytes / rate
        num_bytes -= room_bytes
        cell += 1
        at_s = cell * GRID_S


def get_rate(trace: RateTrace, rates: Sequence[float], at_s: float) -> float:
    """Bytes per second at this time."""
    if at_s < trace.zero_s:
        return trace.early_bytes_per_s
    return rates[int((at_s - trace.zero_s) / GRID_S) % len(rates)]


def send_payload(  # noqa: PLR0917  # numba compiles it
    line: Line,
    trace: RateTrace,
    rates: Sequence[float],
    num_bytes: float,
    number: int,
    period_s: float,
    at_s: float,
) -> float:
    """Queue a payload, and return when it arrives. `period_s`: the time between two heartbeats.

    `number` is the number of the payload's request, so that all policies meet the same jitter and
    loss. It is negative without a request.
    """
    round_trip_s = 2 * line.delay_s + line.jitter_s
    if line.loss > 0:
        most_bytes = max(WINDOW_UNDER_LOSS / math.sqrt(line.loss), 1.0) * PACKET_BYTES
    else:
        most_bytes = math.inf

    _shrink_window(line, at_s)
    # Each pass of the loop sends one window, from the time `round_s` on.
    round_s = sent_s = _find_start_s(line, at_s)
    left_bytes = num_bytes
    while left_bytes > 0:
        part_bytes = min(left_bytes, line.window_bytes, most_bytes)
        sent_s = compute_sent_at_s(trace, rates, part_bytes, round_s)
        round_s = max(sent_s, round_s + round_trip_s)
        left_bytes -= part_bytes
        # Slow start: a full window doubles.
        line.window_bytes = max(line.window_bytes, 2 * part_bytes)

    line.free_at_s = sent_s
    # Keys modulo 4 keep the random numbers apart: 0 for requests, 1 for control messages, 2 for
    # payloads without a request.
    key = 4 * number if number >= 0 else _make_time_key(trace, at_s) + 1
    if line.loss:  # the inverted salt gives the loss another random number than the jitter
        late_s = round_trip_s * _count_lost_round_trips(
            line.loss, min(num_bytes, most_bytes), hash_to_fraction(~trace.salt, key)
        )
    else:
        late_s = 0.0

    arrives_at_s = _arrive(
        line, sent_s + late_s + line.jitter_s * hash_to_fraction(trace.salt, key)
    )
    if arrives_at_s - line.delay_s - at_s > period_s:
        line.slow_until_s = arrives_at_s + line.delay_s
    return arrives_at_s


def send_control(line: Line, trace: RateTrace, rates: Sequence[float], at_s: float) -> float:
    """Queue a message without a payload, and return when it arrives."""
    _shrink_window(line, at_s)
    line.free_at_s = compute_sent_at_s(trace, rates, CONTROL_BYTES, _find_start_s(line, at_s))
    return _arrive(
        line,
        line.free_at_s + line.jitter_s * hash_to_fraction(trace.salt, _make_time_key(trace, at_s)),
    )


def send_past_queue(line: Line, trace: RateTrace, at_s: float) -> float:
    """Send a message without a payload downstream, and return when it arrives.

    It skips the queue. On a real link, the kernel shows the receiver that a large reply is
    arriving. A model at the sender cannot do that.
    """
    _shrink_window(line, at_s)
    jitter_s = line.jitter_s * hash_to_fraction(trace.salt, _make_time_key(trace, at_s))
    line.overtakes_at_s = max(line.overtakes_at_s, at_s + line.delay_s + jitter_s)
    line.arrives_at_s = max(line.arrives_at_s, line.overtakes_at_s)
    return line.overtakes_at_s


def is_moving(
    line: Line, trace: RateTrace, rates: Sequence[float], silence_s: float, at_s: float
) -> bool:
    """Whether the sender's kernel would show that a slow payload moves (see tcp.py).

    It must move by at least one packet within `silence_s`.
    """
    return (
        at_s <= line.slow_until_s
        and get_rate(trace, rates, at_s - 2 * line.delay_s) * silence_s >= PACKET_BYTES
    )


def hash_to_fraction(salt: int, key: int) -> float:
    """A number that is uniform in [0, 1).

    It is a hash of 32 bits, whose products fit into the integers of compiled code.
    """
    value = (salt + (key & 0x3FFFFFFF) * 0x9E3779B1) & _MASK
    value = ((value ^ (value >> 16)) * 0x45D9F3B) & _MASK
    value = ((value ^ (value >> 16)) * 0x45D9F3B) & _MASK
    return (value ^ (value >> 16)) / (_MASK + 1)


def _find_start_s(line: Line, at_s: float) -> float:
    """When a message begins to leave. A connection that has sent nothing yet begins awake."""
    is_asleep = line.awake_s < at_s - line.free_at_s < math.inf
    return at_s + line.wake_s if is_asleep else max(at_s, line.free_at_s)


def _shrink_window(line: Line, at_s: float) -> None:
    """Before a message is sent: halve the window for each timeout since the last one."""
    timeout_s = LEAST_TIMEOUT_S + 2 * line.delay_s + line.jitter_s
    idle_s = at_s - (line.arrives_at_s - line.delay_s)
    if timeout_s < idle_s < math.inf:
        line.window_bytes = max(
            FIRST_WINDOW_BYTES, line.window_bytes * 0.5 ** float(math.floor(idle_s / timeout_s))
        )


def _make_time_key(trace: RateTrace, at_s: float) -> int:
    """Make the jitter key of a message without a request.

    It is the millisecond, so that an extra message does not affect the others.
    """
    return 4 * math.floor((at_s - trace.zero_s) * 1000 + 0.5) + 1


def _count_lost_round_trips(loss: float, last_bytes: float, chance: float) -> float:
    """Round trips by which a lost packet of the last window delays a payload.

    Earlier ones are repeated meanwhile.
    """
    if chance < loss:
        return TAIL_ROUND_TRIPS
    if chance < 1 - (1 - loss) ** (last_bytes / PACKET_BYTES):
        return 1.0
    return 0.0


def _arrive(line: Line, leaves_at_s: float) -> float:
    line.arrives_at_s = max(line.arrives_at_s, leaves_at_s + line.delay_s)
    return line.arrives_at_s


def estimate_traffic(payload_bytes: float) -> float:
    """The bytes that a message with this payload causes in both directions."""
    return PACKET_FACTOR * payload_bytes + MESSAGE_BYTES
