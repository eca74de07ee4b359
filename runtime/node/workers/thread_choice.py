"""The choice between one thread and several for a request on a node with spare cores.

Several threads are faster only if the other cores are idle. That changes with what else the host
does, so the node keeps measuring both.
"""

from __future__ import annotations

import statistics
from collections import deque

NUM_KEPT = 5
"""The number of recent durations whose median is compared.

They are kept separately for one thread and for several.
"""
NUM_FIRST = 3
"""Number of runs with one thread, and with several, before the first choice."""
TRY_EVERY = 50
"""Every n-th run uses the slower option, to measure it again."""


class ThreadChoice:
    """The recent durations of one segment, with one thread and with several."""

    def __init__(self) -> None:
        self._took_s = {threaded: deque[float](maxlen=NUM_KEPT) for threaded in (True, False)}
        self._num_runs = 0

    def is_threaded(self) -> bool:
        """Whether the next run should have several threads."""
        several_s, one_s = list(self._took_s[True]), list(self._took_s[False])
        if min(len(several_s), len(one_s)) < NUM_FIRST:
            return len(several_s) <= len(one_s)
        is_faster = statistics.median(several_s) < statistics.median(one_s)
        if self._num_runs % TRY_EVERY:
            return is_faster
        return not is_faster

    def add(self, took_s: float, *, threaded: bool) -> None:
        """Add the duration of a run."""
        self._took_s[threaded].append(took_s)
        self._num_runs += 1
