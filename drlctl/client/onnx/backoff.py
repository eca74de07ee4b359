"""Pauses a session's offloading for a few seconds after it has cost time.

The device's policy decides where a request runs. But it cannot choose the application's own
process, which is the fastest place for a tiny model, and the only one while the device hangs.
"""

from __future__ import annotations

import math

PROBING_SHARE = 0.02
"""The share of its time that a session may lose by trying the site again."""
MAX_PAUSE_S = 8.0
"""No loss pauses offloading for longer, so that a stall is soon forgotten."""


class Backoff:
    """The recent gain of one session's requests."""

    def __init__(self) -> None:
        self.paused_until_s = -math.inf
        self._saved_s = 0.0

    def add(self, saved_s: float, max_saved_s: float, at_s: float) -> bool:
        """Count the time that a request has saved, or lost if negative.

        Returns whether a pause begins.

        Earlier savings of up to `max_saved_s` make up for single slow requests.
        """
        self._saved_s = min(self._saved_s + saved_s, max_saved_s)
        if self._saved_s >= 0:
            return False

        self.paused_until_s = at_s + min(-self._saved_s / PROBING_SHARE, MAX_PAUSE_S)
        self._saved_s = 0.0
        return True
