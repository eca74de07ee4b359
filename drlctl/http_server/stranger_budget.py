"""The CPU time that an HTTP server spends on connections that have not passed its access checks.

All strangers share one token bucket. While it is empty, their connections wait in line. Hosts
take turns, so a host with many connections delays another host's by only one turn.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

STRANGER_SHARE = 0.2
"""The share of the event loop's time that strangers get in the long run."""
BURST_S = 0.01
"""The most CPU time that strangers get at once."""
MIN_WAIT_S = 1e-3
"""The resolution of the event loop's timers. With a shorter wait, the loop would spin."""

Turn = Callable[[], None]


class StrangerBudget:
    """The token bucket and the waiting connections of one server. Only its event loop uses it."""

    def __init__(self) -> None:
        self._credit_s = BURST_S
        self._filled_at_s = time.perf_counter()
        self._waiting: dict[str, list[Turn]] = {}
        """The turns by host, with the next host first. No list is empty."""
        self._timer: asyncio.TimerHandle | None = None

    def may_work(self) -> bool:
        """Whether a connection may go on without waiting for its turn."""
        return not self._waiting and self._refill_s() > 0

    def charge(self, cpu_s: float) -> None:
        """Take CPU time from the bucket. A negative time is a refund."""
        self._credit_s -= cpu_s

    def enqueue(self, host: str, turn: Turn) -> None:
        """Call `turn` once, when the bucket has time for it. It must charge its work."""
        self._waiting.setdefault(host, []).append(turn)
        self._schedule()

    def withdraw(self, host: str, turn: Turn) -> None:
        """Take a turn out of the line, if it is there."""
        turns = self._waiting.get(host, [])
        if turn in turns:
            turns.remove(turn)
            if not turns:
                del self._waiting[host]

    def _refill_s(self) -> float:
        at_s = time.perf_counter()
        earned_s = STRANGER_SHARE * (at_s - self._filled_at_s)
        self._credit_s = min(BURST_S, self._credit_s + earned_s)
        self._filled_at_s = at_s
        return self._credit_s

    def _schedule(self) -> None:
        if self._waiting and self._timer is None:
            wait_s = max(MIN_WAIT_S, -self._refill_s() / STRANGER_SHARE)
            self._timer = asyncio.get_running_loop().call_later(wait_s, self._give_turns)

    def _give_turns(self) -> None:
        self._refill_s()
        try:
            while self._waiting and self._credit_s > 0:
                host = next(iter(self._waiting))
                turn, *others = self._waiting.pop(host)
                if others:
                    self._waiting[host] = others
                turn()
        finally:
            self._timer = None
            self._schedule()
