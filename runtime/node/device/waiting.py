"""Requests that wait on the device until a machine has room for them.

A request in a server's queue cannot move, and the end of a long queue is hard to predict. So while all machines are full or away,
further requests stay undecided. The policy does not run for those that find no room. A refused request may wait too, once.
This is called late binding. Source: Ousterhout et al., Sparrow, SOSP 2013.

The requests of episodes never wait, because an agent gets them in the order of their arrival. So the simulators do not model this.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Iterable, Iterator, Mapping
from typing import Literal, NamedTuple

from msgspec.structs import replace

from drlctl.runtime.messages import Decision
from drlctl.runtime.node.device.hedging import Hedging
from drlctl.runtime.node.device.request import DeviceRequest, expect_backlogs
from drlctl.runtime.node.machine import NodeMachine
from drlctl.runtime.protocol.peers.table import Peer
from drlctl.runtime.protocol.task import Failed

STALL_S = 0.2
"""A server is away if it is lost, or if its acknowledgement is this late."""
LONG_OUTAGE_S = 30.0
"""No request waits for a server that has been silent for longer."""
ROOM_SLACK = 0.55
"""A machine has room if the wait there takes at most this share of the request's slack. Admission control allows more.

With 0.7, the overloaded server of benchmarks/busy_site computed answers that came too late."""
LAST_SHARE = 0.1
"""Share of its deadline that a request has left when it stops waiting at the latest."""
MAX_WAITING = 32
"""Further requests are decided at once, because each answer makes the device look at all that wait."""

Room = Literal["now", "later", "never"]


class Place(NamedTuple):
    """The times of a request on one machine, if that computes the fastest allowed variant alone."""

    wait_s: float
    """Infinite if nobody knows when the machine will take the request."""
    needed_s: float
    """Time for computing and for the links. The time left minus this is the request's slack."""


class WaitingRequest(NamedTuple):
    """A request as it was when its wait began."""

    request: DeviceRequest
    refusal: Failed | None
    """None if it is undecided."""
    until_s: float


def find_room(places: Iterable[Place], left_s: float) -> Room:
    """When a request with this time left finds room. "never": it would be late even if all queues were empty."""
    room: Room = "never"
    for wait_s, needed_s in places:
        if wait_s <= ROOM_SLACK * (left_s - needed_s):
            return "now"
        if needed_s < left_s:
            room = "later"
    return room


class WaitingRoom:
    """Holds requests until a machine has room. `requests`: the device's unfinished requests."""

    def __init__(self, node: NodeMachine, requests: Mapping[int, DeviceRequest], hedging: Hedging) -> None:
        self._node = node
        self._requests = requests
        self._hedging = hedging
        self._waiting: dict[int, WaitingRequest] = {}
        self.next_tick_at_s = math.inf
        """When the first wait ends at the latest."""

    def keep(self, request: DeviceRequest, at_s: float, refusal: Failed | None = None) -> bool:
        """Let a request wait if no machine has room for it yet. Returns whether it does."""
        task = request.task
        until_s = task.expires_at_s - LAST_SHARE * request.submit.deadline_s
        if at_s >= until_s or len(self._waiting) >= MAX_WAITING or not self._node.identity.tenancy.admission:
            return False
        room = find_room(self._list_places(request, at_s), task.expires_at_s - at_s)
        # A refusal despite room shows that the estimates are off. Other requests may be the cause, and will end.
        doubts_room = refusal and len(self._requests) > 1
        if room == "never" or (room == "now" and not doubts_room):
            return False
        # The copy keeps the load of the refused decision, which `clear_load` removes from the request.
        self._waiting[task.request_id] = WaitingRequest(copy.copy(request) if refusal else request, refusal, until_s)
        self.next_tick_at_s = min(self.next_tick_at_s, until_s)
        task.state = "ready"
        request.clear_load()
        self._node.pipeline.hold(task)
        return True

    def forget(self, request_id: int) -> None:
        """End the wait of a request, if it waits."""
        if self._waiting.pop(request_id, None) is not None:
            self.next_tick_at_s = min((each.until_s for each in self._waiting.values()), default=math.inf)

    def take_all(self, at_s: float, *, newest_first: bool) -> Iterator[tuple[WaitingRequest, bool]]:
        """The requests whose wait is over, and whether each has room. Carry out the decision of one before taking the next."""
        known: dict[object, list[Place]] = {}  # undecided requests of one model and tenant have the same places
        for waiting in sorted(self._waiting.values(), key=lambda each: each.until_s, reverse=newest_first):
            task = waiting.request.task
            kind = task.request_id if waiting.refusal else (task.hosted, task.tenant)
            if kind not in known:
                known[kind] = list(self._list_places(waiting.request, at_s))
            room = find_room(known[kind], task.expires_at_s - at_s) if at_s < waiting.until_s else "never"
            if room == "now":
                known.clear()  # this request will take some of the room
            if room != "later":
                self.forget(task.request_id)
                yield waiting, room == "now"

    def _list_places(self, request: DeviceRequest, at_s: float) -> Iterator[Place]:
        """The place on the device, then those on the servers of each route."""
        task = request.task
        scheduler = self._node.scheduler
        fastest = self._hedging.get_backups(task.hosted)[-1]
        wait_s = scheduler.estimate_wait_s(task.tenant, at_s)
        # As in admission control, an idle device may try whether it has become faster.
        pace = scheduler.pace.estimate(at_s) if wait_s or request.was_refused else scheduler.pace.estimate_least(at_s)
        yield Place(wait_s, pace * scheduler.estimate_s(task.hosted, fastest))
        for peer in self._node.peers.routes:
            up = peer.connection
            if up.takes_work and up.compute_overdue_s(at_s) < STALL_S:
                yield from self._list_servers(peer, request, fastest, at_s)
            elif up.last_telemetry and at_s - up.heartbeat.heard_at_s < LONG_OUTAGE_S:
                yield Place(math.inf, 0.0)  # the server is away, but may be back in time

    def _list_servers(self, peer: Peer, request: DeviceRequest, fastest: Decision, at_s: float) -> Iterator[Place]:
        """The places on one route. They are optimistic until the request is refused, because the policy may find a faster decision.

        A codec may shrink its input, its tenant may pass the work of others, and an idle server may have become faster.
        """
        task = request.task
        scheduler = self._node.scheduler
        up = peer.connection
        backlogs_s = expect_backlogs(up, request, self._requests.values(), at_s)
        own = [each for each in self._requests.values() if each.above_s and each.task.tenant == task.tenant]
        for node in up.last_telemetry:
            index = int(node.tier == "cloud")  # backlogs and loads are pairs: (edge, cloud)
            decision = replace(fastest, cuts=(0, 0 if node.tier == "cloud" else fastest.cuts[1]))
            above_s = scheduler.estimate_time_above_s(task.hosted, decision, up)
            if request.was_refused:
                sending_s = up.estimate_sending_s(request.uplink_bytes or task.input_bytes, at_s)
                backlog_s = backlogs_s[index]
                above_s = max(above_s, scheduler.expect_loads_above(task.hosted, decision, up)[index])
            else:
                sending_s = 0.0
                backlog_s = min(backlogs_s[index], sum(each.above_s[index] for each in own))
            # A server may refuse for lack of space. So it gets that request again only when it runs out of this device's work.
            if (peer.name, node.tier) in request.failed_on and len(peer.held) > node.cores:
                backlog_s = math.inf
            # The request waits for the link or for the server, whose backlog shrinks while messages are on their way.
            yield Place(max(up.wait_s(at_s), backlog_s - sending_s - 2 * up.estimate.delay_s), sending_s + above_s)
