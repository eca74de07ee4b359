"""A retransmission timer for messages that are not answered."""

from __future__ import annotations

import math


class RetransmissionTimer:
    """The timer for one peer.

    Each copy of a message doubles the wait, so that copies do not fill a slow link.

    A reply sets the wait to `least_s` plus its round-trip time. If copies were sent, it is unknown
    which one was answered. The time since the first is then an upper bound. Times are those of the
    caller's clock.
    Source: RFC 6298, 2011, sections 2 and 5, with a constant instead of the variance.
    """

    def __init__(self, least_s: float) -> None:
        self._least_s = least_s
        self._first_at_s = self._last_at_s = -math.inf
        self.wait_s = least_s

    @property
    def due_at_s(self) -> float:
        """When to send the message again."""
        return self._last_at_s + self.wait_s

    def send(self, at_s: float) -> None:
        """A new message is sent."""
        self._first_at_s = self._last_at_s = at_s

    def send_again(self, at_s: float) -> None:
        """A copy of the last message is sent."""
        self._last_at_s = at_s
        self.wait_s *= 2

    def record_response(self, at_s: float, dwell_s: float = 0.0) -> None:
        """Set the wait from a reply's round trip.

        `dwell_s` is the peer's own processing time, which is subtracted.
        """
        self.wait_s = self._least_s + max(0.0, at_s - self._first_at_s - dwell_s)
