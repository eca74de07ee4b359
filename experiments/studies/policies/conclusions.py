"""The conclusions that a summary allows: whether the learned policy is better, by how much, and where it is not."""

from __future__ import annotations

import msgspec

from drlctl.envs.simulation.supported import left_out_notice
from drlctl.experiments.results.metrics import COST, metrics_in
from drlctl.experiments.studies.policies.summary import Summary
from drlctl.runtime.host.keep_awake import NOTICE
from drlctl.runtime.host.steal import DISTURBING_STEAL, is_disturbed

VERDICTS = {"cheaper": "is cheaper than", "dearer": "is more expensive than", "unclear": "shows no clear difference to"}
ENOUGH_SEEDS = 5
"""With fewer seeds, intervals are several times longer."""
OWN_SHARE = 0.99
"""If a policy decides less than this share of its requests, its figures are partly those of the device's fallback."""


class Conclusions(msgspec.Struct, frozen=True, kw_only=True):
    """The conclusions as sentences in plain text."""

    headline: str
    differences: tuple[str, ...] = ()
    """Each policy against `Summary.reference`."""
    wins: tuple[str, ...]
    """Where the learned policy is better."""
    losses: tuple[str, ...]
    """Where it is worse, or the difference is not clear."""
    caveats: tuple[str, ...]
    """Conditions and limits of the figures."""


def conclude(summary: Summary) -> Conclusions:
    """The conclusions of a run.  A difference is clear if its 95 % interval does not contain 0."""
    wins: list[str] = []
    losses: list[str] = []
    _rivals(summary, wins, losses)
    _loads(summary, wins, losses)
    _seeds(summary, wins, losses)
    _metrics(summary, wins, losses)
    return Conclusions(
        headline=_headline(summary),
        differences=tuple(_differences(summary)),
        wins=tuple(wins),
        losses=tuple(losses),
        caveats=tuple(_caveats(summary)),
    )


def host_notice(summary: Summary) -> list[str]:
    """Sentences about steal time: the measures against it, and the policies that it disturbed nevertheless."""
    notices = [NOTICE] if summary.kept_awake else []
    num_repeated = sum(policy.episodes_repeated for policy in summary.policies.values())
    if num_repeated:
        notices.append(
            f"{num_repeated} episode{'s were' if num_repeated > 1 else ' was'} repeated because steal time reached {DISTURBING_STEAL:.0%};"
            " the attempt with less of it counts"
        )
    most = {name: policy.host_steal_max for name, policy in summary.policies.items() if policy.host_steal_max is not None}
    names = [name for name, share in most.items() if is_disturbed(share)]
    if not names:
        return notices
    worst = max(most[name] for name in names)
    return [
        *notices,
        f"steal time reached {worst:.0%} during an episode of {', '.join(names)} and is part of the live figures;"
        " repeat the run on a quieter host",
    ]


def seeds_notice(summary: Summary) -> list[str]:
    """A sentence about the intervals if there are fewer than `ENOUGH_SEEDS`."""
    num = len(summary.seeds)
    if num >= ENOUGH_SEEDS:
        return []
    return [
        f"{num} seed{'s say' if num > 1 else ' says'} little, and only large differences can be clear:"
        f" run {ENOUGH_SEEDS} or more, or hundreds of simulated episodes with `drlctl evaluate --simulated`"
    ]


def fallback_notice(summary: Summary) -> list[str]:
    """A sentence about the policies that decided less than `OWN_SHARE` of their live requests themselves."""
    shares = {name: policy.fallbacks / policy.requests for name, policy in summary.policies.items()}
    affected = [f"{share:.0%} of {name}'s" for name, share in shares.items() if 1 - share < OWN_SHARE]
    if not affected or summary.system != "live":
        return []
    return [
        f"the fallback decided {' and '.join(affected)} requests; repeat the run on a quiet machine, or raise topology.decision_budget_s"
    ]


def lost_episodes(summary: Summary) -> list[str]:
    """One line for each policy and error, with the seeds."""
    seeds: dict[tuple[str, str], list[str]] = {}
    for failure in summary.failures:
        seeds.setdefault((failure.policy, failure.error), []).append(str(failure.seed))
    return [f"{policy}, seed{'s' if len(lost) > 1 else ''} {', '.join(lost)}: {error}" for (policy, error), lost in seeds.items()]


def _headline(summary: Summary) -> str:
    comparison = summary.comparison
    if comparison is None:
        best, policy = next(iter(summary.policies.items()))
        cheapest = f"{best} is cheapest, at {COST.write(policy.cost_mean)} a request"
        if summary.learned is not None and len(summary.policies) > 1:
            return f"{cheapest}; one episode beside a training job is too little to compare {summary.learned} with the others."
        return f"{cheapest}."
    ours, theirs, cost = comparison.learned, f"the best heuristic, {comparison.best_heuristic}", f"cost {comparison.difference.phrase}"
    match comparison.difference.verdict:
        case "cheaper":
            return f"{ours} beats {theirs}: {cost}."
        case "dearer":
            return f"{ours} does not beat {theirs}: {cost}."
        case _:
            alike = f"They take the same decision for {comparison.alike_fraction:.0%} of the requests."
            return f"{ours} shows no clear difference to {theirs}: {cost}. {alike}"


def _differences(summary: Summary) -> list[str]:
    """Each policy against the reference."""
    lines = []
    for name, policy in summary.policies.items():
        if policy.to_reference is not None:
            lines.append(f"{name} {VERDICTS[policy.to_reference.verdict]} {summary.reference}: cost {policy.to_reference.phrase}")
    return lines


def _rivals(summary: Summary, wins: list[str], losses: list[str]) -> None:
    """The learned policy against each heuristic."""
    rivals: dict[str, list[str]] = {"cheaper": [], "unclear": [], "dearer": []}
    for name, policy in summary.policies.items():
        if policy.of_learned is not None:
            rivals[policy.of_learned.verdict].append(name)
    if rivals["cheaper"]:
        wins.append(f"cheaper than {', '.join(rivals['cheaper'])} (95 % interval of each difference below 0)")
    if rivals["dearer"]:
        losses.append(f"more expensive than {', '.join(rivals['dearer'])} (95 % interval of each difference above 0)")
    if rivals["unclear"]:
        losses.append(f"no clear difference to {', '.join(rivals['unclear'])}")


def _loads(summary: Summary, wins: list[str], losses: list[str]) -> None:
    for row in summary.by_load:
        where = (
            f"at {row.load} load ({row.arrivals_low_per_s} to {row.arrivals_high_per_s} requests/s):"
            f" cost {COST.write(row.learned_cost)} against {COST.write(row.heuristic_cost)}"
        )
        match row.difference.verdict:
            case "cheaper":
                wins.append(f"cheaper {where}")
            case "dearer":
                losses.append(f"more expensive {where}")
            case _:
                losses.append(f"no clear difference {where}")


def _seeds(summary: Summary, wins: list[str], losses: list[str]) -> None:
    comparison = summary.comparison
    if comparison is None:
        return
    left = summary.policies[comparison.learned].cost_by_seed
    right = summary.policies[comparison.best_heuristic].cost_by_seed
    shared = [seed for seed in left if seed in right]
    lost = [seed for seed in shared if left[seed] >= right[seed]]
    if lost:
        losses.append(f"not cheaper than {comparison.best_heuristic} in {len(lost)} of {len(shared)} seeds ({', '.join(lost)})")
    elif shared:
        wins.append(f"cheaper than {comparison.best_heuristic} in each of the {len(shared)} seeds")


def _metrics(summary: Summary, wins: list[str], losses: list[str]) -> None:
    """The learned policy against the best heuristic of each metric, at any cost."""
    if summary.learned is None or len(summary.policies) < 2:
        return
    for metric in metrics_in("conclusions"):
        values = {name: value for name, policy in summary.policies.items() if (value := getattr(policy, metric.key)) is not None}
        mine = values.pop(summary.learned, None)
        if mine is None or not values:
            continue
        best = (max if metric.better == "more" else min)(values, key=values.__getitem__)
        ours, theirs = metric.phrase(mine), metric.phrase(values[best])
        if ours == theirs:
            continue
        if (mine > values[best]) == (metric.better == "more"):
            wins.append(f"{metric.name}: {ours}, the best heuristic ({best}) {theirs}")
        else:
            cost = COST.write(summary.policies[best].cost_mean)
            losses.append(f"{metric.name}: {ours}, {best} {theirs} (at a cost of {cost} a request)")


def _caveats(summary: Summary) -> list[str]:
    caveats = [*seeds_notice(summary), *fallback_notice(summary), *host_notice(summary), *summary.emulation, *summary.modelled]
    caveats += [*summary.nodes, *left_out_notice(summary.not_modelled)]
    if summary.system == "simulated":
        caveats.insert(0, "SIMULATED: all figures come from a simulator, none from a live system")
    caveats += [f"INCOMPLETE: {line}" for line in lost_episodes(summary)]
    incomplete = [name for name, policy in summary.policies.items() if set(policy.seeds) != set(summary.seeds)]
    if incomplete:
        caveats.append(f"episodes are missing, so the means of these policies are not comparable: {', '.join(incomplete)}")
    if summary.comparison is not None and not summary.comparison.chosen_before:
        caveats.append("the best heuristic was chosen on the same requests, which favours the heuristics")
    gap = summary.sim_to_live
    if gap is not None and gap.same_winner is False:
        caveats.append("the cheapest policy in the simulator is not the cheapest one live")
    return caveats
