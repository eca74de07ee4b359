"""Refused requests that get a second chance if a server runs out of work.

Admission control predicts the wait behind a whole queue, with a reserve. After a burst, the server is often done sooner.
A server has run out of work if it has at most one request of this device for each core. The simulators do not model this.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Mapping
from typing import NamedTuple

from msgspec.structs import replace

from drlctl.runtime.node.device.request import DeviceRequest, expect_backlogs
from drlctl.runtime.node.device.waiting import find_end_s
from drlctl.runtime.node.machine import NodeMachine
from drlctl.runtime.protocol.peers.connection import Connection
from drlctl.runtime.protocol.task import Failed

MAX_STANDING_BY = 4
"""Largest number of requests on standby. A further one displaces the one with the least time, so a heavy overload is reported sooner."""


class Refused(NamedTuple):
    """A request as it was when it was refused, and the refusal."""

    request: DeviceRequest
    failed: Failed


class Standby:
    """Holds refused requests until a server has time for them. `requests`: the device's unfinished requests."""

    def __init__(self, node: NodeMachine, requests: Mapping[int, DeviceRequest]) -> None:
        self._node = node
        self._requests = requests
        self._refused: dict[int, Refused] = {}
        self.next_tick_at_s = math.inf
        """When the first wait ends. A request waits until shortly before its deadline (`find_end_s`)."""

    def keep(self, request: DeviceRequest, failed: Failed, at_s: float) -> bool:
        """Let a request stand by once, if servers have other requests of this device. Returns whether it does."""
        if failed.status != "overload" or request.has_stood_by or request.overdue is not None:  # `overdue`: the device hedges it
            return False
        if at_s >= find_end_s(request) or not self._awaits_answers():
            return False
        self._refused[request.task.request_id] = Refused(copy.copy(request), failed)
        self.next_tick_at_s = min(self.next_tick_at_s, find_end_s(request))
        request.has_stood_by = True
        # The request stays on the device, and no longer counts as load on a server or a link.
        request.task.state = "ready"
        request.clear_load()
        self._node.pipeline.hold(request.task)
        return True

    def forget(self, request_id: int) -> None:
        """Take a request off standby, because it has ended or is decided again."""
        if self._refused.pop(request_id, None) is not None:
            self.next_tick_at_s = min((find_end_s(each.request) for each in self._refused.values()), default=math.inf)

    def find_next(self, at_s: float) -> tuple[Refused, bool] | None:
        """The next request whose wait is over, and whether a server has time for it. The caller must `forget` it.

        True: it may be decided again; the latest refusal is tried first. False: it fails with its refusal, because too many wait, its time
        is up, or no server has a request of this device any more.
        """
        if not self._refused:
            return None
        for peer in self._node.peers.routes:
            up = peer.connection
            # `peer.held`: this device's requests that the route has now. The first telemetry is that of the route's nearest server.
            if up.takes_work and up.last_telemetry and len(peer.held) <= up.last_telemetry[0].cores:
                for refused in reversed(self._refused.values()):
                    if self._has_time(up, refused.request, at_s):
                        return refused, True
        if len(self._refused) > MAX_STANDING_BY or at_s >= self.next_tick_at_s or not self._awaits_answers():
            return min(self._refused.values(), key=lambda each: find_end_s(each.request)), False
        return None

    def _awaits_answers(self) -> bool:
        return any(peer.held for peer in self._node.peers.routes)

    def _has_time(self, up: Connection, request: DeviceRequest, at_s: float) -> bool:
        """Whether the request would meet its deadline if the edge of this route computed all of it."""
        task = request.task
        assert task.decision is not None, "a request is refused after its decision"
        on_edge = replace(task.decision, cuts=(0, task.hosted.manifest.end(task.decision)))
        link_s = up.wait_s(at_s) + up.estimate_sending_s(request.uplink_bytes or task.input_bytes, at_s)
        backlog_s = expect_backlogs(up, request, self._requests.values(), at_s)[0]
        return at_s + max(link_s, backlog_s) + self._node.scheduler.estimate_time_above_s(task.hosted, on_edge, up) < task.expires_at_s
