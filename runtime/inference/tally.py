"""The audited answers of one lossy choice, with two sequential tests of whether it keeps a limit on changed answers.

A choice is trusted when, for each class, a third of the limit is 20 times as likely as the limit itself (Wald, Sequential Analysis, 1947).
It is withdrawn when a CUSUM test finds a much higher share, in one class or in all together (Page, Biometrika 41, 1954).
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass, field

ALL = -1
"""The class number that stands for all classes together."""
TRUST = math.log(20)
ALARM = math.log(1000)
"""The CUSUM threshold.  With a limit of 1 %, four changed answers in a row reach it.  Trust takes 446 unchanged ones of each class."""


@dataclass(slots=True)
class ClassCounts:
    """The audits of one class."""

    num_audited: int = 0
    num_changed: int = 0
    suspicion: float = 0.0
    """The CUSUM statistic."""


@dataclass(slots=True)
class Tally:
    """The audits of a choice since it last failed."""

    classes: dict[int, ClassCounts] = field(default_factory=dict)
    failed_class: int | None = None
    """The class in which the choice last failed.  After a failure, the evidence from the model's build does not count."""
    was_served: bool = False
    """Whether any client has received an answer computed with this choice."""

    def add(self, classes: Collection[int], is_changed: bool, limit: float) -> bool:
        """Count an answer with these classes, and return whether the choice has failed now."""
        much = min(3 * limit + 0.03, (1 + limit) / 2)
        for number in (*classes, ALL):
            counts = self.classes.setdefault(number, ClassCounts())
            counts.num_audited += 1
            counts.num_changed += is_changed
            counts.suspicion = max(0.0, counts.suspicion + _compare_shares(much, limit, 1, is_changed))
            if counts.suspicion >= ALARM:
                self.classes = {}
                self.failed_class = number
                return True
        return False

    def proves(self, classes: Collection[int], limit: float) -> bool:
        """Whether there is enough evidence for each of these classes."""
        counts = (self.classes.get(number, ClassCounts()) for number in classes)
        return all(_compare_shares(limit / 3, limit, one.num_audited, one.num_changed) >= TRUST for one in counts)

    @property
    def overall(self) -> ClassCounts:
        """The counts of all classes together."""
        return self.classes.get(ALL, ClassCounts())


def _compare_shares(share: float, other: float, num_audited: int, num_changed: int) -> float:
    """The log-likelihood ratio of two shares of changed answers."""
    return num_changed * math.log(share / other) + (num_audited - num_changed) * math.log((1 - share) / (1 - other))
