"""The scorecard's file, and the changes between two versions of it."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import numpy as np
from scipy import stats

COMMITTED = Path(__file__).with_name("scores.txt")
HEADER = "# Written by `make scorecard`. Name | % on time | mean cost in each group of episodes"


class Score(NamedTuple):
    """One line of the scorecard."""

    on_time_percent: float
    costs: tuple[float, ...] = ()
    """The mean cost of a request in each group of episodes; empty for a row without costs."""


def write_scores(path: Path, scores: dict[str, Score]) -> None:
    lines = [HEADER]
    for name, score in scores.items():
        costs = " ".join(f"{cost:6.3f}" for cost in score.costs)
        lines.append(f"{name:56} | {score.on_time_percent:6.2f} | {costs}".rstrip())
    path.write_text("\n".join(lines) + "\n")


def read_scores(path: Path) -> dict[str, Score]:
    scores = {}
    for line in path.read_text().splitlines()[1:]:
        name, on_time, costs = line.split("|")
        scores[name.strip()] = Score(float(on_time), tuple(map(float, costs.split())))
    return scores


def describe_changes(before: dict[str, Score], after: dict[str, Score]) -> Iterator[str]:
    """Yield a line for each score that differs."""
    for name in before | after:
        if name not in before:
            yield f"{name}: added"
        elif name not in after:
            yield f"{name}: removed"
        elif before[name] != after[name]:
            yield f"{name}: {_describe_change(before[name], after[name])}"


def _describe_change(old: Score, new: Score) -> str:
    """The cost has the 95 % confidence interval of the paired differences."""
    on_time = f"on time {old.on_time_percent:.2f}% -> {new.on_time_percent:.2f}%"
    are_paired = len(old.costs) == len(new.costs) > 1
    if not are_paired:
        return on_time

    changes = np.subtract(new.costs, old.costs) / np.mean(old.costs)
    standard_error = changes.std(ddof=1) / np.sqrt(len(changes))
    margin = stats.t.ppf(0.975, len(changes) - 1) * standard_error
    return f"{on_time}, cost {changes.mean():+.1%} ±{margin:.1%}"
