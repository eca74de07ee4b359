"""The tables of a comparison of policies."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from drlctl.envs.objective import TRAINING_TERM
from drlctl.experiments.compare.report.summary import PolicySummary, Summary
from drlctl.experiments.compare.sim_to_live import SimToLive
from drlctl.experiments.output.palette import INK, choose_policy_colour
from drlctl.experiments.results.difference import TOO_FEW, USELESS
from drlctl.experiments.results.metrics import COST, Metric, list_metrics
from drlctl.runtime.console.report import Cell, Grid, Source
from drlctl.runtime.messages import ANSWERED


def make_policies_grid(summary: Summary, name: str = "policies") -> Grid:
    """The policies, cheapest first, with the best value of each metric marked.

    A column without any value is left out.
    """
    cost, *metrics = list_metrics("policies")
    policies = summary.policies.values()
    columns: dict[str, Sequence[str | Cell]] = {
        "policy": [_make_name_cell(summary, policy) for policy in summary.policies],
        "trained": [
            f"{policy.trainings} times" if policy.trainings > 1 else "" for policy in policies
        ],
        cost.title: _make_cells(cost, summary),
        "difference": [policy.difference.text if policy.difference else "" for policy in policies],
        "95 % interval": [
            policy.difference.interval if policy.difference else "" for policy in policies
        ],
        **{metric.title: _make_cells(metric, summary) for metric in metrics},
        "95 % interval of the cost": [_format_cost_interval(policy) for policy in policies],
    }
    return _make_grid(columns, summary.learned, summary.system, name)


def make_scenarios_grid(summaries: Sequence[Summary]) -> Grid:
    """The differences of the policies in every scenario."""
    names = dict.fromkeys(name for summary in summaries for name in summary.policies)
    return Grid(
        header=("difference", *(summary.scenario for summary in summaries)),
        rows=tuple(
            (name, *(_format_difference(summary.policies.get(name)) for summary in summaries))
            for name in names
        ),
        name="scenarios",
        source="simulated",
    )


def make_job_grid(summary: Summary) -> Grid | None:
    """The training jobs beside the policies, the best objective first; None if there are none."""
    jobs = {name: policy.job for name, policy in summary.policies.items() if policy.job is not None}
    if not jobs:
        return None

    policies = [summary.policies[name] for name in jobs]
    columns = {
        "policy": list(jobs),
        "objective": [
            f"{-policy.cost_mean * summary.requests_per_episode:.2f}" for policy in policies
        ],
        "loss fall": [f"{job.loss_drop_mean:.3f}" for job in jobs.values()],
        "last loss": [f"{job.final_loss_mean:.3f}" for job in jobs.values()],
        "rounds": [f"{job.rounds_mean:.1f}" for job in jobs.values()],
        "local steps per round": [f"{job.steps_per_round:.1f}" for job in jobs.values()],
        "cost of a request": [
            COST.write(policy.cost_mean - policy.cost_terms[TRAINING_TERM]) for policy in policies
        ],
    }
    return _make_grid(columns, summary.learned, summary.system)


def make_gap_grid(gap: SimToLive) -> Grid:
    """For each policy its cost, live and simulated, and the error of replayed latencies."""
    names = sorted(
        gap.latency_median_abs_pct_error_by_policy, key=lambda name: gap.cost_live.get(name, 0.0)
    )

    def format_column(values: Mapping[str, float | None], form: str) -> list[str]:
        return ["" if values.get(name) is None else form.format(values[name]) for name in names]

    columns = {
        "policy": names,
        "cost live": format_column(gap.cost_live, "{:.3f}"),
        "cost simulated": format_column(gap.cost_simulated, "{:.3f}"),
        "error of the cost": format_column(gap.cost_pct_error_by_policy, "{:+.1f}%"),
        "latency, median error of the replay": format_column(
            gap.latency_median_abs_pct_error_by_policy, "{:.1f}%"
        ),
    }
    return _make_grid(columns, None, "live and simulated")


def _make_grid(
    columns: Mapping[str, Sequence[str | Cell]], learned: str | None, source: Source, name: str = ""
) -> Grid:
    """A table of the columns that are not empty."""
    shown = {title: cells for title, cells in columns.items() if any(map(str, cells))}
    policies = [str(cell) for cell in columns["policy"]]
    emphasised = policies.index(learned) if learned in policies else None
    return Grid(
        header=tuple(shown),
        rows=tuple(zip(*shown.values(), strict=True)),
        emphasised=emphasised,
        name=name,
        source=source,
    )


def _make_name_cell(summary: Summary, name: str) -> Cell:
    colour = choose_policy_colour(name, summary.policies, summary.learned)
    # The ink of the page is light in dark mode.
    return Cell(name, colour="var(--ink)" if colour == INK else colour)


def _make_cells(metric: Metric, summary: Summary) -> list[Cell]:
    """The cells of a metric's column.

    Those that show the best value are marked, unless all show the same.
    """
    policies = summary.policies.values()
    # Value -> its text. Texts are compared, so that all values that round to the best one are
    # marked.
    known = {
        value: metric.format_cell(policy)
        for policy in policies
        if (value := getattr(policy, metric.key)) is not None
    }
    has_best = (
        metric.better != "neither" and len(set(known.values())) > 1 and not summary.is_refuted
    )
    best = known[min(known) if metric.better == "less" else max(known)] if has_best else None
    return [
        Cell(
            metric.format_cell(policy),
            _format_reasons(policy) if metric.key == "failed" else "",
            metric.format_cell(policy) == best,
        )
        for policy in policies
    ]


def _format_reasons(policy: PolicySummary) -> str:
    counts = policy.statuses.items()
    return ", ".join(f"{status} {count}" for status, count in counts if status not in ANSWERED)


def _format_cost_interval(policy: PolicySummary) -> str:
    low, high = policy.cost_ci95
    if 0 < low * USELESS < high:  # the interval is too wide to say anything
        return TOO_FEW
    return f"{COST.write(low)} to {COST.write(high)}"


def _format_difference(policy: PolicySummary | None) -> str:
    if policy and policy.difference:
        return f"{policy.difference.text} ({policy.difference.interval})"
    return ""
