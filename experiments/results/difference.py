"""The difference in cost between two policies on the same requests."""

from __future__ import annotations

from typing import Literal

import msgspec

from drlctl.experiments.results.stats import Estimate, paired_difference, paired_saving

USELESS = 100
"""An interval of costs whose limits differ by more than this factor says nothing."""
TOO_FEW = "too few seeds"


class Difference(msgspec.Struct, frozen=True, kw_only=True):
    """The cost of a policy minus that of another one, with 95 % intervals."""

    absolute: Estimate
    """Per request."""
    relative: Estimate | None
    """As a share of the other policy's cost; None if a mean cost is not above 0, as the value of a training job can make it.

    Expensive episodes are expensive for both policies, so this interval is shorter, and decides which policy is cheaper."""

    @property
    def verdict(self) -> Literal["cheaper", "dearer", "unclear"]:
        """Whether the policy is cheaper than the other one; unclear if the interval contains 0."""
        return "cheaper" if self._shown.high < 0 else "dearer" if self._shown.low > 0 else "unclear"

    @property
    def text(self) -> str:
        """`-14.4%`, or `-0.045` without a relative difference."""
        return self._write(self._shown.mean)

    @property
    def interval(self) -> str:
        """`-22.0% to -5.5%`, or `TOO_FEW`."""
        if self.relative is not None and (1 + self.relative.low) * USELESS < 1 + self.relative.high:
            return TOO_FEW
        return f"{self._write(self._shown.low)} to {self._write(self._shown.high)}"

    @property
    def phrase(self) -> str:
        """`-14.4% (95 % interval -22.0% to -5.5%)`."""
        return f"{self.text} ({self.interval if self.interval == TOO_FEW else f'95 % interval {self.interval}'})"

    @property
    def _shown(self) -> Estimate:
        return self.relative or self.absolute

    def _write(self, value: float) -> str:
        return f"{value:+.3f}" if self.relative is None else f"{value:+.1%}"


def cost_difference(costs: dict[tuple[int, int], float], others: dict[tuple[int, int], float]) -> Difference | None:
    """The difference over the common requests, given (seed, request_id) -> cost; None if there are none."""
    absolute, saving = paired_difference(costs, others), paired_saving(costs, others)
    return Difference(absolute=absolute, relative=-saving if saving is not None else None) if absolute is not None else None
