"""Counts how often a lossy choice changes answers, and tests whether that share stays within the owner's limit.

A lossy choice is a cheaper way to answer that may change the answer, such as an int8 variant, an early exit or a JPEG codec.
In an audit, a device computes one input with such a choice and without it.  runtime/node/features/audits.py does that, and adds the
result to the choice's `Tally`, under each class that the answer has: one for a classifier, perhaps several for a detector.

`limit` is the share of each class's answers that may change.  Two sequential tests tell the auditor what to do with the choice:

    `proves`   Trust it, so that a policy may use it.  For each class, the audits must be at least 20 times as likely if the true share is
               a third of the limit as if it is the limit (Wald, Sequential Analysis, 1947).
    `add`      Withdraw it, because it has failed: a CUSUM test finds a much higher share than the limit, in one class or in all together.
               The tally's counts then start again from zero (Page, Biometrika 41, 1954).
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
    """The CUSUM statistic.  A changed answer raises it, and an unchanged one lowers it, but not below 0."""


@dataclass(slots=True)
class Tally:
    """The audits of a choice since it last failed."""

    classes: dict[int, ClassCounts] = field(default_factory=dict)
    failed_class: int | None = None
    """The class in which the choice last failed; None if it never has.

    After a failure, the auditor allows the choice only if new audits prove it, even if it passed the test in the model's build."""
    failed_limit: float = 0.0
    """The highest limit at which the choice has failed.  The auditor ignores the failures if the owner sets a higher limit."""
    was_served: bool = False
    """Whether any client has received an answer computed with this choice."""

    def add(self, classes: Collection[int], is_changed: bool, limit: float) -> bool:
        """Count an answer with these classes, and return whether the choice has failed now."""
        # The CUSUM test compares the limit with this clearly worse share, which the second term keeps below 1.
        bad_share = min(3 * limit + 0.03, (1 + limit) / 2)
        for number in (*classes, ALL):
            counts = self.classes.setdefault(number, ClassCounts())
            if counts.num_audited * limit >= REMEMBERED_CHANGES:
                counts.num_audited //= 2
                counts.num_changed -= counts.num_changed // 2  # rounds up, so that halving never lowers the share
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
        """Whether the audits of each of these classes show that the choice keeps the limit."""
        counts = (self.classes.get(number, ClassCounts()) for number in classes)
        return all(_compare_shares(limit / 3, limit, one.num_audited, one.num_changed) >= TRUST for one in counts)

    def find_highest_share(self, limit: float) -> float:
        """The highest share of changed answers: of all classes together, or of one class that is clearly above the limit.

        "Clearly" means by two standard deviations.  The square root of a Poisson count has a standard deviation of about a half.
        So the root of the class's changed answers must exceed the root of the allowed number by 1.
        """
        shown = [self.overall, *(one for one in self.classes.values() if one.num_changed**0.5 > (limit * one.num_audited) ** 0.5 + 1)]
        return max(one.num_changed / max(1, one.num_audited) for one in shown)

    @property
    def overall(self) -> ClassCounts:
        """The counts of all classes together."""
        return self.classes.get(ALL, ClassCounts())


def _compare_shares(share: float, other: float, num_audited: int, num_changed: int) -> float:
    """The log-likelihood ratio of two shares of changed answers.  It is positive if `share` explains the counts better than `other`."""
    return num_changed * math.log(share / other) + (num_audited - num_changed) * math.log((1 - share) / (1 - other))
