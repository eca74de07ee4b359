"""A thread that performs jobs one after another, next to a node's poll loop."""

from __future__ import annotations

import os
import queue
import sys
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress


class JobThread[Job, Result]:
    """Performs submitted jobs, puts the results into `done`, and calls `wake` after each.

    A result of None is not reported.

    The first job starts the thread. `perform` must not raise, and should return soon after
    `stopping` is set.
    """

    def __init__(
        self, name: str, perform: Callable[[Job], Result | None], wake: Callable[[], None]
    ) -> None:
        self._name = name
        self._perform = perform
        self._wake = wake
        self._jobs: queue.SimpleQueue[Job | None] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None
        self.done: deque[Result] = deque()
        self.stopping = threading.Event()

    def submit(self, job: Job) -> None:
        """Queue a job."""
        if self._thread is None:
            self._thread = threading.Thread(target=self._loop, name=self._name, daemon=True)
            self._thread.start()
        self._jobs.put(job)

    def close(self) -> None:
        """Stop after the running job, and drop those that wait. Safe to call twice."""
        self.stopping.set()
        self._jobs.put(None)
        if self._thread is not None:
            self._thread.join()

    def _loop(self) -> None:
        while (job := self._jobs.get()) is not None and not self.stopping.is_set():
            result = self._perform(job)
            if result is not None:
                self.done.append(result)
                self._wake()
            del job, result  # they may refer to a model that is dropped while the thread waits


def lower_priority(niceness: int) -> None:
    """Add to the niceness of the calling thread.

    Only Linux has one for each thread, and a sandbox may forbid the change.
    """
    if niceness and sys.platform == "linux":
        with suppress(PermissionError):
            os.nice(niceness)
