"""Hedged requests: a device computes a request itself while the answer from above is overdue. The first of the two answers counts.

    sent ............ answer expected ............ the device begins ............ last moment to begin ... deadline
                                       <- half ->                     <- half ->

The device's own computation is called the backup. It may use a faster variant or exit, if the owner allows that loss.
So a request is answered in time although an outage begins while it is on the link.
Source: Dean and Barroso, The tail at scale, Communications of the ACM 56(2), 2013.

A cascade has its backup already: the unsure answer of its first model. It waits for the next model until just before the deadline.
That answer is `task.unsure`. A `Task` is the state of one request on this node, and `task.hosted` is its model.

The device's state machine calls `watch_sent` when it sends a request up, and `take_overdue` after each event.
The compiled simulator compiles the functions that take only numbers.
"""

from __future__ import annotations

import copy
import itertools
import math
from collections.abc import Mapping, Sequence

from drlctl.runtime.artifacts.losses import DEFAULT_ALLOWANCE, Allowance
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.messages import Decision
from drlctl.runtime.node.device.request import DeviceRequest, expect_backlogs
from drlctl.runtime.node.machine import NodeMachine
from drlctl.runtime.protocol.admission import compute_max_wait_s
from drlctl.runtime.protocol.identity import HostedModel
from drlctl.runtime.protocol.task import Task

LEAST_ACCURACY_SHARE = 0.8
"""A backup is at least this accurate, relative to the best variant."""
RESERVE = 1.25
"""Factor on the expected time of the backup, for decoding and for a device that is slower than expected."""
ANSWERING_S = 0.01
"""Time before the deadline at which a cascade stops waiting. Timers are late, and the answer must still reach the client."""


def decide_device_only(manifest: Manifest) -> Decision:
    """The decision for the full variant on the device, with the last exit that it has."""
    return _decide_on_device(manifest, manifest.full_variant, manifest.find_largest_segment("device")[2])


def list_backup_decisions(manifest: Manifest, allowance: Allowance = DEFAULT_ALLOWANCE) -> tuple[Decision, ...]:
    """The allowed variants and exits on the device, from the most accurate to the fastest. Without accuracies: the whole network."""
    accuracies = {
        _decide_on_device(manifest, name, exit): accuracy
        for name, info in sorted(manifest.variants.items())
        for exit, accuracy in enumerate(info.accuracy.get("validation", ()))
        if exit <= decide_device_only(manifest).exit and allowance.allows(manifest, _decide_on_device(manifest, name, exit))
    }
    times_s = {decision: time_s for decision in accuracies if (time_s := manifest.expected_s(decision, "device")) < math.inf}
    backups: list[Decision] = []
    for each in sorted(times_s, key=lambda each: (-accuracies[each], times_s[each])):
        # Each further backup must be faster than the one before it, and nearly as accurate as the first.
        if not backups or (times_s[each] < times_s[backups[-1]] and accuracies[each] >= LEAST_ACCURACY_SHARE * accuracies[backups[0]]):
            backups.append(each)
    return tuple(backups) or (decide_device_only(manifest),)


def choose_backup(times_s: Sequence[float], wait_s: float, left_s: float) -> int:
    """Index of the first backup that needs at most half of the time left, else of the fastest. Other requests may be overdue too."""
    for index in range(len(times_s)):
        if wait_s + times_s[index] <= left_s / 2:
            return index
    return len(times_s) - 1


def _decide_on_device(manifest: Manifest, variant: str, exit: int) -> Decision:
    end = manifest.exit_ends[exit]
    return Decision(model=manifest.model, variant=variant, cuts=(end, end), exit=exit)


def choose_hedge_at_s(expected_at_s: float, backup_s: float, expires_at_s: float) -> float:
    """When the device should begin its backup; infinite if even the fastest backup would have to begin before the answer is overdue."""
    latest_s = expires_at_s - RESERVE * backup_s
    if expected_at_s < latest_s:
        return (expected_at_s + latest_s) / 2
    return math.inf


def may_begin(wait_s: float, backup_s: float, left_s: float) -> bool:
    """Whether the backup would be in time after this wait."""
    return wait_s <= compute_max_wait_s(left_s - RESERVE * backup_s)


class Hedging:
    """Watches the device's unfinished `requests` for overdue answers. If `hedges` is false, it watches only cascades."""

    def __init__(self, node: NodeMachine, requests: Mapping[int, DeviceRequest], *, hedges: bool) -> None:
        self.hedges = hedges
        self._node = node
        self._requests = requests
        self._backups: dict[tuple[str, Allowance], tuple[Decision, ...]] = {}
        self.next_tick_at_s = math.inf
        """The earliest time at which an answer can become overdue."""

    def decide_backup(self, task: Task, at_s: float) -> Decision:
        """The decision with which the device computes a request that should have been answered from above."""
        if task.unsure is not None and task.decision is not None:
            return _decide_on_device(task.hosted.manifest, task.decision.variant, 0)
        wait_s = self._node.scheduler.estimate_wait_s(task.tenant, at_s)
        return self.get_backups(task.hosted)[choose_backup(self._estimate_times_s(task.hosted), wait_s, task.expires_at_s - at_s)]

    def has_time(self, task: Task, at_s: float) -> bool:
        """Whether the device could still answer a request itself."""
        wait_s = self._node.scheduler.estimate_wait_s(task.tenant, at_s)
        return may_begin(wait_s, self._estimate_times_s(task.hosted)[-1], task.expires_at_s - at_s)

    def may_try(self, request: DeviceRequest, at_s: float) -> bool:
        """Whether the device should compute a refused request itself. If it is idle, an application's request needs no time reserve."""
        task = request.task
        if request.is_of_application and not self._node.scheduler.backlog_s(at_s):
            return at_s + self._estimate_times_s(task.hosted)[-1] <= task.expires_at_s
        return self.has_time(task, at_s)

    def get_backups(self, hosted: HostedModel) -> tuple[Decision, ...]:
        """The model's backups under its present allowance, the fastest last."""
        allowance = hosted.allowance
        if (hosted.key, allowance) not in self._backups:
            self._backups[hosted.key, allowance] = list_backup_decisions(hosted.manifest, allowance)
        return self._backups[hosted.key, allowance]

    def _estimate_times_s(self, hosted: HostedModel) -> list[float]:
        """Seconds of each backup at the device's recent speed. The fastest is the last."""
        scheduler = self._node.scheduler
        return [scheduler.pace.last * scheduler.estimate_s(hosted, decision) for decision in self.get_backups(hosted)]

    def watch_sent(self, request: DeviceRequest, at_s: float) -> None:
        """Start to watch a request that was sent on the uplink. A request that came with its client's decision is not hedged."""
        task = request.task
        up = self._node.peers.find_connection(task)
        if task.unsure is not None:
            self._watch(request, task.expires_at_s - ANSWERING_S)
            return
        if not self.hedges or request.submit.decision is not None or up is None or task.decision is None:
            return
        # The request waits for the uplink, for each server on which it computes, and for its answer's way down.
        backlogs_s = expect_backlogs(up, request, self._requests.values(), at_s)
        wait_s = up.wait_s(at_s) + sum(itertools.compress(backlogs_s, request.computes_on[1:]))
        wait_s += up.list_link_views(at_s)[0].expect_answer_s(request.answer_bytes)
        expected_at_s = at_s + wait_s + self._node.scheduler.estimate_time_above_s(task.hosted, task.decision, up)
        self._watch(request, choose_hedge_at_s(expected_at_s, self._estimate_times_s(task.hosted)[-1], task.expires_at_s))

    def _watch(self, request: DeviceRequest, until_s: float) -> None:
        request.hedge_at_s = until_s
        self.next_tick_at_s = min(self.next_tick_at_s, until_s)

    def stop_watching(self, request: DeviceRequest) -> None:
        """Stop watching a request that has ended, so that the device does not wake up for it."""
        if request.hedge_at_s == self.next_tick_at_s < math.inf:
            self.next_tick_at_s = min((each.hedge_at_s for each in self._requests.values()), default=math.inf)

    def take_overdue(self, at_s: float) -> DeviceRequest | None:
        """The next request that the device should compute now. A copy of it, `request.overdue`, goes on waiting for the answer."""
        while self.next_tick_at_s <= at_s:
            request = min(self._requests.values(), key=lambda each: each.hedge_at_s, default=None)
            self.next_tick_at_s = request.hedge_at_s if request is not None else math.inf
            if request is None or self.next_tick_at_s > at_s:
                break
            request.hedge_at_s = math.inf
            task = request.task
            if task.unsure is not None:
                return request
            if task.state == "above" and self.has_time(task, at_s):
                self._keep_waiting(request)
                return request
        return None

    def _keep_waiting(self, request: DeviceRequest) -> None:
        """Split a request in two: the original computes the backup, and a copy takes its place at the peer."""
        request.overdue = waiting = copy.copy(request)
        waiting.task = copy.copy(request.task)
        waiting.task.state = "overdue"
        for peer in self._node.peers.active:
            if request.task.request_id in peer.held:
                peer.held[request.task.request_id] = waiting.task
