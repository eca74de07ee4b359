"""Limits the losses of a request.

Its caller may demand an exact response, and the owner may cap the share of degraded ones.

The cap is counted over `goals.period_s`. A request with a degraded attempt holds a place under the
cap until it ends. Whether a request needs a degraded response is part of the action mask
(envs/cost/degradation.py).

A frame that a client answers with carried boxes is a degraded response too, but no request. So a
stream gets credits for such frames, which hold places under the cap until it reports their use.
"""

from __future__ import annotations

from typing import NamedTuple

from drlctl.runtime.core import accounts
from drlctl.runtime.core.device.ledger import Ledger
from drlctl.runtime.core.device.request import DeviceRequest
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.node_spec import Plan
from drlctl.runtime.messages.common import LossLevel
from drlctl.runtime.messages.requests import MAX_CARRY_CREDITS

SPARE_CREDITS = 4
"""Under a cap, a stream may hold this many credits, and twice as many as it has just used."""
CREDIT_S = 5.0
"""The credits of a stream that is silent for this long are free again. It carries for less."""
GROWTH, MAX_EXTENSION_S = 1.5, 2.0
"""The time for a request whose response is carried grows by this factor, up to this much more.

Small steps keep the policy from spending the time on a larger request.
"""


class _Credits(NamedTuple):
    num_unused: int
    until_s: float


class LossLimiter:
    """Tells which losses each request of a device accepts, and counts the degraded responses."""

    def __init__(self, node: NodeMachine, ledger: Ledger) -> None:
        self._holders: set[DeviceRequest] = set()
        """The unfinished requests that may end with a degraded response."""
        self._credits: dict[tuple[int, str], _Credits] = {}
        """By client and stream, if there is a cap."""
        self._node = node
        self._ledger = ledger

    def find_max_loss(self, request: DeviceRequest) -> LossLevel:
        """The highest level that a request's next attempt may have."""
        if request.wants_exact:
            return LossLevel.EXACT
        cap = self._node.limits.goals.max_degraded
        if cap == 1 or request in self._holders:
            return LossLevel.DEGRADED

        # Would the cap hold if this request, and all that hold a place, ended degraded?
        balance = self._ledger.balance
        num_degraded = balance.degraded.total + self._count_held() + 1
        num_responses = balance.responses.total + 1
        if num_degraded <= cap * num_responses:
            return LossLevel.DEGRADED
        return LossLevel.NAMED

    def _count_held(self) -> int:
        return len(self._holders) + sum(each.num_unused for each in self._credits.values())

    def may_be_carried(self, request: DeviceRequest) -> bool:
        """Whether the request's client will carry its response to other frames."""
        is_offered = request.submit.num_carried is not None and not request.wants_exact
        return is_offered and bool(self._node.limits.allowance.degrades)

    def extend_deadline(self, request: DeviceRequest, at_s: float) -> bool:
        """Give more time to a request that misses its deadline, if its response is carried.

        That response is useful for as long as it is fresh. As late work it would starve behind
        other cameras, and would be exact at any cost.
        """
        began_at_s = request.arrived_at_s - request.submit.waited_s
        allowed_s = GROWTH * (max(request.due_at_s, at_s) - began_at_s)
        longest_s = min(request.deadline_s + MAX_EXTENSION_S, request.expires_at_s - began_at_s)
        if not self.may_be_carried(request) or not 0 < allowed_s < longest_s:
            return False

        request.due_at_s = began_at_s + allowed_s
        return True

    def grant_carrying(self, request: DeviceRequest, at_s: float) -> int | None:
        """Count the carried frames that a request reports, and return its stream's new credits."""
        self._credits = {key: each for key, each in self._credits.items() if each.until_s > at_s}
        if not self.may_be_carried(request):
            return None

        balance = self._ledger.balance
        num_used = request.submit.num_carried or 0
        accounts.count_response(balance, is_degraded=True, count=num_used)
        cap = self._node.limits.goals.max_degraded
        if cap == 1:
            return MAX_CARRY_CREDITS

        self._ledger.has_news |= num_used > 0
        stream = request.caller.number, request.submit.stream
        num_kept = max(0, self._credits.pop(stream, _Credits(0, 0.0)).num_unused - num_used)
        num_taken = balance.degraded.total + self._count_held() + num_kept
        num_free = int(cap * balance.responses.total - num_taken)
        num_wanted = min(SPARE_CREDITS + 2 * num_used, MAX_CARRY_CREDITS) - num_kept
        num_granted = max(0, min(num_free, num_wanted))
        if num_kept + num_granted:
            self._credits[stream] = _Credits(num_kept + num_granted, at_s + CREDIT_S)
        return num_granted

    def reserve(self, request: DeviceRequest, plan: Plan) -> None:
        """Hold a place under the cap, if the plan is degraded and not the client's own."""
        if not plan.losses or request.submit.decision is not None:
            return
        if request.hosted.classify(plan.decision) == LossLevel.DEGRADED:
            self._holders.add(request)

    def count(self, request: DeviceRequest) -> None:
        """Count the response of a request that has ended.

        Audits, and experiments on a site, do not count.
        """
        goals = self._node.limits.goals
        is_audit = not request.sender
        is_experiment = request.caller.has_episode and self._node.is_on_site
        if goals.degrade and request.response is not None and not is_audit and not is_experiment:
            is_degraded = request in self._holders and _may_be_degraded(request)
            accounts.count_response(self._ledger.balance, is_degraded=is_degraded)
            if is_degraded and goals.max_degraded < 1:
                self._ledger.has_news = True  # save it, so that a power cut does not renew the cap

        self._holders.discard(request)


def _may_be_degraded(request: DeviceRequest) -> bool:
    """Whether a response is lossy, other than by a choice that the owner allows at any time."""
    computed = request.computed
    if not request.losses or computed is None or computed.is_first_step:
        return bool(request.losses)
    return request.hosted.classify(computed.plan.decision) >= LossLevel.DEGRADED
