"""One direction of an emulated link, at its sender.

It combines the model of tcp_model.py with the rate traces of clients' episodes.

The link sends nothing itself. It returns the time at which a message would arrive, and the node
delays the message accordingly. A client is a program that sends requests, and an episode is a
sequence of its requests with one seed. The seed selects a rate trace. NOBODY is the client number
of traffic that belongs to no client, such as heartbeats, probes and training.

Clients share the queue of a link. The rate and the jitter of a payload are those of its client's
episode, so that an episode has the same link with and without other clients. The time is an
argument of all methods.
"""

from __future__ import annotations

import math
import zlib
from dataclasses import dataclass

import numpy as np

from drlctl.runtime.messages import NOBODY, extract_client
from drlctl.runtime.transport import tcp_model
from drlctl.runtime.transport.link_rates import (
    GRID_S,
    ConstantRate,
    RateConfig,
    check_rate,
    draw_trace,
)
from drlctl.runtime.transport.tcp_model import Line, RateTrace

REQUEST_ID_BITS = 20
"""Number of low bits of a request id that count within its episode.

Jitter depends only on them, so that it repeats in each episode.
"""
MAX_EPISODES = 64
"""Maximum number of clients with their own episode on a link.

The oldest episode is removed first.
"""
LEAST_EARLY_SHARE = 0.1
"""Before time zero a link has its first rate, but at least this share of the mean.

So an episode can begin in an outage.
"""


def draw_rates(
    config: RateConfig, seed: int, link: str, direction: str, zero_s: float
) -> tuple[RateTrace, np.ndarray]:
    """The trace of an episode and its rates, float64 [1] for a constant rate.

    Raises InvalidConfig for an unreadable trace.
    """
    if isinstance(config, ConstantRate):
        rates = np.array([float(config.bytes_per_s)])
    else:
        rates = draw_trace(config, seed, link, direction)
    total_bytes = float(rates.sum()) * GRID_S
    early = max(float(rates[0]), LEAST_EARLY_SHARE * total_bytes / (len(rates) * GRID_S))
    salt = zlib.crc32(f"{seed} {link} {direction}".encode())
    return RateTrace(zero_s, total_bytes, early, salt), rates


@dataclass(slots=True)
class _Episode:
    """A client's episode on one link."""

    seed: int
    zero_s: float
    drawn: tuple[RateTrace, list[float]] | None = None
    """The trace and its rates, drawn on first use.

    Reading one number from a list is ten times faster than from an array.
    """
    free_at_s: float = -math.inf
    """Time at which the link finishes sending the episode's last message."""


class EmulatedLink:
    """One direction of an emulated link. Raises InvalidConfig for an unreadable trace.

    `link` and `direction` name its traces. `period_s`: the time between two heartbeats.
    """

    def __init__(
        self, rate: RateConfig, line: Line, link: str, direction: str, period_s: float
    ) -> None:
        check_rate(rate)
        self.line = line
        self._config = rate
        self._link = link
        self._direction = direction
        self._period_s = period_s
        self._episodes = {NOBODY: _Episode(seed=0, zero_s=0.0)}

    def restart(self, seed: int, zero_s: float, client: int = NOBODY) -> None:
        """Remove the client's queued messages, and start its trace of `seed` at `zero_s`.

        Until the next restart, messages without a client and clients without an episode follow the
        same trace.
        """
        self._episodes.pop(client, None)
        self._episodes[client] = self._episodes[NOBODY] = _Episode(seed, zero_s)
        if len(self._episodes) > MAX_EPISODES:
            del self._episodes[next(known for known in self._episodes if known != NOBODY)]
        free_at_s = max(episode.free_at_s for episode in self._episodes.values())
        # The connection begins anew, and keeps only the queue of the other episodes.
        old = self.line
        self.line = Line(
            old.delay_s, old.jitter_s, old.loss, free_at_s, wake_s=old.wake_s, awake_s=old.awake_s
        )

    def send_payload(self, transfer_id: int, num_bytes: int, at_s: float) -> float:
        """Queue a payload, and return when it arrives.

        `transfer_id`: the local id of its request, or of another transfer.
        """
        client = extract_client(transfer_id)
        episode = self._episodes.get(client) or self._episodes[NOBODY]
        # The request's number within its episode selects its jitter and loss. With -1, the time
        # selects them.
        number = transfer_id & ((1 << REQUEST_ID_BITS) - 1) if client != NOBODY else -1
        arrives_at_s = tcp_model.send_payload(
            self.line, *self._ensure_trace(episode), num_bytes, number, self._period_s, at_s
        )
        episode.free_at_s = self.line.free_at_s
        return arrives_at_s

    def send_control(self, at_s: float) -> float:
        """Queue a message without a payload, and return when it arrives."""
        episode = self._episodes[NOBODY]
        trace, rates = self._ensure_trace(episode)
        # Else a large reply would hold up heartbeats, and its sender would seem lost.
        if self._direction == "down":
            return tcp_model.send_past_queue(self.line, trace, at_s)
        arrives_at_s = tcp_model.send_control(self.line, trace, rates, at_s)
        episode.free_at_s = self.line.free_at_s
        return arrives_at_s

    def is_moving(self, silence_s: float, at_s: float) -> bool:
        """Whether a slow payload is on its way, and moves by a packet or more in `silence_s`."""
        return tcp_model.is_moving(
            self.line, *self._ensure_trace(self._episodes[NOBODY]), silence_s, at_s
        )

    def _ensure_trace(self, episode: _Episode) -> tuple[RateTrace, list[float]]:
        if episode.drawn is None:
            trace, rates = draw_rates(
                self._config, episode.seed, self._link, self._direction, episode.zero_s
            )
            episode.drawn = trace, rates.tolist()
        return episode.drawn
