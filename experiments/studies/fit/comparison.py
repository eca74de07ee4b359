"""Compare two versions of a model on the same held-back examples: for all of them, for each class, and for each client."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import NormalDist
from textwrap import shorten

import msgspec
import numpy as np

from drlctl.runtime.messages import FitJob, Outcomes, VersionOutcomes

TOLERANCE = 0.01
"""The largest loss of accuracy that does not count as harm. With many examples, nearly any training shows a small loss in some class."""


class AccuracyChange(msgspec.Struct, frozen=True):
    """The accuracy of both versions on a group of examples, and the interval of new minus old."""

    group: str
    num_examples: int
    old: float
    new: float
    low: float
    high: float

    @property
    def is_harm(self) -> bool:
        """Whether the new version is clearly worse."""
        return self.high < -TOLERANCE

    def __str__(self) -> str:
        return f"{self.group} ({self.new:.1%} against {self.old:.1%})"


class VersionComparison(msgspec.Struct, frozen=True):
    """The evidence for or against a new version."""

    changes: list[AccuracyChange] = []
    """The change for each group, starting with the group of all examples. Empty if nothing was compared."""
    unmeasured: list[str] = []
    """The groups about which nothing is known."""

    @property
    def is_better(self) -> bool:
        """Whether the new version has more right answers, and harms no class and no client."""
        return bool(self.changes) and self.changes[0].new > self.changes[0].old and not self.harms

    @property
    def harms(self) -> list[AccuracyChange]:
        """The groups for which the new version is clearly worse."""
        return [change for change in self.changes if change.is_harm]

    def describe(self) -> str:
        """The verdict with its reasons and doubts, as the rest of a sentence about the new version."""
        if not self.changes:
            return "cannot be compared with the old one, because too few clients have measured both"
        overall, *groups = self.changes
        verdict = "better" if self.is_better else "not better"
        parts = [f"is {verdict} than the old one: it is right for {overall.new:.1%} of the held-back data, against {overall.old:.1%}"]
        if self.is_better and overall.low <= 0:
            parts.append(f"with {overall.num_examples} examples, that gain may be chance")
        findings: dict[str, Sequence[object]] = {
            "clearly worse": self.harms,
            "perhaps worse": [change for change in groups if change.new < change.old - TOLERANCE and not change.is_harm],
            "not enough evidence": self.unmeasured,
        }
        parts += [f"{finding} for {shorten(', '.join(map(str, found)), 1000)}" for finding, found in findings.items() if found]
        return "; ".join(parts)


def compare_versions(job: FitJob, outcomes: VersionOutcomes | None) -> VersionComparison:
    """The change for each group that has examples. All intervals hold together with 95 % (Bonferroni's correction)."""
    if outcomes is None or not np.any(outcomes.by_class):
        return VersionComparison()
    groups = {"all": np.sum(outcomes.by_class, axis=0).tolist()}
    groups |= {f"class {name}": counts for name, counts in zip(job.data.classes, outcomes.by_class, strict=False)}
    groups |= {f"client {name}": counts for name, counts in sorted(outcomes.by_client.items())}
    unmeasured = [group for group, counts in groups.items() if not any(counts)]
    quantile = NormalDist().inv_cdf(1 - 0.025 / (len(groups) - len(unmeasured)))
    if job.data.is_own and (num_silent := job.data.num_clients - len(outcomes.by_client)):
        unmeasured.append(f"{num_silent} of the {job.data.num_clients} clients")
    return VersionComparison([_estimate_change(group, counts, quantile) for group, counts in groups.items() if any(counts)], unmeasured)


def _estimate_change(group: str, outcomes: Outcomes, quantile: float) -> AccuracyChange:
    """Source: Bonett and Price, "Adjusted Wald confidence interval for a difference of binomial proportions based on paired data", 2012."""
    _, gained, lost, kept = outcomes  # right in neither version, only the new one, only the old one, both
    count = sum(outcomes)
    middle = (gained - lost) / (count + 2)
    changed = (gained + lost + 2) / (count + 2)
    half = quantile * ((changed - middle**2) / (count + 2)) ** 0.5
    return AccuracyChange(group, count, (kept + lost) / count, (kept + gained) / count, max(-1.0, middle - half), min(1.0, middle + half))
