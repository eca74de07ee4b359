"""Counts how often a lossy choice changes answers, and tests whether that share stays within the owner's limit.

In an audit, a device compares the answer of a lossy choice with the exact answer to the same input (runtime/node/device/auditor.py).
It adds the result to the choice's `Tally`.  `limit` is the share of each class's answers that may change.  Two sequential tests decide:

    `proves`   The choice is trusted if, for each class, the audits are 20 times as likely with a third of the limit as with the limit
               (Wald, Sequential Analysis, 1947).
    `add`      The choice fails if a CUSUM test finds a much higher share than the limit, in one class or in all together
               (Page, Biometrika 41, 1954).
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass, field

ALL = -1
"""The class number that stands for all classes together."""
TRUST = math.log(20)
"""The log-likelihood ratio from which a choice is trusted."""
ALARM = math.log(1000)
"""The CUSUM threshold.  With a limit of 1 %, four changed answers in a row reach it.  Trust takes 447 unchanged ones of each class."""
REMEMBERED_CHANGES = 40
"""The counts of a class are halved once the limit allows this many changed answers among them.  So old audits cannot hide new ones."""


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
    failed_limit: float = 0.0
    """The highest limit at which the choice has failed.  Its failures do not count under a higher one."""
    was_served: bool = False
    """Whether any client has received an answer computed with this choice."""

    def add(self, classes: Collection[int], is_changed: bool, limit: float) -> bool:
        """Count an answer with these classes, and return whether the choice has failed now."""
        bad_share = min(3 * limit + 0.03, (1 + limit) / 2)
        for number in (*classes, ALL):
            counts = self.classes.setdefault(number, ClassCounts())
            if counts.num_audited * limit >= REMEMBERED_CHANGES:
                counts.num_audited //= 2
                counts.num_changed -= counts.num_changed // 2
            counts.num_audited += 1
            counts.num_changed += is_changed
            counts.suspicion = max(0.0, counts.suspicion + _compare_shares(bad_share, limit, 1, is_changed))
            if counts.suspicion >= ALARM:
                self.classes = {}
                self.failed_class = number
                self.failed_limit = max(self.failed_limit, limit)
                return True
        return False

    def proves(self, classes: Collection[int], limit: float) -> bool:
        """Whether there is enough evidence for each of these classes."""
        counts = (self.classes.get(number, ClassCounts()) for number in classes)
        return all(_compare_shares(limit / 3, limit, one.num_audited, one.num_changed) >= TRUST for one in counts)

    def find_highest_share(self, limit: float) -> float:
        """The highest share of changed answers: of all classes together, or of one class that is clearly above the limit.

        The root of a Poisson count has a standard deviation of about a half.  So a margin of 1 on the root is two deviations.
        """
        shown = [self.overall, *(one for one in self.classes.values() if one.num_changed**0.5 > (limit * one.num_audited) ** 0.5 + 1)]
        return max(one.num_changed / max(1, one.num_audited) for one in shown)

    @property
    def overall(self) -> ClassCounts:
        """The counts of all classes together."""
        return self.classes.get(ALL, ClassCounts())


def _compare_shares(share: float, other: float, num_audited: int, num_changed: int) -> float:
    """The log-likelihood ratio of two shares of changed answers."""
    return num_changed * math.log(share / other) + (num_audited - num_changed) * math.log((1 - share) / (1 - other))
