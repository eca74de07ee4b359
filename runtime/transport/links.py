"""Emulation of one direction of a link at its sender, and estimation of rate and delay from acknowledgements.

An emulated link is a FIFO queue whose rate follows a trace, and then a propagation delay with jitter. Control messages (pings,
acknowledgements) have only the delay, because they are small and sent first. The time is an argument of all functions.

Clients share the queue of a link. The rate and the jitter of a payload are those of its client's episode, so that an episode has the
same link with and without other clients.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from dataclasses import dataclass

import msgspec
import numpy as np

from drlctl.runtime.messages import NOBODY, client_of
from drlctl.runtime.transport.link_rates import GRID_S, RateConfig, check_rate, draw_trace, one_jitter_fraction
from drlctl.runtime.transport.rate_filter import SHORTEST_S, RateFilter

REQUEST_ID_BITS = 20
"""Number of low bits of a request id that count within its episode. Jitter depends only on them, so that it repeats in each episode."""
PROBE_BYTES = 4096
"""Size of a payload that measures the rate. The time of one or two packets tells little about it."""


class Transfer(msgspec.Struct, frozen=True, kw_only=True):
    """Times of one payload on a link."""

    sending_s: float
    """Transmission time, without waiting for earlier payloads."""
    arrives_at_s: float


class RateTrace:
    """Cumulative bytes of a piecewise-constant, repeating rate trace."""

    def __init__(self, rates_bytes_per_s: np.ndarray) -> None:
        self._rates: list[float] = rates_bytes_per_s.tolist()  # reading one number from a list is ten times faster than from an array
        self._cumulative: list[float] = [0.0, *np.cumsum(rates_bytes_per_s * GRID_S).tolist()]
        self._period_s = len(rates_bytes_per_s) * GRID_S

    def bytes_until(self, at_s: float) -> float:
        """Bytes that can be sent in [0, at_s). Before 0 the first rate holds."""
        if at_s <= 0:
            return at_s * self._rates[0]
        periods, rest_s = divmod(at_s, self._period_s)
        cell = min(int(rest_s / GRID_S), len(self._rates) - 1)
        within = self._cumulative[cell] + (rest_s - cell * GRID_S) * self._rates[cell]
        return periods * self._cumulative[-1] + within

    def time_of(self, num_bytes: float) -> float:
        """Inverse of `bytes_until`."""
        if num_bytes <= 0:
            return num_bytes / self._rates[0]
        periods, rest = divmod(num_bytes, self._cumulative[-1])
        cell = min(bisect_right(self._cumulative, rest) - 1, len(self._rates) - 1)
        return periods * self._period_s + cell * GRID_S + (rest - self._cumulative[cell]) / self._rates[cell]


MAX_EPISODES = 64
"""Most clients with an episode of their own on a link. The one that started first is removed first."""


@dataclass(slots=True)
class _Episode:
    """A client's episode on one link."""

    seed: int
    epoch_s: float
    trace: RateTrace | None = None
    """Drawn when it is first needed."""
    free_at_s: float = -math.inf
    """When its last payload is sent."""


class EmulatedLink:
    """One direction of an emulated link, at its sender. Raises InvalidConfig for an unreadable trace.

    `overhead_s`: the runtime's own time for a payload, which a simulator adds before the way up and after the way down.
    """

    def __init__(self, rate: RateConfig, delay_s: float, jitter_s: float, link: str, direction: str, overhead_s: float = 0.0) -> None:
        check_rate(rate)
        self.overhead_s = overhead_s
        self._config = rate
        self._link = link
        self._direction = direction
        self.delay_s = delay_s
        self._jitter_s = jitter_s
        self._episodes = {NOBODY: _Episode(seed=0, epoch_s=0.0)}
        self._free_at_s = -math.inf

    def restart(self, seed: int, epoch_s: float, client: int = NOBODY) -> None:
        """Remove the client's queued payloads, and start its trace of `seed` with time zero at `epoch_s`.

        Until the next restart, transfers without a client and clients without an episode follow the same trace.
        """
        self._episodes.pop(client, None)
        self._episodes[client] = self._episodes[NOBODY] = _Episode(seed, epoch_s)
        if len(self._episodes) > MAX_EPISODES:
            del self._episodes[next(known for known in self._episodes if known != NOBODY)]
        self._free_at_s = max(episode.free_at_s for episode in self._episodes.values())

    @property
    def trace(self) -> RateTrace:
        """The trace of the latest episode."""
        return self._trace_of(self._episodes[NOBODY])

    def _trace_of(self, episode: _Episode) -> RateTrace:
        if episode.trace is None:
            episode.trace = RateTrace(draw_trace(self._config, episode.seed, self._link, self._direction))
        return episode.trace

    def transfer(self, request_id: int, num_bytes: int, at_s: float) -> Transfer:
        """Queue a payload: it waits for earlier ones, and takes the time from the trace, delay and jitter. `request_id`: a local id."""
        episode = self._episode_of(request_id)
        start_s = max(at_s, self._free_at_s) - episode.epoch_s
        end_s = self._end_s(episode, num_bytes, start_s)
        episode.free_at_s = self._free_at_s = end_s + episode.epoch_s
        within = request_id & ((1 << REQUEST_ID_BITS) - 1)
        jitter_s = self._jitter_s * one_jitter_fraction(episode.seed, self._link, self._direction, within) if self._jitter_s else 0.0
        return Transfer(sending_s=end_s - start_s, arrives_at_s=self._free_at_s + self.delay_s + jitter_s)

    def sending_s(self, request_id: int, num_bytes: int, at_s: float) -> float:
        """Transmission time of a payload from `at_s` on, without waiting."""
        episode = self._episode_of(request_id)
        start_s = at_s - episode.epoch_s
        return self._end_s(episode, num_bytes, start_s) - start_s

    def sending_until_s(self, request_id: int, num_bytes: int, until_s: float) -> float:
        """Transmission time of a payload that is sent completely at `until_s`."""
        episode = self._episode_of(request_id)
        end_s = until_s - episode.epoch_s
        trace = self._trace_of(episode)
        return end_s - trace.time_of(trace.bytes_until(end_s) - num_bytes)

    def _episode_of(self, request_id: int) -> _Episode:
        return self._episodes.get(client_of(request_id), self._episodes[NOBODY])

    def _end_s(self, episode: _Episode, num_bytes: int, start_s: float) -> float:
        """End of a transmission, both times relative to the episode's time zero."""
        trace = self._trace_of(episode)
        return trace.time_of(trace.bytes_until(start_s) + num_bytes)

    @property
    def free_at_s(self) -> float:
        """When all queued payloads are sent."""
        return self._free_at_s

    def control_arrives_at_s(self, at_s: float) -> float:
        """When a small control message that is sent now arrives."""
        return at_s + self.delay_s


class LinkEstimator:
    """Estimates the rate and the delay of a link at its sender.

    The delay is half the shortest recent ping time. An emulated link reports each payload's transmission time, as a modem does, and
    the rate is that of the last one. On a real link, it comes from many acknowledgements (rate_filter.py).
    """

    UNKNOWN_RATE_BYTES_PER_S = 1e6
    """Estimate before any measurement: 8 Mbit/s, about the median LTE uplink of public measurements."""
    DELAY_MEMORY = 0.05
    """How fast the shortest ping time moves towards longer ones, per ping."""
    JITTER_S = 0.05
    """A small payload can take this long on a fast link, so that is no reason for a probe."""
    LARGE_LASTS_S = 10.0
    """On a real link, a payload that is smaller than a probe counts only if there was no larger one for this long."""

    def __init__(self) -> None:
        self.rate_bytes_per_s = self.UNKNOWN_RATE_BYTES_PER_S
        self.delay_s = 0.0
        self.deviation_s = 0.0
        """Mean deviation of ping times from their mean. Source: RFC 6298, 2011, section 2."""
        self._round_trip_s = 0.0
        self.measured_at_s: float | None = None
        self._last = (-math.inf, 1, 0.0)
        """Time of the last acknowledgement, and bytes and seconds of its payload."""
        self._large_at_s: float | None = None
        self.is_current = False
        """Whether the rate has been measured since the last restart of the link."""
        self.has_dropped = False
        """Whether the last payload on a real link took more than twice as long as expected. One lost packet can cause that."""
        self._filter = RateFilter()
        self._sent: dict[int, tuple[float, int, float | None]] = {}
        self._busy_until_s = -math.inf
        self._pinged = False

    def on_sent(self, transfer_id: int, num_bytes: int, at_s: float, sending_s: float | None) -> None:
        """A payload is on the link. `sending_s`: its transmission time, if known."""
        self._sent[transfer_id] = (at_s, num_bytes, sending_s)

    def on_ack(self, transfer_id: int, at_s: float) -> None:
        """The payload has arrived."""
        entry = self._sent.pop(transfer_id, None)
        if entry is None:
            return
        sent_at_s, num_bytes, sending_s = entry
        if sending_s is not None:
            self._measured(num_bytes, max(sending_s, SHORTEST_S), at_s)
            return
        arrived_at_s = at_s - self._filter.round_trip_s  # as if the link had no delay
        sending_s = arrived_at_s - max(sent_at_s, self._busy_until_s)
        self._busy_until_s = max(arrived_at_s, self._busy_until_s)
        is_large = num_bytes >= PROBE_BYTES
        if is_large:
            self._large_at_s = at_s
        elif self._large_at_s is not None and at_s - self._large_at_s < self.LARGE_LASTS_S:
            self.has_dropped |= sending_s > max(2 * PROBE_BYTES / self.rate_bytes_per_s, self.JITTER_S)
            self._last = (at_s, num_bytes, max(sending_s, SHORTEST_S))
            return
        expected_s = num_bytes / self.rate_bytes_per_s
        self._filter.add(num_bytes, sending_s, at_s)
        estimated_s = num_bytes * self._filter.s_per_byte
        self.has_dropped = self.measured_at_s is not None and (sending_s if self._filter.has_doubt else estimated_s) > 2 * expected_s
        self._measured(num_bytes, estimated_s, at_s)
        self.is_current = is_large or self._large_at_s is None  # else the link has had no gap for a probe

    def _measured(self, num_bytes: int, sending_s: float, at_s: float) -> None:
        self.rate_bytes_per_s = num_bytes / sending_s
        self.measured_at_s = at_s
        self.is_current = True
        self._last = (at_s, num_bytes, sending_s)

    def overdue_s(self, at_s: float) -> float:
        """How late the acknowledgement of the oldest payload is by the estimates; 0 without payloads."""
        if not self._sent:
            return 0.0
        sent_at_s, num_bytes, _ = next(iter(self._sent.values()))
        return max(0.0, at_s - max(sent_at_s + 2 * self.delay_s, self.acknowledged_at_s) - num_bytes / self.rate_bytes_per_s)

    def least_sending_s(self, num_bytes: int) -> float:
        """Least seconds to send a payload: those of the last measured one if it was smaller, because small ones seem to be slow."""
        _, last_bytes, last_s = self._last
        return min(num_bytes / last_bytes, 1.0) * last_s

    @property
    def acknowledged_at_s(self) -> float:
        """When the last payload of any size was acknowledged."""
        return self._last[0]

    def wake(self, measured_at_s: float) -> None:
        """After a pause, the rate must be measured again. Until then the last one counts as measured at this time, or later."""
        self.is_current = False
        if self.measured_at_s is not None:
            self.measured_at_s = max(self.measured_at_s, measured_at_s)

    def forget(self, transfer_id: int) -> None:
        """The payload will not be acknowledged."""
        self._sent.pop(transfer_id, None)

    def on_pong(self, round_trip_s: float, *, was_alone: bool = True) -> None:
        """A ping was answered. `was_alone`: whether no payload was on the link before it."""
        if was_alone:
            self._filter.on_ping(max(round_trip_s, 0.0))
        half_s = max(round_trip_s, 0.0) / 2
        if not self._pinged or half_s < self.delay_s:
            self._round_trip_s = self._round_trip_s if self._pinged else round_trip_s
            self.delay_s = half_s
            self._pinged = True
        else:
            self.delay_s += self.DELAY_MEMORY * (half_s - self.delay_s)
        self.deviation_s += (abs(round_trip_s - self._round_trip_s) - self.deviation_s) / 4
        self._round_trip_s += (round_trip_s - self._round_trip_s) / 8

    def age_s(self, at_s: float) -> float:
        """Time since the last measurement of the rate; a large value without one."""
        return at_s - self.measured_at_s if self.measured_at_s is not None else 1e3
