"""Tells a hung client from a slow one, in jobs on the clients' own data.

A slow client reports progress in its heartbeats, and rounds wait for it. One that shows none for a
few usual round times has stalled, and rounds go on without it. Its call is then overdue: the client
keeps working on it, and gets no other, so a hang delays only one round. If it replies after all, it
takes part again, and the time that it took counts as usual for it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from statistics import median_low

from drlctl.runtime.messages import CallId

PATIENCE_ROUNDS = 3
"""The number of usual round times without progress after which a client has stalled.

Inference has priority over training, so a round can well take twice as long as the last one.
"""
MIN_PATIENCE_S = 20.0
"""As long as a client may be silent, so that short rounds survive a pause of a link or a host."""
MAX_EXTENSION = 10
"""Factor by which progress extends the patience at most, because a client can invent progress.
A client's first round has no such limit: it may compute features for many minutes, once.
"""
NUM_REMEMBERED = 3
"""Durations that are kept: a training round, and the two short evaluations that end a job."""


class ReplyTimes:
    """How long one client takes for a round, and how its present one is going."""

    def __init__(self) -> None:
        self.is_overdue = False
        self._call: CallId | None = None
        self._num_calls = 0
        self._called_at_s = 0.0
        self._progressed_at_s = 0.0
        self._durations_s: deque[float] = deque(maxlen=NUM_REMEMBERED)

    @property
    def usual_s(self) -> float:
        """The longest of its last rounds; 0 before its first reply."""
        return max(self._durations_s, default=0.0)

    def begin(self, call: CallId, now_s: float) -> None:
        """The client is called."""
        self._call = call
        self._num_calls += 1
        self._called_at_s = now_s
        self._progressed_at_s = now_s

    def note_progress(self, now_s: float) -> None:
        """The client has done some more work."""
        self._progressed_at_s = now_s

    def note_reply(self, call: CallId, now_s: float) -> None:
        """A reply has arrived, in time or not."""
        if call == self._call:
            self._durations_s.append(now_s - self._called_at_s)
            self.forget_call()

    def forget_call(self) -> None:
        """No reply is expected any more."""
        self._call = None
        self.is_overdue = False

    def has_stalled(self, now_s: float, cohort: Iterable[ReplyTimes]) -> bool:
        """Whether the client takes too long, by its own rounds and by those of all clients."""
        if self._call is None or now_s - self._called_at_s < MIN_PATIENCE_S:
            return False

        known_s = [reply_times.usual_s for reply_times in cohort if reply_times.usual_s]
        usual_s = max(self.usual_s, median_low(known_s) if known_s else 0.0)
        patience_s = max(MIN_PATIENCE_S, PATIENCE_ROUNDS * usual_s)

        is_stuck = now_s - self._progressed_at_s >= patience_s
        is_endless = now_s - self._called_at_s >= MAX_EXTENSION * patience_s
        return is_stuck or (is_endless and self._num_calls > 1)
