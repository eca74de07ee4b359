"""The verdict of `drlctl demo` on one screen: what the learned policy saves in the simulator, and how a live run agrees."""

from __future__ import annotations

from collections.abc import Iterator

from drlctl.experiments.output.report import Block, Grid, Text
from drlctl.experiments.results.difference import TOO_FEW
from drlctl.experiments.results.metrics import COST, PERCENT
from drlctl.experiments.studies.policies.conclusions import disturbances, policies_by_verdict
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
"""Policy -> the title of the rows that begin with it."""
EXTENDED = "-extended"
"""End of the names of published methods that choose among the same decisions as the learned policy."""
FAR_OFF_PERCENT = 10.0
"""With a larger median error of replayed latencies, the live check does not confirm the simulator."""


def verdict_blocks(summary: Summary, live: Summary) -> list[Block]:
    """At most 21 lines of 80 characters.  `summary` is simulated, with the learned policy as reference; `live` has the best policies."""
    return [
        Text([f"{summary.scenario}: {len(summary.seeds)} SIMULATED episodes that training and tuning never saw"]),
        _savings(summary),
        Text([_conclusion(summary)], "headline"),
        Text(["", *_live_check(summary, live), _emulation(summary)]),
    ]


def _savings(summary: Summary) -> Grid:
    titles = {name: title for name, title in RIVALS.items() if name in summary.policies}
    extended = [name for name in summary.policies if name.endswith(EXTENDED)]
    titles |= dict.fromkeys(extended[:1], "best extension")
    if summary.comparison is not None:
        titles[summary.comparison.reference] = "the best rule"
    titles[str(summary.learned)] = "the controller"
    return Grid(
        header=("strategy", "policy", "cost", "missed", "learned saves", "95 % interval"),
        rows=tuple((title, name, *_figures(summary.policies[name])) for name, title in titles.items()),
        emphasised=len(titles) - 1,
    )


def _figures(policy: PolicySummary) -> tuple[str, ...]:
    figures = COST.write(policy.cost_mean), PERCENT.write(policy.miss_fraction)
    if policy.difference is None:
        return (*figures, "", "")
    saving = policy.difference.saving or policy.difference.absolute
    unit = PERCENT if policy.difference.saving else COST
    if policy.difference.interval == TOO_FEW:
        interval = TOO_FEW
    else:
        interval = f"{unit.write(saving.low)} to {unit.write(saving.high)}"
    return (*figures, unit.write(saving.mean), interval)


def _conclusion(summary: Summary) -> str:
    """Whether the learned policy is clearly cheaper than all others, also than those without a row."""
    others = policies_by_verdict(summary)
    num_others = len(summary.policies) - 1
    if others["cheaper"]:
        return f"This training did not pay: {others['cheaper'][0]} is clearly cheaper."
    if others["unclear"]:
        return f"Clearly cheaper than {len(others['dearer'])} of {num_others}; no clear difference to {others['unclear'][0]}."
    return f"This training's policy is clearly cheaper than all {num_others} other policies."


def _live_check(summary: Summary, live: Summary) -> Iterator[str]:
    yield f"LIVE check: the best {len(live.policies)} on {len(live.seeds)} of these episodes, learned on a site's device"
    gap = summary.sim_to_live
    if gap is not None and (errors := gap.cost_pct_error_by_policy.values()):
        yield f"  their simulated cost is {min(errors):+.1f}% to {max(errors):+.1f}% off the live one"
    if gap is not None and (error := gap.latency_median_abs_pct_error) is not None:
        if error > FAR_OFF_PERCENT:
            warning = ": NOT confirmed; was the machine busy?"
        else:
            warning = f", in the median of {gap.num_compared} requests"
        yield f"  replayed latencies are {error:.1f}% off{warning}"
    if live.comparison is not None:
        difference = live.comparison.difference
        yield f"  live cost against {live.comparison.reference}: {difference.text} ({difference.interval})"
    if found := disturbances(live):
        yield f"  disturbed by {', '.join(found)}: see the report"


def _emulation(summary: Summary) -> str:
    parts = [line.partition(":")[0] for line in summary.emulation if ": EMULATED" in line]
    return f"EMULATED: {', '.join(parts) or 'nothing'}. MODELLED: energy."
