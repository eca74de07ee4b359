"""The number of a live source's frames that may be in flight at once.

With one, a long round trip drops frames beside an idle server. With too many, frames wait behind
each other, and grow old. So the window grows only while no frame waits in a queue, and while one
more would be on time even if the frames had to take turns.
"""

from __future__ import annotations

from drlctl.runtime.messages import Outcome

# The tuning constants are judgements, and do not come from measurements.
MAX_FRAMES = 16
"""Enough for 30 frames a second over a round trip of half a second."""
QUEUED_SHARE = 0.2
"""A frame has waited behind others if queues took more than this share of its latency."""
DEADLINE_SHARE = 0.9
"""The share of the deadline that a larger window may use, which leaves room for jitter."""
PAUSE_FRAMES = 30
"""After the window has shrunk, it stays for this many frames, so that few wait for its trials."""


class FrameWindow:
    """Follows the outcomes of one source's frames."""

    def __init__(self) -> None:
        self.size = 1
        self._num_paused = 0

    def shrink(self) -> None:
        """A frame has failed, was late, or has waited."""
        self.size = max(1, self.size - 1)
        self._num_paused = PAUSE_FRAMES

    def follow(self, outcome: Outcome, num_in_flight: int) -> None:
        """Take in a frame's outcome. `num_in_flight` counted it, when it was sent."""
        if outcome.reused != "no":
            return  # it tells nothing about the way of the others

        has_waited = sum(outcome.breakdown.queue_s) > QUEUED_SHARE * outcome.latency_s
        if outcome.status != "ok" or (has_waited and num_in_flight > 1):
            self.shrink()
        elif self._num_paused:
            self._num_paused -= 1
        elif num_in_flight >= self.size:
            in_turns_s = outcome.latency_s * (self.size + 1) / self.size
            if in_turns_s <= DEADLINE_SHARE * outcome.deadline_s:
                self.size = min(self.size + 1, MAX_FRAMES)
