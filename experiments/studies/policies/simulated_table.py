"""The table of `drlctl evaluate --simulated`."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TextIO

import msgspec

from drlctl.envs.simulation.supported import left_out_notice
from drlctl.experiments.output.report import Grid
from drlctl.experiments.output.tables import as_csv, as_latex
from drlctl.experiments.output.terminal import print_grid, print_lines
from drlctl.experiments.results.metrics import COST, METRICS
from drlctl.experiments.studies.policies.simulated import SimulatedPolicy, SimulatedSummary
from drlctl.experiments.studies.policies.table import interval_text
from drlctl.runtime.files import write_atomically


def print_simulated(summaries: Sequence[SimulatedSummary], stream: TextIO, *, wide: bool = False) -> None:
    """Print a table for each scenario, and for several one with the differences in all of them."""
    for summary in summaries:
        title = f"{summary.scenario}: {summary.episodes} SIMULATED episodes of {summary.requests_per_episode} requests"
        print_lines([title, *left_out_notice(summary.not_modelled)], stream)
        print_grid(simulated_grid(summary), stream, wide=wide)
        print_lines(_simulator_notice(summary), stream)
    references = " or ".join(dict.fromkeys(summary.reference for summary in summaries))
    if len(summaries) > 1:
        print_grid(scenarios_grid(summaries), stream, wide=wide)
    print_lines([f"difference: cost of the policy in the row compared with that of {references}, with its 95 % interval"], stream)


def write_simulated(folder: Path, summaries: Sequence[SimulatedSummary]) -> None:
    """Write SCENARIO.csv, with a line per policy, and SCENARIO.tex; for several scenarios also scenarios.tex.  Raises OSError."""
    for summary in summaries:
        policies = ({"policy": name, **msgspec.to_builtins(policy)} for name, policy in summary.policies.items())
        write_atomically(folder / f"{summary.scenario}.csv", as_csv(policies).encode())
        write_atomically(folder / f"{summary.scenario}.tex", as_latex(simulated_grid(summary)).encode())
    if len(summaries) > 1:
        write_atomically(folder / "scenarios.tex", as_latex(scenarios_grid(summaries)).encode())


def _simulator_notice(summary: SimulatedSummary) -> list[str]:
    alone = [name for name, policy in summary.policies.items() if not policy.together]
    if len(alone) in (0, len(summary.policies)):
        return []
    return [f"{', '.join(alone)}: in the event-driven simulator, where costs differ by 1 or 2 % from those of the other policies"]


def simulated_grid(summary: SimulatedSummary) -> Grid:
    """The policies, cheapest first."""
    metrics = [metric for metric in METRICS if metric.column and metric.key in SimulatedPolicy.__struct_fields__]
    trained = ["trained"] if any(policy.trainings > 1 for policy in summary.policies.values()) else []
    return Grid(
        header=("policy", *trained, "cost", "95 % interval", "difference", "its interval", *(metric.title for metric in metrics)),
        rows=tuple(
            (
                name,
                *([f"{policy.trainings} times" if policy.trainings > 1 else ""] if trained else []),
                COST.write(policy.cost.mean),
                interval_text(policy.cost.low, policy.cost.high),
                policy.difference.text if policy.difference is not None else "",
                policy.difference.interval if policy.difference is not None else "",
                *(metric.unit.write(getattr(policy, metric.key)) for metric in metrics),
            )
            for name, policy in summary.policies.items()
        ),
    )


def scenarios_grid(summaries: Sequence[SimulatedSummary]) -> Grid:
    """The differences of the policies in every scenario."""
    names = dict.fromkeys(name for summary in summaries for name in summary.policies)
    return Grid(
        header=("difference", *(summary.scenario for summary in summaries)),
        rows=tuple((name, *(_difference(summary.policies.get(name)) for summary in summaries)) for name in names),
    )


def _difference(policy: SimulatedPolicy | None) -> str:
    if policy is None or policy.difference is None:
        return ""
    return f"{policy.difference.text} ({policy.difference.interval})"
