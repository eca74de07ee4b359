"""Circuit breakers, with which a device avoids failing tiers for a while.

A breaker opens when its tier is lost, or when MAX_FAILURES requests in a row fail there. Policies
then see the tier as unreachable. After each pause, one request may try the tier, and each failure
doubles the pause, up to LONGEST_PAUSE_S. The breaker closes with a response, or with a report that
is newer than the loss.

A tier that reports itself as sick is avoided without probes, until it reports otherwise.

Source: Nygard, Release It!, 2nd edition, 2018 (circuit breaker).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from drlctl.runtime.messages import NodeTelemetry, Tier

# The tuning constants are judgements, and do not come from measurements.
MAX_FAILURES = 3
"""The number of failed requests in a row after which a tier is avoided.

One failure may be due to its input. Three in a row point to the tier, and cost few requests.
"""
FIRST_PAUSE_S = 0.1
"""How long a tier is avoided at first.

It is one default heartbeat period, so that a brief fault costs little. A lasting one reaches the
longest pause after four more failures.
"""
LONGEST_PAUSE_S = 1.0
"""The longest pause between two requests that try a failing tier.

A tier that has recovered may stay unused for this long. A shorter pause risks more requests on a
tier that is still broken.
"""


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
                reported_at_s = at_s - node.age_s
                if breaker is not None and breaker.is_lost and reported_at_s > breaker.opened_at_s:
                    del self._breakers[node.tier]

    def avoids(self, tier: Tier, at_s: float) -> bool:
        """Whether `list_avoided` would name a tier. Asking lets no request pass."""
        breaker = self._breakers.get(tier)
        is_open = breaker is not None and breaker.pause_s > 0 and at_s < breaker.retry_at_s
        return is_open or tier in self.sick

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
