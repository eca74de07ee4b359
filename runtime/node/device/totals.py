"""Totals of a device's ended requests: by decision, and by latency."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter

from drlctl.runtime.messages import LATENCY_BOUNDS_S, TIERS, DecidedBy, DecisionCount, LatencyCounts, Status
from drlctl.runtime.node.device.request import DeviceRequest

_Kind = tuple[str, str, int, tuple[bool, bool, bool], DecidedBy, Status]
"""Model, variant, exit, the tiers that compute, who decided, and how the request ended."""
MAX_KINDS = 300
"""Clients may choose decisions, so without a limit they could fill memory, messages and the monitoring system. Further kinds count as
requests of the variant `other`, without a place."""


class EndedRequests:
    """Counts each request once, when it ends."""

    def __init__(self) -> None:
        self._kinds: Counter[_Kind] = Counter()
        self._latencies = [0] * (len(LATENCY_BOUNDS_S) + 1)
        self._total_s = 0.0

    def add(self, request: DeviceRequest, status: Status, latency_s: float) -> None:
        """Count a request that has ended."""
        if (decision := request.task.decision) is not None:
            kind = (decision.model, decision.variant, decision.exit, request.computes_on, request.decided_by, status)
            if len(self._kinds) >= MAX_KINDS and kind not in self._kinds:
                kind = (decision.model, "other", 0, (False, False, False), request.decided_by, status)
            self._kinds[kind] += 1
        if status == "ok":
            self._latencies[bisect_left(LATENCY_BOUNDS_S, latency_s)] += 1
            self._total_s += latency_s

    def decisions(self) -> tuple[DecisionCount, ...]:
        """As in StatusReport."""
        return tuple(
            DecisionCount(
                model=model,
                variant=variant,
                exit=exit,
                place="+".join(tier for tier, computes in zip(TIERS, computes_on, strict=True) if computes),
                decided_by=decided_by,
                status=status,
                num_requests=number,
            )
            for (model, variant, exit, computes_on, decided_by, status), number in self._kinds.items()
        )

    def latencies(self) -> LatencyCounts:
        """As in StatusReport."""
        return LatencyCounts(numbers=tuple(self._latencies), total_s=self._total_s)
