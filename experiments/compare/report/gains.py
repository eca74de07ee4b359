"""The comparison with and without drlctl, which opens a report.

Its rows are ways to serve a model. All but drlctl's have a pinned decision, and so no failover.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from drlctl.experiments.compare.report.summary import ServingResult, Summary
from drlctl.experiments.results.columns import Results
from drlctl.experiments.results.metrics import MS, PERCENT, compute_accuracy
from drlctl.runtime.console.report import Block, Grid, Text

PRETRAINED = "pretrained"
"""The policy that stands for drlctl in a run without a learned one."""
SMALL_MODEL = "small-model"
TIMEOUT_FALLBACK = "timeout-fallback"
DRLCTL = "drlctl"
ROWS = {
    "device only": ("device-only",),
    "server only": ("edge-only", "cloud-only"),
    DRLCTL: (),
    "small model only": (SMALL_MODEL,),
    "hand-written fallback": (TIMEOUT_FALLBACK,),
}
"""Row -> the rivals that may stand for it. Of several, the one with the best score counts."""
RIVALS = frozenset(name for names in ROWS.values() for name in names)


def compare_with_rivals(
    results: Mapping[str, Results], learned: str | None
) -> tuple[ServingResult, ...]:
    """The rows whose policies have results; none unless they are drlctl's and at least one more."""
    rows = []
    for title, names in (ROWS | {DRLCTL: (learned or PRETRAINED,)}).items():
        if present := [name for name in names if name in results]:
            policy = max(present, key=lambda name: score_rival(results[name]))
            rows.append(_summarise_row(title, policy, results[policy]))

    has_drlctl = any(row.name == DRLCTL for row in rows)
    return tuple(rows) if has_drlctl and len(rows) > 1 else ()


def score_rival(arm: Results) -> float:
    """The sum of a policy's two shares in the table, for which the rivals are tuned."""
    on_time, correct_on_time = _measure_shares(arm)
    return on_time + (correct_on_time or 0.0)


def _measure_shares(arm: Results) -> tuple[float, float | None]:
    """The shares of all requests that are on time, and that are also correct if that is known."""
    is_on_time = arm.columns["miss"] == 0
    num_requests = len(arm.get_known("cost"))
    on_time = float(is_on_time.sum() / num_requests)
    if compute_accuracy(arm) is None:
        return on_time, None
    return on_time, float(np.sum(is_on_time & (arm.columns["right"] == 1)) / num_requests)


def _summarise_row(title: str, policy: str, arm: Results) -> ServingResult:
    on_time, correct_on_time = _measure_shares(arm)
    decisions = (action.decision for action in arm.first_actions.values())
    return ServingResult(
        name=title,
        policy=policy,
        on_time_fraction=on_time,
        correct_on_time_fraction=correct_on_time,
        pinned=next((decision for decision in decisions if decision.pin is not None), None),
    )


def name_correct_column(summary: Summary) -> str:
    """The title of the column after `on time`."""
    return "and agreeing" if summary.is_unlabelled else "and correct"


def format_shares(row: ServingResult) -> tuple[str, str]:
    """A row's shares of requests that are on time, and also correct."""
    correct = row.correct_on_time_fraction
    return PERCENT.write(row.on_time_fraction), "" if correct is None else PERCENT.write(correct)


def report_gains(summary: Summary) -> list[Block]:
    """The table of the comparison, with its conditions; nothing if the run has none."""
    rows = summary.with_and_without
    if not rows:
        return []

    num = len(summary.seeds)
    where = "LIVE" if summary.system == "live" else "SIMULATED"
    grid = Grid(
        header=(
            f"{where}, {num} episode{'s' if num > 1 else ''}",
            "on time",
            name_correct_column(summary),
            "policy",
        ),
        rows=tuple((row.name, *format_shares(row), describe_policy(row)) for row in rows),
        emphasised=[row.name for row in rows].index(DRLCTL),
        prose="policy",
        name="with-and-without",
        source=summary.system,
    )
    lines = ["The other rows get no failover from drlctl, and are tuned in the simulator."]
    if summary.is_unlabelled:
        lines.append("There are no labels, so predictions are compared with the full model's.")
    if missing := [title for title in ROWS if all(row.name != title for row in rows)]:
        lines.append(f"Not allowed here, not chosen, or failed: {', '.join(missing)}.")
    return [grid, Text(lines, "soft")]


def describe_policy(row: ServingResult) -> str:
    """The name of a row's policy, or else the results of its tuning."""
    decision = row.pinned
    if decision is None or decision.pin is None:
        return row.policy
    if decision.pin.backup is not None:
        variant, exit = decision.pin.backup
        return f"{variant} x{exit} after {MS.write(decision.pin.timeout_s)} ms"
    if row.policy == SMALL_MODEL:
        return f"{decision.variant} x{decision.exit}"
    return row.policy if decision.codec == "identity" else f"{row.policy}, {decision.codec}"
