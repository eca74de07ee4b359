"""Requests that wait for the end of an outage.

While no server answers, a device gets more requests than it can compute. It does not refuse the others at once, because most outages are
short. They stay undecided until a server is back, the device has time, or their deadline is near.

The requests of episodes never wait, because an agent gets them in the order of their arrival. So the simulators do not model this.
"""

from __future__ import annotations

import math
from collections import deque

from drlctl.runtime.node.device.hedging import Hedging
from drlctl.runtime.node.device.request import DeviceRequest
from drlctl.runtime.node.machine import NodeMachine

STALL_S = 0.2
"""A server does not answer if it is lost, or if its acknowledgement is this late."""
HOPE_S = 30.0
"""Nothing waits for a server that has been silent for longer."""
LAST_SHARE = 0.1
"""Share of its deadline that a request has left when it stops waiting."""


class WaitingRoom:
    """The waiting requests of a device, the oldest first."""

    def __init__(self, node: NodeMachine, hedging: Hedging) -> None:
        self._node = node
        self._hedging = hedging
        self._requests: deque[DeviceRequest] = deque()

    def keep(self, request: DeviceRequest, at_s: float) -> bool:
        """Let a request wait if nobody could answer it now. Returns whether it does."""
        if must_wait := self._must_wait(request, at_s):
            self._requests.append(request)
        return must_wait

    def take(self, at_s: float) -> DeviceRequest | None:
        """The next request that should be decided now."""
        while self._requests and not self._must_wait(self._requests[0], at_s):
            request = self._requests.popleft()
            if self._node.pipeline.tasks.get(request.task.request_id) is request.task:
                return request
        return None

    @property
    def next_tick_at_s(self) -> float:
        """When the oldest request stops waiting at the latest."""
        return _find_end_s(self._requests[0]) if self._requests else math.inf

    def _must_wait(self, request: DeviceRequest, at_s: float) -> bool:
        servers = [peer.connection for peer in self._node.peers.routes]
        if at_s >= _find_end_s(request) or any(server.takes_work and server.overdue_s(at_s) < STALL_S for server in servers):
            return False
        has_hope = any(server.last_telemetry and at_s - server.heartbeat.heard_at_s < HOPE_S for server in servers)
        return has_hope and not self._hedging.would_admit(request.task, at_s)


def _find_end_s(request: DeviceRequest) -> float:
    return request.task.expires_at_s - LAST_SHARE * request.submit.deadline_s
