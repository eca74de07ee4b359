"""The conclusions that a summary allows: whether the learned policy is better, and by how much.

A summary has two comparisons. Each policy's `difference` is against `Summary.reference`.
`Summary.comparison` sets the learned policy against the best heuristic, which is its own
`reference`; it is None if either is missing, or they have too few common episodes.
"""

from __future__ import annotations

from drlctl.agents.tuning.held_out import TIE
from drlctl.envs.simulation.supported import describe_unmodelled
from drlctl.experiments.compare.report.gains import TIMEOUT_FALLBACK
from drlctl.experiments.compare.report.summary import Summary, select_heuristics
from drlctl.experiments.results.difference import TOO_FEW
from drlctl.experiments.results.metrics import COST, UNLABELLED
from drlctl.runtime.host.keep_awake import NOTICE
from drlctl.runtime.host.steal import DISTURBING_STEAL, is_disturbed
from drlctl.runtime.profiling.reproduction import ADVICE

VERDICTS = {"cheaper": "beats", "unclear": "ties with", "dearer": "loses to"}
ENOUGH_SEEDS = 5
"""With fewer seeds, intervals are several times longer."""
OWN_SHARE = 0.99
"""Below this share of own decisions, a policy's figures are partly those of the fallback."""


def list_disturbances(summary: Summary) -> list[str]:
    """The names of the disturbances of a live run, which the caveats explain."""
    found = {
        "steal time": any(
            is_disturbed(policy.host_steal_max) for policy in summary.policies.values()
        ),
        "failovers or late decisions": bool(describe_fallbacks(summary)),
        "failed episodes": bool(summary.failures),
    }
    return [name for name, has_occurred in found.items() if has_occurred]


def describe_steal_time(summary: Summary) -> list[str]:
    """Sentences about steal time: the measures against it, and the policies it still disturbed."""
    notices = [NOTICE] if summary.kept_awake else []
    num_repeated = sum(policy.episodes_repeated for policy in summary.policies.values())
    if num_repeated:
        notices.append(
            f"{num_repeated} episode{'s were' if num_repeated > 1 else ' was'} repeated because"
            f" steal time reached {DISTURBING_STEAL:.0%}; the attempt with less of it counts"
        )

    most = {
        name: policy.host_steal_max
        for name, policy in summary.policies.items()
        if policy.host_steal_max is not None
    }
    names = [name for name, share in most.items() if is_disturbed(share)]
    if not names:
        return notices

    worst = max(most.values())
    return [
        *notices,
        (
            f"steal time reached {worst:.0%} during an episode of {', '.join(names)} and is part of"
            " the live figures; repeat the run on a quieter host"
        ),
    ]


def describe_few_seeds(summary: Summary) -> list[str]:
    """A warning about wide intervals if the run has fewer than `ENOUGH_SEEDS` seeds."""
    num = len(summary.seeds)
    if num >= ENOUGH_SEEDS:
        return []
    return [
        (
            f"{num} seed{'s say' if num > 1 else ' says'} little, and only large differences can be"
            f" clear: run {ENOUGH_SEEDS} or more, or hundreds of simulated episodes with `drlctl"
            " evaluate --simulated`"
        )
    ]


def describe_fallbacks(summary: Summary) -> list[str]:
    """A sentence about the policies that decided less than `OWN_SHARE` of their live requests."""
    shares = {
        name: (policy.fallbacks or 0) / policy.requests
        for name, policy in summary.policies.items()
        if name != TIMEOUT_FALLBACK  # its fallback is its own
    }
    affected = [
        f"{share:.0%} of {name}'s" for name, share in shares.items() if 1 - share < OWN_SHARE
    ]
    if not affected or summary.system != "live":
        return []

    return [
        (
            f"the fallback decided {' and '.join(affected)} requests, after a failover or a late"
            " decision; if the host was busy, all live figures are too poor, so repeat the run on a"
            " quiet one; for a slow policy, raise topology.decision_budget_s"
        )
    ]


def describe_simulator_error(summary: Summary) -> list[str]:
    """For a live run, a sentence on how far the simulator was off."""
    gap = summary.sim_to_live
    if gap is None or summary.reference not in (errors := gap.cost_pct_error_by_policy):
        return []
    return [
        (
            f"the simulator was off by {errors[str(summary.reference)]:+.1f}% in the cost of"
            f" {summary.reference}, and by {min(errors.values()):+.1f}% to"
            f" {max(errors.values()):+.1f}% for all policies"
        )
    ]


def describe_lost_episodes(summary: Summary) -> list[str]:
    """Describe the failed episodes: one line for each policy and error, with the seeds."""
    seeds: dict[tuple[str, str], list[str]] = {}
    for failure in summary.failures:
        seeds.setdefault((failure.policy, failure.error), []).append(str(failure.seed))
    return [
        f"{policy}, seed{'s' if len(lost) > 1 else ''} {', '.join(lost)}: {error}"
        for (policy, error), lost in seeds.items()
    ]


def _list_ties(summary: Summary, best: str) -> list[str]:
    """The policies whose difference from `best` is unclear.

    Only differences from the reference have intervals. Other policies tie at a difference of 0.0%.
    """
    least = summary.policies[best].cost_mean
    ties = []
    for name, policy in summary.policies.items():
        difference = None
        if summary.reference in (name, best):
            difference = policy.difference or summary.policies[best].difference
        is_unclear = difference is not None and difference.verdict == "unclear"
        is_equal = policy.cost_mean - least <= TIE * abs(least)
        if name != best and (is_unclear or is_equal):
            ties.append(name)
    return ties


def _describe_cheapest(summary: Summary) -> str:
    best, policy = next(iter(summary.policies.items()))  # they are sorted by cost
    cheapest = f"{best} is cheapest, at {COST.write(policy.cost_mean)} a request"
    if summary.learned is not None and select_heuristics(summary.policies, summary.learned):
        return (
            f"{cheapest}; there are too few common episodes to compare {summary.learned} with"
            " the others."
        )
    if ties := _list_ties(summary, best):
        return f"{cheapest}, but not clearly cheaper than {' or '.join(ties)}."
    return f"{cheapest}."


def describe_reproduction(summary: Summary) -> list[str]:
    """For a site, the check that its simulation has passed, or else what to do about it."""
    if summary.reproduction is None:
        return []
    if not summary.reproduction.has_failed:
        return [summary.reproduction.describe()]
    if summary.system == "simulated":
        return [f"the simulated figures do not describe the site; {ADVICE}"]
    return [f"the live figures are measured, but that simulation tuned the baselines; {ADVICE}"]


def write_headline(summary: Summary) -> str:
    """The verdict of a run. A difference is clear if its 95 % interval does not contain 0."""
    if summary.reproduction is not None and summary.reproduction.has_failed:
        return f"No verdict, because {summary.reproduction.describe()}."

    comparison = summary.comparison
    if comparison is None:
        return _describe_cheapest(summary)

    verdict = comparison.difference.verdict
    outcome = (
        "has no clear result against"
        if comparison.difference.interval == TOO_FEW
        else VERDICTS[verdict]
    )
    rival = "the simulator's best baseline" if comparison.chosen_before else "the best baseline"
    headline = (
        f"{comparison.policy} {outcome} {rival}, {comparison.reference}: cost"
        f" {comparison.difference.phrase}."
    )
    if (other := summary.hindsight) is not None and other.difference.verdict == "dearer":
        return (
            f"{headline} It loses to {other.reference}, the best in this run: cost"
            f" {other.difference.phrase}."
        )
    if verdict == "unclear" and comparison.alike_fraction is not None:
        return (
            f"{headline} They take the same decision for {comparison.alike_fraction:.0%} of the"
            " requests."
        )
    return headline


def describe_labels(summary: Summary) -> list[str]:
    """A warning if the accuracy was measured without labels."""
    return [UNLABELLED] if summary.is_unlabelled else []


def list_caveats(summary: Summary) -> list[str]:
    """The conditions and limits of the figures."""
    caveats = [
        *describe_reproduction(summary),
        *describe_few_seeds(summary),
        *describe_fallbacks(summary),
        *describe_steal_time(summary),
        *describe_labels(summary),
        *summary.emulation,
        *summary.modelled,
    ]

    # `summary.nodes` are sentences about the machines of a site.
    caveats += [*summary.nodes, *describe_unmodelled(summary.not_modelled)]
    if summary.simulator is not None:
        caveats.insert(
            0,
            f"SIMULATED: all policies ran in the {summary.simulator} simulator; the intervals do"
            " not include its error",
        )
    if summary.learned is not None and summary.policies[summary.learned].trainings == 1:
        caveats.append(
            f"{summary.learned} is one training; another training seed gives another policy"
        )

    caveats += [f"INCOMPLETE: {line}" for line in describe_lost_episodes(summary)]
    incomplete = [
        name for name, policy in summary.policies.items() if policy.episodes != len(summary.seeds)
    ]
    if incomplete:
        caveats.append(
            "episodes are missing, so the means of these policies are not comparable:"
            f" {', '.join(incomplete)}"
        )
    if summary.comparison is not None and not summary.comparison.chosen_before:
        caveats.append(
            "the best heuristic was chosen on the same requests, which favours the heuristics"
        )

    gap = summary.sim_to_live
    if gap is not None and gap.same_winner is False:
        caveats.append("the cheapest policy in the simulator is not the cheapest one live")
    return caveats
