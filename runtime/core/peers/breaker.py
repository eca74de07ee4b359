"""Circuit breakers, with which a device avoids failing tiers for a while.

    closed --- the tier is lost, or MAX_FAILURES requests in a row fail there ---> open: policies see the tier as unreachable
    open   --- after each pause; each failure doubles it, up to LONGEST_PAUSE_S --> one request may try the tier
    open   --- a reply, or a report that is newer than the loss ----------------> closed

A tier that reports itself as sick is avoided without probes, until it reports otherwise.

Source: Nygard, Release It!, 2nd edition, 2018 (circuit breaker).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from drlctl.runtime.messages import NodeTelemetry, Tier

MAX_FAILURES = 3
"""Failed requests in a row after which a tier is avoided."""
FIRST_PAUSE_S = 0.1
LONGEST_PAUSE_S = 1.0


@dataclass(slots=True)
class Breaker:
    """The circuit breaker of one tier."""

    num_failed: int = 0
    """Failed requests since the last reply."""
    is_lost: bool = False
    opened_at_s: float = 0.0
    pause_s: float = 0.0
    """0 while it is closed."""
    retry_at_s: float = 0.0


class Breakers:
    """The breakers of a peer and of the upstream tiers."""

    def __init__(self) -> None:
        self._breakers: dict[Tier, Breaker] = {}
        """Breakers of the tiers where requests have failed since the last reply."""
        self.sick: list[Tier] = []
        """The tiers that were sick in the latest report."""

    def note_failure(self, tier: Tier, at_s: float, *, is_lost: bool = False) -> None:
        """A request failed on the tier. `is_lost`: because the tier is gone."""
        breaker = self._breakers.setdefault(tier, Breaker())
        breaker.num_failed += 1
        if is_lost or breaker.num_failed >= MAX_FAILURES:
            breaker.pause_s = min(2 * breaker.pause_s, LONGEST_PAUSE_S) or FIRST_PAUSE_S
            breaker.is_lost = is_lost
            breaker.opened_at_s = at_s
            breaker.retry_at_s = at_s + breaker.pause_s

    def note_response(self, tiers: Iterable[Tier]) -> None:
        """A request was answered with the help of these tiers."""
        for tier in tiers:
            self._breakers.pop(tier, None)

    def note_reports(self, nodes: Sequence[NodeTelemetry], at_s: float) -> None:
        """Note the sick tiers, and close the breaker of each lost tier that has reported since."""
        self.sick = [node.tier for node in nodes if node.is_sick]
        if self._breakers:
            for node in nodes:
                breaker = self._breakers.get(node.tier)
                if (
                    breaker is not None
                    and breaker.is_lost
                    and at_s - node.age_s > breaker.opened_at_s
                ):
                    del self._breakers[node.tier]

    def list_avoided(self, at_s: float) -> list[Tier]:
        """Tiers that the next request should not use.

        An open breaker lets one request pass after each pause.
        """
        avoided = self.sick.copy()
        for tier, breaker in self._breakers.items():
            if tier in self.sick:
                continue
            if breaker.pause_s and at_s < breaker.retry_at_s:
                avoided.append(tier)
            else:
                breaker.retry_at_s = at_s + breaker.pause_s
        return avoided
