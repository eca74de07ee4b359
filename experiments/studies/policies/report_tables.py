"""The tables of report.html."""

from __future__ import annotations

from collections.abc import Sequence

from drlctl.experiments.output import page
from drlctl.experiments.output.palette import INK
from drlctl.experiments.results.metrics import Metric, metrics_in
from drlctl.experiments.running.sim_to_live import SimToLive
from drlctl.experiments.studies.policies.figures.data import PlotData, colour
from drlctl.experiments.studies.policies.summary import PolicySummary, Summary
from drlctl.experiments.studies.policies.table import DIFFERENCE, cost_interval, difference_text, shown_difference


def comparison_table(data: PlotData) -> str:
    """All policies, cheapest first, with the best value of each column underlined."""
    policies, metrics = data.summary.policies, metrics_in("report")
    best = {metric.key: _best(metric, list(policies.values())) for metric in metrics}
    below = {"cost_mean": cost_interval, "failed": _reasons}
    rows = []
    for name, policy in policies.items():
        shade = colour(data, name)
        cells = [page.swatch_cell(name, None if shade == INK else shade)]
        for metric in metrics:
            text, small = metric.cell(policy), below[metric.key](policy) if metric.key in below else ""
            cells.append(page.cell(text, small, "best" if text and text == best[metric.key] else ""))
        cells.insert(2, page.cell(difference_text(data.summary, policy), _difference_interval(data.summary, policy)))  # behind the cost
        rows.append(("learned" if name == data.summary.learned else "", cells))
    header = ["policy", *(metric.title for metric in metrics)]
    header.insert(2, DIFFERENCE)
    return page.table(header, rows)


def gap_table(gap: SimToLive) -> str:
    """For each policy its cost, live and simulated, and the error of replayed latencies."""
    rows = []
    for name in sorted(set(gap.cost_live) | set(gap.latency_median_abs_pct_error_by_policy), key=lambda name: gap.cost_live.get(name, 0.0)):
        error, cost_error = gap.latency_median_abs_pct_error_by_policy.get(name), gap.cost_pct_error_by_policy.get(name)
        cells = [
            page.cell(name),
            page.cell(f"{gap.cost_live[name]:.3f}" if name in gap.cost_live else ""),
            page.cell(f"{gap.cost_simulated[name]:.3f}" if name in gap.cost_simulated else ""),
            page.cell(f"{cost_error:+.1f}%" if cost_error is not None else ""),
            page.cell(f"{error:.1f}%" if error is not None else ""),
        ]
        rows.append(("", cells))
    return page.table(("policy", "cost live", "cost simulated", "difference", "latency, median error of the replay"), rows)


def _difference_interval(summary: Summary, policy: PolicySummary) -> str:
    difference = shown_difference(summary, policy)
    return difference.interval if difference is not None else ""


def _reasons(policy: PolicySummary) -> str:
    return ", ".join(f"{status} {count}" for status, count in policy.statuses.items() if status != "ok")


def _best(metric: Metric, policies: Sequence[PolicySummary]) -> str | None:
    """The best value of a column as printed, so that equal texts are marked alike; None if all are equal."""
    known = {value: metric.cell(policy) for policy in policies if (value := getattr(policy, metric.key)) is not None}
    if metric.better == "neither" or len(set(known.values())) < 2:
        return None
    return known[min(known) if metric.better == "less" else max(known)]
