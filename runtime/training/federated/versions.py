"""The verdict on a new version of a model, from both versions' outcomes on held-out examples.

A version is better if it classifies more examples correctly, and harms no class and no client.
Clients with their own data count their outcomes themselves, and any of them may lie. So the verdict
must also hold without each of them in turn: a liar can block a release, but cannot cause one.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from textwrap import shorten

import msgspec
import numpy as np
from msgspec.structs import replace

from drlctl.runtime.messages import DataSpec, FitJob, VersionOutcomes
from drlctl.runtime.training.federated.evidence import (
    GAINED,
    KEPT,
    LOST,
    MIN_CLASS_EXAMPLES,
    estimate_interval,
    has_collapsed,
)

TOLERANCE = 0.01
"""The largest loss of accuracy that does not count as harm.

With many examples, nearly any training shows a small loss in some class.
"""
MIN_EXAMPLES = 10
"""Fewest examples for a verdict. With fewer, one lucky prediction is worth over ten points."""
MAX_LIST_CHARS = 1000
"""Keeps a verdict readable if it concerns thousands of classes. The report lists them all."""


class AccuracyChange(msgspec.Struct, frozen=True):
    """The accuracy of both versions on a group of examples, and the interval of new minus old."""

    group: str
    num_examples: int
    old: float
    new: float
    low: float
    high: float
    has_collapsed: bool = False

    @property
    def is_harm(self) -> bool:
        """Whether the new version is clearly worse."""
        return self.has_collapsed or self.high < -TOLERANCE

    def __str__(self) -> str:
        return f"{self.group} ({self.new:.1%} against {self.old:.1%})"


class VersionComparison(msgspec.Struct, frozen=True):
    """The evidence for or against a new version."""

    changes: list[AccuracyChange] = []
    """The change for each group, starting with the group of all examples.

    Empty if nothing was compared.
    """
    unmeasured: list[str] = []
    """The groups about which too little is known. They alone do not block a release."""
    least_gain: AccuracyChange | None = None
    """The change for all examples but those of the client that reports the largest gain."""
    gaps: list[str] = []
    """The missing evidence that blocks a release."""

    @property
    def is_better(self) -> bool:
        """Whether the evidence suffices, and speaks for the new version."""
        return bool(self.changes) and not self.gaps and not self._is_refuted

    @property
    def harms(self) -> list[AccuracyChange]:
        """The groups for which the new version is clearly worse."""
        return [change for change in self.changes if change.is_harm]

    @property
    def _without_gain(self) -> list[AccuracyChange]:
        overall = (self.changes[0], self.least_gain)
        return [change for change in overall if change and change.new <= change.old]

    @property
    def _is_refuted(self) -> bool:
        return bool(self.harms or self._without_gain)

    def describe(self) -> str:
        """The verdict with its reasons and doubts, to complete a sentence about the new version."""
        if not self.changes:
            reason = "cannot be compared with the old one: too few clients have measured both"
            return "; ".join([reason, *self.gaps])

        overall, *groups = self.changes
        if self._is_refuted:
            verdict = "is not better"
        elif self.gaps:
            verdict = "is not shown to be better"
        else:
            verdict = "is better"
        accuracies = f"{overall.new:.1%} of the held-out data, against {overall.old:.1%}"
        parts = [f"{verdict} than the old one: it is correct for {accuracies}", *self.gaps]
        if self.is_better and overall.low <= 0:
            parts.append(f"with {overall.num_examples} examples, that gain may be chance")

        worse = [change for change in groups if change.new < change.old - TOLERANCE]
        findings: dict[str, Sequence[object]] = {
            "no gain": [change for change in self._without_gain if change is not overall],
            "clearly worse": self.harms,
            "perhaps worse": [change for change in worse if not change.is_harm],
            "not enough evidence": self.unmeasured,
        }
        parts += [f"{finding} for {_join(found)}" for finding, found in findings.items() if found]
        return "; ".join(parts)


class TrainedVersion(msgspec.Struct, frozen=True, kw_only=True):
    """The version of a model that was built from a job's weights."""

    model: str
    version: str
    old_version: str
    """The version from which the job started."""
    folder: str
    comparison: VersionComparison = VersionComparison()
    notes: tuple[str, ...] = ()

    def describe(self) -> str:
        """The comparison in words."""
        return f"version {self.version} of {self.model} {self.comparison.describe()}"


def compare_versions(job: FitJob, outcomes: VersionOutcomes | None) -> VersionComparison:
    """Judge the outcomes of a job: for all examples, for each class, and for each client."""
    if outcomes is None:
        return VersionComparison()
    if not np.any(outcomes.by_class):
        return VersionComparison(gaps=_describe_silence(job.data, outcomes))

    # Under secure aggregation, a liar can put anything into the sum of the classes.
    rows = list(outcomes.by_client.values()) or outcomes.by_class
    total = np.array(rows, np.float64).sum(axis=0)
    if not total.any():
        return VersionComparison()

    changes = [_estimate_change("all", total, job.data)]
    unmeasured = []
    for name, counts in zip(job.data.classes, outcomes.by_class, strict=False):
        if any(counts):
            changes.append(_estimate_change(f"class {name}", counts, job.data, total))
        if sum(counts) < MIN_CLASS_EXAMPLES:
            unmeasured.append(f"class {name}")

    comparison = VersionComparison(changes, unmeasured)
    if job.data.is_own:
        return _check_clients(comparison, job, outcomes, total)
    return replace(comparison, gaps=_require_examples(total, "the job"))


def _check_clients(
    pooled: VersionComparison,
    job: FitJob,
    outcomes: VersionOutcomes,
    total: np.ndarray,
) -> VersionComparison:
    """Add the change at each client, and what remains of the evidence without any one of them."""
    data = job.data
    by_client = {name: counts for name, counts in sorted(outcomes.by_client.items()) if any(counts)}
    changes = list(pooled.changes)
    changes += [_estimate_change(f"client {name}", by_client[name], data) for name in by_client]

    needed = max(2, math.ceil(job.quorum_fraction * data.num_clients))
    if len(by_client) < needed:
        gap = f"a verdict needs the counts of at least {needed} clients, got {len(by_client)}"
        return replace(pooled, changes=changes, gaps=[gap, *_describe_silence(data, outcomes)])

    without = {name: total - counts for name, counts in by_client.items()}
    flatterer = min(without, key=lambda name: without[name][GAINED] - without[name][LOST])
    largest = min(without, key=lambda name: without[name].sum())
    changes += _find_hidden_harms(pooled, data, outcomes, total)

    gaps = _require_examples(without[largest], f"without {largest}, the job")
    gaps += _require_class_counts(job, outcomes, total)
    unmeasured = list(pooled.unmeasured)
    scarce = _list_scarce_classes(job, outcomes)
    silence = _describe_silence(data, outcomes)
    if silence and scarce:
        gaps.append(f"{silence[0]}, and the others cannot vouch for {_join(scarce)}")
    elif silence:
        unmeasured.append(_name_silent(data, outcomes))
    elif outcomes.worst_without is not None:
        uncorroborated = [group for group in scarce if group not in pooled.unmeasured]
        unmeasured += [f"{group} without its main client" for group in uncorroborated]

    least_gain = _estimate_change(f"all without {flatterer}", without[flatterer], data)
    return VersionComparison(changes, unmeasured, least_gain, gaps)


def _find_hidden_harms(
    pooled: VersionComparison,
    data: DataSpec,
    outcomes: VersionOutcomes,
    total: np.ndarray,
) -> list[AccuracyChange]:
    """The classes whose harm shows only when one client is left out."""
    known = {change.group for change in pooled.harms}
    clients = sorted(outcomes.by_client)
    hidden = []
    for client, (index, counts) in zip(clients, outcomes.worst_without or (), strict=False):
        if index >= len(data.classes) or not any(counts):
            continue

        group = f"class {data.classes[index]}"
        others = total - outcomes.by_client[client]
        change = _estimate_change(f"{group} without {client}", counts, data, others)
        if change.is_harm and group not in known:
            known.add(group)
            hidden.append(change)
    return hidden


def _require_examples(outcomes: np.ndarray, owner: str) -> list[str]:
    count = int(outcomes.sum())
    if count >= MIN_EXAMPLES:
        return []
    return [f"{owner} has {count} held-out examples, and a verdict needs {MIN_EXAMPLES}"]


def _require_class_counts(job: FitJob, outcomes: VersionOutcomes, total: np.ndarray) -> list[str]:
    """One client can forge a sum over all clients. Then all lost examples may be of one class."""
    num_lost = int(total[LOST])
    if outcomes.worst_without is not None or num_lost < MIN_CLASS_EXAMPLES:
        return []

    if job.secure_aggregation:
        cause = "secure aggregation hides each client's counts per class"
    else:
        cause = "a server has dropped each client's counts per class"
    return [f"{cause}, so a client could conceal that {num_lost} lost examples are of one class"]


def _list_scarce_classes(job: FitJob, outcomes: VersionOutcomes) -> list[str]:
    """The classes that the old version knows, and that lack examples without some client."""
    classes = job.data.classes
    if outcomes.scarce:
        is_scarce = np.unpackbits(np.frombuffer(outcomes.scarce, np.uint8), count=len(classes))
    else:
        is_scarce = np.ones(len(classes), np.uint8)

    new_classes = set(job.facts.new_classes if job.facts else ())
    indices = [index for index in np.flatnonzero(is_scarce) if index not in new_classes]
    return [f"class {classes[index]}" for index in indices]


def _name_silent(data: DataSpec, outcomes: VersionOutcomes) -> str:
    """The clients without counts; empty if there are none. Runs of 0.3.0 lack their names."""
    num_silent = data.num_clients - sum(map(any, outcomes.by_client.values()))
    if not data.is_own or num_silent <= 0:
        return ""
    return _join(outcomes.silent) or f"{num_silent} of the {data.num_clients} clients"


def _describe_silence(data: DataSpec, outcomes: VersionOutcomes) -> list[str]:
    silent = _name_silent(data, outcomes)
    return [f"no counts came from {silent}"] if silent else []


def _join(items: Iterable[object]) -> str:
    return shorten(", ".join(map(str, items)), MAX_LIST_CHARS)


def _estimate_change(
    group: str,
    outcomes: Sequence[int] | np.ndarray,
    data: DataSpec,
    all_classes: np.ndarray | None = None,
) -> AccuracyChange:
    """For a class, `all_classes` has the outcomes of all examples at the same clients."""
    count = int(sum(outcomes))
    low, high = estimate_interval(outcomes, data)
    return AccuracyChange(
        group=group,
        num_examples=count,
        old=float(outcomes[KEPT] + outcomes[LOST]) / count,
        new=float(outcomes[KEPT] + outcomes[GAINED]) / count,
        low=float(low),
        high=float(high),
        has_collapsed=all_classes is not None and bool(has_collapsed(outcomes, all_classes, data)),
    )
