"""Limits the losses of a request.

Its caller may demand an exact response, and the owner may cap the share of degraded ones.

The cap is counted over `goals.period_s`. A request with a degraded attempt holds a place under the
cap until it ends. Whether a request needs a degraded response is part of the action mask
(envs/cost/degradation.py).
"""

from __future__ import annotations

from drlctl.runtime.core import accounts
from drlctl.runtime.core.device.ledger import Ledger
from drlctl.runtime.core.device.request import DeviceRequest
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.node_spec import Plan
from drlctl.runtime.messages.common import LossLevel


class LossLimiter:
    """Tells which losses each request of a device accepts, and counts the degraded responses."""

    def __init__(self, node: NodeMachine, ledger: Ledger) -> None:
        self._holders: set[DeviceRequest] = set()
        """The unfinished requests that may end with a degraded response."""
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
        num_degraded = balance.degraded.total + len(self._holders) + 1
        num_responses = balance.responses.total + 1
        if num_degraded <= cap * num_responses:
            return LossLevel.DEGRADED
        return LossLevel.NAMED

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
            is_degraded = request in self._holders and bool(request.losses)
            accounts.count_response(self._ledger.balance, is_degraded=is_degraded)
            if is_degraded and goals.max_degraded < 1:
                self._ledger.has_news = True  # save it, so that a power cut does not renew the cap

        self._holders.discard(request)
