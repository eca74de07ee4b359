"""The comparison of policies on the terminal: table and conclusions."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TextIO

from drlctl.envs.simulation.supported import left_out_notice
from drlctl.experiments.output.report import Grid
from drlctl.experiments.output.terminal import print_grid, print_lines
from drlctl.experiments.results.difference import TOO_FEW, USELESS, Difference
from drlctl.experiments.results.metrics import COST, metrics_in
from drlctl.experiments.studies.policies.conclusions import conclude, fallback_notice, host_notice, lost_episodes, seeds_notice
from drlctl.experiments.studies.policies.job_table import HEADER, job_rows
from drlctl.experiments.studies.policies.summary import PolicySummary, Summary

DIFFERENCE = "difference"
"""Title of the column with the differences in cost."""
MAX_LOSSES = 3
"""The terminal shows at most so many points against the learned policy."""


def comparison_grid(summary: Summary) -> Grid:
    """The policies, cheapest first."""
    columns: list[tuple[str, Callable[[PolicySummary], str]]] = [(metric.title, metric.cell) for metric in metrics_in("terminal")]
    columns[1:1] = [("95 % interval", cost_interval), (DIFFERENCE, lambda policy: difference_text(summary, policy))]  # behind the cost
    names = list(summary.policies)
    return Grid(
        header=("policy", *(title for title, _ in columns)),
        rows=tuple((name, *(cell(policy) for _, cell in columns)) for name, policy in summary.policies.items()),
        emphasised=names.index(summary.learned) if summary.learned in names else None,
    )


def cost_interval(policy: PolicySummary) -> str:
    """`0.285 to 0.367`."""
    return interval_text(*policy.cost_ci95)


def interval_text(low: float, high: float) -> str:
    """`0.285 to 0.367`, or `TOO_FEW`."""
    return TOO_FEW if 0 < low * USELESS < high else f"{COST.write(low)} to {COST.write(high)}"


def shown_difference(summary: Summary, policy: PolicySummary) -> Difference | None:
    """The difference that `difference_meaning` explains; None if there is none."""
    return policy.to_reference if summary.reference is not None else policy.of_learned


def difference_text(summary: Summary, policy: PolicySummary) -> str:
    """`-14.4%`; empty if there is no difference."""
    difference = shown_difference(summary, policy)
    return difference.text if difference is not None else ""


def difference_meaning(summary: Summary) -> list[str]:
    """The definition of the column, if it has numbers."""
    if all(shown_difference(summary, policy) is None for policy in summary.policies.values()):
        return []
    if summary.reference is not None:
        return [f"{DIFFERENCE}: cost of the policy in the row compared with that of {summary.reference}"]
    return [f"{DIFFERENCE}: cost of the learned policy compared with that of the policy in the row"]


def print_summary(summary: Summary, stream: TextIO, *, wide: bool = False) -> None:
    """Print what is emulated, the table (all columns if `wide`) and the conclusions."""
    simulated = ["SIMULATED: no live system took part"] if summary.system == "simulated" else []
    print_lines([*simulated, *summary.nodes, *summary.emulation, *left_out_notice(summary.not_modelled), *host_notice(summary)], stream)
    print_grid(comparison_grid(summary), stream, wide=wide)
    print_lines(difference_meaning(summary), stream)
    if rows := job_rows(summary):
        print_lines([f"beside the requests, {summary.system}:"], stream)
        print_grid(Grid(header=HEADER, rows=tuple(rows)), stream, wide=wide)
    conclusions = conclude(summary)
    lost = [f"  lost: {line}" for line in lost_episodes(summary)]
    print_lines(
        [
            conclusions.headline,
            *(f"  {line}" for line in conclusions.differences),
            *_losses(conclusions.losses),
            *seeds_notice(summary),
            *fallback_notice(summary),
            *lost,
        ],
        stream,
    )


def _losses(losses: Sequence[str]) -> list[str]:
    """The most important points against the learned policy, and the number of the others."""
    rest = len(losses) - MAX_LOSSES
    return [*(f"  but: {line}" for line in losses[:MAX_LOSSES]), *([f"  {rest} more such points are in the report"] if rest > 0 else [])]
