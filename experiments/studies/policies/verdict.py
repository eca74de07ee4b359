"""The verdict of `drlctl demo` on one screen: how many answers of each policy are in time and right, and the bytes that they take."""

from __future__ import annotations

from collections.abc import Iterator

from drlctl.experiments.output.report import Block, Grid, Text
from drlctl.experiments.results.metrics import COST, KB, PERCENT
from drlctl.experiments.studies.policies.conclusions import group_by_verdict, list_disturbances
from drlctl.experiments.studies.policies.summary import PolicySummary, Summary

RIVALS = {
    "device-only": "never offload",
    "edge-only": "always offload",
    "cloud-only": "",
    "best-fixed": "never adapt",
    "neurosurgeon": "published",
    "edgent": "",
    "dads": "",
}
"""Policy -> the title of the group of rows that it begins; empty if it continues the group above."""
EXTENDED = "-extended"
"""Suffix in the names of published methods that choose among the same decisions as the learned policy."""
VERDICTS = {"cheaper": "The agent loses", "unclear": "A tie", "dearer": "The agent wins"}
"""How a rule compares with the learned policy -> the verdict.  The worst for the learned policy comes first."""
FAR_OFF_PERCENT = 10.0
"""With a larger median error of replayed latencies, the live check does not confirm the simulator."""


def make_verdict_blocks(summary: Summary, live: Summary, in_time: float | None) -> list[Block]:
    """The verdict as blocks of a report, in at most 22 lines of 80 characters.

    `summary` is simulated, with the learned policy as reference.  `live` has that policy and the best rule.  `in_time`: the goal, if any.
    """
    titles = _choose_rows(summary)
    rows = [(title, name, *_format_figures(summary.policies[name], in_time)) for name, title in titles.items()]
    rows += [("LIVE", name, *_format_figures(policy, in_time)) for name, policy in live.policies.items()]
    header = ("strategy", "policy", "in time", "right", "kB sent", "cost", "goal" if in_time else "")
    return [
        Text([summary.description, f"{len(summary.seeds)} new SIMULATED episodes; a LIVE site ran {len(live.seeds)} of them."]),
        Grid(header=header, rows=tuple(rows), emphasised=len(titles) - 1),
        Text([_state_verdict(summary), *_check_simulator(summary, live), _describe_emulation(summary)]),
    ]


def _state_verdict(summary: Summary) -> str:
    """A sentence that calls the comparison with the best rule a win, a tie or a loss."""
    others = group_by_verdict(summary)
    verdict = next(verdict for verdict in VERDICTS if others[verdict])
    name = others[verdict][0]
    difference = summary.policies[name].difference
    assert difference is not None
    return f"{VERDICTS[verdict]}: {name} costs {difference.phrase}."


def _choose_rows(summary: Summary) -> dict[str, str]:
    """Policy -> the title of its row.  `summary.policies` has the cheapest first.  The agent's row comes last."""
    titles = {name: title for name, title in RIVALS.items() if name in summary.policies}
    extended = [name for name in summary.policies if name.endswith(EXTENDED)]
    titles |= dict.fromkeys(extended[:1], "best extension")
    if summary.comparison is not None:
        titles[summary.comparison.reference] = "the best rule"
    titles[str(summary.learned)] = "the agent"
    return titles


def _format_figures(policy: PolicySummary, goal: float | None) -> tuple[str, ...]:
    in_time = 1 - policy.miss_fraction
    right = "" if policy.accuracy is None else PERCENT.write(policy.accuracy)
    state = ""
    if goal:
        state = "met" if in_time >= goal else "MISSED"
    return f"{in_time:.2%}", right, KB.write(policy.uplink_bytes_mean), COST.write(policy.cost_mean), state


def _check_simulator(summary: Summary, live: Summary) -> Iterator[str]:
    gap = summary.sim_to_live
    if gap is not None and gap.cost_pct_error_by_policy and (error := gap.latency_median_abs_pct_error) is not None:
        costs = gap.cost_pct_error_by_policy.values()
        yield f"Simulated against live: latencies {error:.0f}% off, costs {min(costs):+.0f}% to {max(costs):+.0f}%."
        if error > FAR_OFF_PERCENT:
            yield "That is far off. If this host is quiet, `drlctl profile` measures it."
    if found := list_disturbances(live):
        yield f"The live run had {', '.join(found)}: see the report."


def _describe_emulation(summary: Summary) -> str:
    parts = [line.partition(":")[0] for line in summary.emulation if ": EMULATED" in line]
    return f"EMULATED: {', '.join(parts) or 'nothing'}. MODELLED: energy."
