"""The difference between an arm and a reference on the same requests.

An arm is a policy, or one setting of a study.
"""

from __future__ import annotations

from typing import Literal

import msgspec

from drlctl.experiments.results.columns import Results, pair_arms
from drlctl.experiments.results.stats import Estimate, estimate_mean, estimate_saving

USELESS = 100
"""The interval of a cost ratio is uninformative if its limits differ by more than this factor."""
TOO_FEW = "too few seeds"
DECIMALS = 3
"""A difference is written and judged with this precision: 0.001, or 0.1%."""
ALMOST_0 = 1e-12
"""Least ratio of two costs. The lower limit of a very long interval may be rounded to 0."""


class Difference(msgspec.Struct, frozen=True, kw_only=True):
    """The mean of an arm minus that of the reference, with 95 % intervals."""

    absolute: Estimate
    """The difference per request, in the unit of the column."""
    relative: Estimate | None
    """As a share of the reference's mean.

    It is None if a mean is not above 0, as the value of a training job can make it. Expensive
    episodes are expensive for both policies, so this interval is shorter, and decides which policy
    is cheaper.
    """

    @property
    def verdict(self) -> Literal["cheaper", "dearer", "unclear"]:
        """Whether the policy is cheaper than the reference.

        It is unclear if the interval contains 0 as it is written, so a difference of 0.0% is a tie.
        """
        if round(self._shown.high, DECIMALS) < 0:
            return "cheaper"
        if round(self._shown.low, DECIMALS) > 0:
            return "dearer"
        return "unclear"

    @property
    def text(self) -> str:
        """The mean difference as text: `-14.4%`, or `-0.045` if there is no relative difference."""
        return self._write(self._shown.mean)

    @property
    def interval(self) -> str:
        """The interval as text, such as `-22.0% to -5.5%`; `TOO_FEW` if it is uninformative."""
        if self.relative is not None and (1 + self.relative.low) * USELESS < 1 + self.relative.high:
            return TOO_FEW
        return f"{self._write(self._shown.low)} to {self._write(self._shown.high)}"

    @property
    def phrase(self) -> str:
        """The difference and its interval as text: `-14.4% (95 % interval -22.0% to -5.5%)`."""
        if self.interval == TOO_FEW:
            return f"{self.text} ({TOO_FEW})"
        return f"{self.text} (95 % interval {self.interval})"

    @property
    def saving(self) -> Estimate | None:
        """The share of the arm's cost that the reference saves.

        The result is None without a relative difference.
        """
        if self.relative is None:
            return None
        mean, low, high = (
            1 - 1 / max(1 + share, ALMOST_0) for share in msgspec.structs.astuple(self.relative)
        )
        return Estimate(mean=mean, low=low, high=high)

    @property
    def _shown(self) -> Estimate:
        return self.relative or self.absolute

    def _write(self, value: float) -> str:
        sign = "+" if round(value, DECIMALS) else "z"
        if self.relative is None:
            return f"{value:{sign}.{DECIMALS}f}"
        return f"{value:{sign}.{DECIMALS - 2}%}"


def compute_difference(arm: Results, reference: Results, column: str = "cost") -> Difference | None:
    """The difference in a column over the requests for which both arms know it.

    The result is None if there are none.
    Pairing shortens the interval, because both arms have the same arrivals, inputs and links.
    """
    arm, reference = pair_arms(arm, reference, column)
    if not len(arm.get_known(column)):
        return None

    own = arm.split_by_episode(column)
    other = reference.split_by_episode(column)
    # The means of each training seed, so that the intervals include the differences between
    # trainings.
    trainings = [arm.average_by_training(column), reference.average_by_training(column)]
    saving = estimate_saving(own, other, trainings)
    absolute = estimate_mean(
        [left - right for left, right in zip(own, other, strict=True)], trainings
    )
    return Difference(absolute=absolute, relative=-saving if saving is not None else None)
