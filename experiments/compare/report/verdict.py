"""The verdict of `drlctl demo` on one screen."""

from __future__ import annotations

from drlctl.experiments.compare.report.conclusions import describe_labels, list_disturbances
from drlctl.experiments.compare.report.gains import RIVALS
from drlctl.experiments.compare.report.summary import PolicySummary, Summary
from drlctl.experiments.results.metrics import COST, KB, P50, P99, PERCENT
from drlctl.runtime.console.report import Block, Grid, Text

COLUMN_TITLES = ("on time", "p50 ms", "p99 ms", "accuracy", "kB sent", "cost")


def make_verdict_blocks(summary: Summary, live: Summary) -> list[Block]:
    """A table of the simulated comparison, one of the live run, and the conditions of both."""
    lines = describe_labels(summary)
    if any(
        policy.cost_mean < 0 for policy in (*summary.policies.values(), *live.policies.values())
    ):
        lines.append("A cost can be negative, because the training job's progress is subtracted.")
    if (
        live.sim_to_live is not None
        and (error := live.sim_to_live.cost_pct_error_by_policy.get(str(live.learned))) is not None
    ):
        lines.append(f"The simulator's error in the agent's live cost: {error:+.0f}%.")
    if found := list_disturbances(live):
        lines.append(
            f"The live run had {', '.join(found)}, which the report's conditions describe."
        )

    emulated = [line.partition(":")[0] for line in summary.emulation if ": EMULATED" in line]
    lines.append(f"Emulated speeds: {', '.join(emulated) or 'none'}. Energy is modelled.")
    return [
        _make_grid(f"SIMULATED, {len(summary.seeds)} episodes", summary),
        _make_grid("LIVE, 1 episode", live),
        Text(lines),
    ]


def _make_grid(title: str, summary: Summary) -> Grid:
    """The policies, without the rivals, which have a table of their own."""
    names = [name for name in summary.policies if name not in RIVALS]
    rows = tuple((name, *_format_figures(summary.policies[name])) for name in names)
    emphasised = names.index(summary.learned) if summary.learned else None
    return Grid(
        header=(title, *COLUMN_TITLES), rows=rows, emphasised=emphasised, source=summary.system
    )


def _format_figures(policy: PolicySummary) -> list[str]:
    return [
        PERCENT.write(1 - policy.miss_fraction),
        P50.format_cell(policy),
        P99.format_cell(policy),
        "" if policy.accuracy is None else PERCENT.write(policy.accuracy),
        KB.write(policy.uplink_bytes_mean),
        COST.write(policy.cost_mean),
    ]
