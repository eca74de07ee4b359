"""The table of all requests in N environments, and lists of waiting requests.

Column k * stride + n of the table, called an entry, is request k of environment n.  The stride is a power of two, so the low bits of an
entry are its environment.  All environments decide the same request index at the same time, which is one slice of the table.
"""

from __future__ import annotations

import numpy as np

from drlctl.runtime.errors import InvalidConfig

MAX_ENTRIES = 4_000_000
"""Largest number of entries.  More would take over a gigabyte."""

NOTHING: np.ndarray = np.empty(0, dtype=np.int64)


class TableRow:
    """Row indices of `RequestTable.table`.  Times are seconds since the episode's start.

    Rows that are read together are adjacent.
    """

    # from the decision (envs/simulation/vectorised/setup.py)
    device_s, counts, edge_s, cloud_s, on_edge, goes_on, uplink_bytes, wan_bytes = range(8)
    needs = slice(0, 8)
    # from the episode
    uplink_flight_s, wan_flight_s, uplink_return_s, wan_return_s, expires_s = range(8, 13)
    flights = slice(8, 12)
    # from the simulation
    edge_expires_s, edge_start_s, edge_end_s, edge_jobs_s, cloud_expires_s, cloud_start_s, cloud_end_s, wan_sending_s = range(13, 21)
    # (edge_jobs_s: work of the background jobs that arrived at the edge before the request)
    # for the outcome: finish_s is the time of the answer (-inf if refused), end_s the time of the outcome, sent_bytes counts the uplink
    unsent_bytes, arrival_s, sending_s, finish_s, end_s, device_busy_s, sent_bytes, wrong, exit_path = range(21, 30)
    outcome = slice(22, 30)
    # when the payload joined the uplink's queue, and the energy of the radio's promotion and tail
    handed_s, radio_joules = range(30, 32)
    num = 32


class RequestTable:
    """State of every request of the running episodes."""

    def __init__(self, num_requests: int, num_envs: int) -> None:
        self.num_requests = num_requests
        self.num_envs = num_envs
        self._bits = max(num_envs - 1, 1).bit_length()
        self.env_mask = (1 << self._bits) - 1
        size = num_requests << self._bits
        if size > MAX_ENTRIES:
            raise InvalidConfig(
                f"{num_requests} requests in {num_envs} environments need {size} table entries, at most {MAX_ENTRIES} are allowed;"
                " use fewer environments or shorter episodes"
            )
        self.table = np.zeros((TableRow.num, size))
        self._first = np.arange(num_envs)

    def at(self, index: int) -> slice:
        """Entries of request `index` of all environments."""
        first = index << self._bits
        return slice(first, first + self.num_envs)

    def entries(self, index: int) -> np.ndarray:
        """The same entries as indices."""
        return self._first + (index << self._bits)

    def request(self, entries: np.ndarray) -> np.ndarray:
        """Request index of entries."""
        return entries >> self._bits


class WaitingList:
    """A list of waiting requests, each with the time until which it waits."""

    def __init__(self, requests: RequestTable) -> None:
        self._env_mask = requests.env_mask
        self.clear()

    def clear(self) -> None:
        """Remove all entries."""
        self.entries = NOTHING
        self.at_s = np.empty(0)

    def add(self, entries: np.ndarray, at_s: np.ndarray) -> None:
        """Add entries that wait until `at_s`."""
        if len(entries):
            self.entries = np.concatenate((self.entries, entries))
            self.at_s = np.concatenate((self.at_s, at_s))

    def due(self, until_s: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Remove and return (entries, times) with times up to `until_s` [N] of their environment, in their order."""
        entries = self.entries
        at_s = self.at_s
        if len(entries) == 0:
            return entries, at_s
        late = at_s > until_s[entries & self._env_mask]
        self.entries = entries[late]
        self.at_s = at_s[late]
        np.logical_not(late, out=late)
        return entries[late], at_s[late]
