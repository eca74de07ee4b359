"""The first lines of a site's report.

They have its policy's gain over never or always offloading, and the simulator's error.
"""

from __future__ import annotations

from drlctl.experiments.results.difference import TOO_FEW
from drlctl.experiments.studies.policies.summary import PolicySummary, Summary

RIVALS = {"the device alone": ("device-only",), "always offloading": ("edge-only", "cloud-only")}
"""Baseline -> the policies that stand for it. If there are several, the cheapest one counts."""


def describe_gains(summary: Summary) -> list[str]:
    """A line for each rival, and for a live run one about the simulator.

    The summary's reference is the site's policy.
    """
    own = summary.policies.get(str(summary.reference))
    where = "live" if summary.system == "live" else "SIMULATED"
    lines = []
    for title, names in RIVALS.items():
        rival = next((policy for name, policy in summary.policies.items() if name in names), None)
        gain = "no result, because the privacy limit forbids it or its episodes failed"
        if own is not None and rival is not None:
            gain = (
                f"{summary.reference} {_describe_saving(rival)}; {_describe_service(own)}, against"
                f" {_describe_service(rival)}"
            )
        lines.append(f"{where}, over {title}: {gain}")

    gap = summary.sim_to_live
    if gap is not None and summary.reference in (errors := gap.cost_pct_error_by_policy):
        lines.append(
            f"the simulator was off by {errors[str(summary.reference)]:+.1f}% in the cost of"
            f" {summary.reference}, and by {min(errors.values()):+.1f}% to"
            f" {max(errors.values()):+.1f}% for all policies"
        )
    return lines


def _describe_saving(rival: PolicySummary) -> str:
    """What the site's policy saves.

    The verdict is about the rival, so "cheaper" is a loss for the site.
    """
    difference = rival.difference
    if difference is None or (saving := difference.saving) is None:
        return "has no relative saving"

    amount = f"saves {saving.mean:.1%} of the cost"
    low, high = saving.low, saving.high
    if saving.mean < 0:
        amount = f"costs {-saving.mean:.1%} more"
        low, high = -high, -low
    if difference.interval == TOO_FEW:
        interval = TOO_FEW
    else:
        interval = f"95 % interval {low:.1%} to {high:.1%}"

    verdict = {
        "dearer": "",
        "unclear": ", which is no clear difference",
        "cheaper": ", which is a LOSS",
    }[difference.verdict]
    return f"{amount} ({interval}){verdict}"


def _describe_service(policy: PolicySummary) -> str:
    median = (
        "beyond the SLO"
        if policy.latency_p50_s is None
        else f"of {policy.latency_p50_s * 1e3:.1f} ms"
    )
    return f"{1 - policy.miss_fraction:.1%} on time and a median {median}"
