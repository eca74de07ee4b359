"""Runs the coroutines of a training job inside the node's state machine.

It needs no threads, I/O or clock.

A coroutine suspends only in `wait_until`. The node calls `run` after each event, so a job runs
alike on sockets and in virtual time.
"""

from __future__ import annotations

import math
import types
from collections.abc import Callable, Coroutine, Generator

Wait = tuple[Callable[[], object], float]
"""The condition that a coroutine waits for, and its deadline."""
Routine = Coroutine[Wait, None, None]


@types.coroutine
def wait_until(
    condition: Callable[[], object], until_s: float = math.inf
) -> Generator[Wait, None, bool]:
    """Suspend until the condition holds or the deadline passes. Returns whether it holds."""
    if not condition():
        yield condition, until_s
    return bool(condition())


class Coroutines:
    """The running coroutines of one job on one node."""

    def __init__(self, now_s: float) -> None:
        self.now_s = now_s
        self.waiting: dict[Routine, Wait] = {}

    @property
    def next_tick_at_s(self) -> float:
        """The earliest deadline."""
        return min((until_s for _, until_s in self.waiting.values()), default=math.inf)

    def spawn(self, routine: Routine) -> None:
        """Run a coroutine until it waits. `run` continues it, and raises whatever it raises."""
        try:
            self.waiting[routine] = routine.send(None)
        except StopIteration:
            self.waiting.pop(routine, None)

    def cancel(self, *routines: Routine) -> None:
        """End coroutines where they wait. Their `finally` blocks run."""
        for routine in routines:
            self.waiting.pop(routine, None)
            routine.close()

    def run(self) -> None:
        """Resume coroutines, the oldest first, until all of them wait."""
        while ready := next(
            (
                each
                for each, (holds, until_s) in self.waiting.items()
                if until_s <= self.now_s or holds()
            ),
            None,
        ):
            self.spawn(ready)

    async def sleep(self, duration_s: float) -> None:
        """Suspend for a while."""
        await wait_until(lambda: False, self.now_s + duration_s)
