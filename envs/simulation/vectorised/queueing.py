"""First-come, first-served queues of many servers at once, by Lindley's recursion.

Turn j has the j-th arrival at every server and needs a few array operations.  The number of turns is the number of arrivals at the busiest
server.

    begin_i = max(arrive_i, end_{i-1})        end_i = begin_i + work_i

Source: Lindley, Proc. Cambridge Phil. Soc. 1952, section 2.
"""

from __future__ import annotations

import numpy as np


class Line:
    """Arrivals at many servers, sorted by turn."""

    def __init__(self, servers: np.ndarray, arrive_s: np.ndarray) -> None:
        """`servers` and `arrive_s`: server and time of each arrival, [n] in any order."""
        self.order: np.ndarray | slice = slice(None)
        """Index that sorts the arrivals by server, then by time.  It changes nothing if no server has two arrivals."""
        self.servers = servers
        """The servers in this order."""
        self.crowded = len(servers) > 1 and bool(np.bincount(servers).max() > 1)
        if self.crowded:
            self.order = np.lexsort((arrive_s, servers))
            self.servers = servers = servers[self.order]
            fresh = np.empty(len(servers), dtype=bool)
            fresh[0] = True
            np.not_equal(servers[1:], servers[:-1], out=fresh[1:])
            first = fresh.nonzero()[0]
            group = fresh.cumsum() - 1
            turn = np.arange(len(servers)) - first[group]
            self._shape = int(turn.max()) + 1, len(first)
            self._place = turn * len(first) + group
            self._groups = servers[first]
            self._first = first

    def previous(self, values: np.ndarray, initial: np.ndarray) -> np.ndarray:
        """The value of the previous arrival at the same server, [n] in `order`.  The first arrival has `initial` [servers]."""
        before: np.ndarray = initial[self.servers]
        if not self.crowded:
            return before
        before[1:] = values[:-1]
        before[self._first] = initial[self._groups]
        return before

    def serve(self, arrive: np.ndarray, work: np.ndarray, busy: np.ndarray, latest: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Start and end of each service, [n] in `order`.  Work that would start after `latest` is refused, with end = start.

        `busy` [servers] is the end of earlier work and is updated.  All values are in the same unit, seconds or bytes.
        """
        if not self.crowded:
            begin = np.maximum(arrive, busy[self.servers])
            busy[self.servers] = end = begin + work * (begin <= latest)
            return begin, end
        turns = self._turns(arrive)
        works = self._turns(work)
        limits = self._turns(latest)
        free = busy[self._groups]
        for turn, turn_work, limit in zip(turns, works, limits, strict=True):
            np.maximum(turn, free, out=turn)
            turn_work *= turn <= limit
            turn_work += turn
            free = turn_work
        busy[self._groups] = free
        return turns.ravel()[self._place], works.ravel()[self._place]

    def _turns(self, values: np.ndarray) -> np.ndarray:
        """[turns, servers].  Missing arrivals are 0, which means no work at time 0 and has no effect."""
        turns = np.zeros(self._shape)
        turns.ravel()[self._place] = values
        return turns
