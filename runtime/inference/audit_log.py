"""The recent audits of one lossy choice, and the test for its collapse.

A choice has collapsed if its agreement with the full model has fallen to about half of what the
build measured. A CUSUM test detects that (Page, Biometrika 41, 1954). It cannot notice a loss that
is limited to rare inputs.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from statistics import fmean

from drlctl.runtime.messages.common import Fraction, NotNegative

NUM_KEPT = 200
ALARM = math.log(100_000)
"""The CUSUM threshold.

Five disagreements in a row reach it if the build measured 95 %, and 15 if it measured 70 %.
"""
MAX_EXPECTED = 0.95
"""No higher agreement is expected, because the build has only about a hundred examples."""
WITHDRAWN_S = 3600.0
"""How long a lossy choice stays withdrawn.

Afterwards it is on probation. It is audited often, and unless audits agree first, one disagreement
withdraws it again.
"""


@dataclass(slots=True)
class AuditLog:
    """Plain data, which a device's ledger keeps."""

    agreed: list[Fraction] = field(default_factory=list)
    """The `Kind.credit` of each audit."""
    confidence_errors: list[Fraction] = field(default_factory=list)
    suspicion: NotNegative = 0.0
    """The CUSUM statistic."""
    withdrawn_s: NotNegative = 0.0
    """How much longer the choice is withdrawn."""

    @property
    def mean_confidence_error(self) -> float | None:
        """None if the responses have no confidence."""
        return fmean(self.confidence_errors) if self.confidence_errors else None

    def add(self, credit: float, confidence_error: float | None, expected: float | None) -> None:
        """Record an audit, and withdraw the choice if it has collapsed.

        `expected`: its agreement in the build; None for no such test.
        """
        self.agreed = [*self.agreed, credit][-NUM_KEPT:]
        if confidence_error is not None:
            self.confidence_errors = [*self.confidence_errors, confidence_error][-NUM_KEPT:]
        if expected is None:
            return

        expected = min(expected, MAX_EXPECTED)
        collapsed = expected / 2
        if_agreed = math.log(collapsed / expected)
        if_disagreed = math.log((1 - collapsed) / (1 - expected))
        log_likelihood_ratio = credit * if_agreed + (1 - credit) * if_disagreed
        self.suspicion = min(max(0.0, self.suspicion + log_likelihood_ratio), ALARM)
        if self.suspicion == ALARM:
            self.withdrawn_s = WITHDRAWN_S
