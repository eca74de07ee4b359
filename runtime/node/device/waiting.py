"""Requests that wait for the end of an outage.

While no server answers, a device may get more requests than it can compute. Those for which it has no time stay undecided until
a server is back, the device has time, or their deadline is near.

The requests of episodes never wait, because an agent gets them in the order of their arrival. So the simulators do not model this.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Mapping

from drlctl.runtime.node.device.hedging import Hedging
from drlctl.runtime.node.device.request import DeviceRequest
from drlctl.runtime.node.machine import NodeMachine

STALL_S = 0.2
"""A server does not answer if it is lost, or if its acknowledgement is this late."""
LONG_OUTAGE_S = 30.0
"""No request waits for a server that has been silent for longer."""
LAST_SHARE = 0.1
"""Share of its deadline that a request has left when it stops waiting."""


class WaitingRoom:
    """Holds undecided requests during an outage, the most urgent first. `requests`: the device's unfinished requests."""

    def __init__(self, node: NodeMachine, requests: Mapping[int, DeviceRequest], hedging: Hedging) -> None:
        self._node = node
        self._requests = requests
        self._hedging = hedging
        self._ends: list[tuple[float, int]] = []
        """A heap of the end of each wait, and the request's id. It holds no input, so an ended request frees its memory."""

    def keep(self, request: DeviceRequest, at_s: float) -> bool:
        """Let a request wait if nobody could answer it now. Returns whether it does."""
        if must_wait := self._must_wait(request, at_s):
            heapq.heappush(self._ends, (find_end_s(request), request.task.request_id))
        return must_wait

    def take(self, at_s: float) -> DeviceRequest | None:
        """The next request that should be decided now."""
        while self._ends:
            end_s, request_id = self._ends[0]
            request = self._requests.get(request_id)
            if request is not None and find_end_s(request) == end_s:  # else it has ended, and a later one may have its id
                if self._must_wait(request, at_s):
                    break
                heapq.heappop(self._ends)
                return request
            heapq.heappop(self._ends)
        return None

    @property
    def next_tick_at_s(self) -> float:
        """When the next wait ends at the latest."""
        if self._ends:
            return self._ends[0][0]
        return math.inf

    def _must_wait(self, request: DeviceRequest, at_s: float) -> bool:
        servers = [peer.connection for peer in self._node.peers.routes]
        if at_s >= find_end_s(request) or any(server.takes_work and server.compute_overdue_s(at_s) < STALL_S for server in servers):
            return False
        is_short_outage = any(server.last_telemetry and at_s - server.heartbeat.heard_at_s < LONG_OUTAGE_S for server in servers)
        return is_short_outage and not self._hedging.would_admit(request.task, at_s)


def find_end_s(request: DeviceRequest) -> float:
    """When a request stops waiting at the latest."""
    return request.task.expires_at_s - LAST_SHARE * request.submit.deadline_s
