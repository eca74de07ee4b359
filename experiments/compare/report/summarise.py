"""Compute the summary of a live or simulated comparison. The same results give the same summary.

An `arm` is the `Results` of one policy: arrays of its requests' costs and other figures. Live runs
also have a `Record` of each request. There are two comparisons: each policy with the run's
reference policy, and the learned policy with the best heuristic (`HeadToHead`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from statistics import fmean

from msgspec.structs import replace

from drlctl.envs.objective import TERMS, TRAINING_TERM
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.supported import list_unmodelled
from drlctl.experiments.compare.evaluate import EpisodeFailure
from drlctl.experiments.compare.report.gains import compare_with_rivals
from drlctl.experiments.compare.report.summary import (
    DecisionShare,
    HeadToHead,
    JobSummary,
    PolicySummary,
    Simulator,
    Summary,
    select_heuristics,
)
from drlctl.experiments.compare.sim_to_live import SimToLive
from drlctl.experiments.results.columns import Results, name_term_column, pair_arms
from drlctl.experiments.results.difference import compute_difference
from drlctl.experiments.results.metrics import measure
from drlctl.experiments.results.records import Record, group_by_policy
from drlctl.experiments.results.runs import RunInfo
from drlctl.experiments.results.stats import estimate_mean
from drlctl.runtime.core.placement import describe_choice
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import TIERS, Breakdown
from drlctl.runtime.profiling.reproduction import forbids_verdict

MODELLED = (
    "energy: MODELLED from compute time and radio power (runtime/energy/model.py), not metered",
    "simulated and predicted latencies: MODELLED from the profile",
)
METHOD = (
    "95 % intervals over episodes by Student's t with Johnson's correction for skewed costs;"
    " differences are paired by (seed, request)"
)


def summarise(
    info: RunInfo,
    scenario: Scenario,
    results: Mapping[str, Results],
    *,
    simulator: Simulator | None = None,
    records: Sequence[Record] = (),
    gap: SimToLive | None = None,
    failures: Sequence[EpisodeFailure] = (),
) -> Summary:
    """The summary of the `results` of each policy. `scenario` is the evaluated one.

    `simulator`: the one that gave the results; None if they are live. `records`: those of live
    results, for the details of each policy.
    `gap`: how far the simulator was from the live results.
    Raises InvalidInput without results.
    """
    if not results:
        reasons = "; ".join(sorted({failure.error for failure in failures})) or "no episode was run"
        raise InvalidInput(f"run {info.name} has no records to summarise: {reasons}")

    learned = info.learned if info.learned in results else None
    reference = info.reference or learned
    groups = group_by_policy(records)
    policies = {
        name: _summarise_policy(
            arm,
            results.get(reference) if reference and reference != name else None,
            () if info.own_price else TERMS,
        )
        for name, arm in results.items()
    }
    policies |= {
        name: _add_details(policies[name], results[name], group) for name, group in groups.items()
    }
    policies = dict(sorted(policies.items(), key=lambda item: item[1].cost_mean))
    best = _choose_best_heuristic(policies, learned, info.best_heuristic)
    cheapest = _choose_best_heuristic(policies, learned, None)
    comparison = None
    hindsight = None
    if learned and best:
        chosen_before = best == info.best_heuristic
        comparison = _compare_with_best(learned, best, results, groups, chosen_before=chosen_before)
    if learned and cheapest and cheapest != best:
        hindsight = _compare_with_best(learned, cheapest, results, groups, chosen_before=False)

    summary = Summary(
        with_and_without=compare_with_rivals(results, learned),
        run=info.name,
        scenario=scenario.name,
        description=scenario.description,
        command=info.command,
        seed=info.seed,
        seeds=info.seeds,
        requests_per_episode=scenario.num_requests,
        num_devices=scenario.topology.num_devices,
        created_at=info.created_at,
        versions=info.versions,
        system="live" if simulator is None else "simulated",
        simulator=simulator,
        # `info.nodes` describes the machines of a site, and is empty otherwise. A site's links are
        # real: its scenario only replays them.
        emulation=() if info.nodes else tuple(scenario.topology.describe_emulation()),
        nodes=info.nodes,
        modelled=MODELLED,
        is_unlabelled=info.is_unlabelled,
        kept_awake=any(record.kept_awake for record in records),
        not_modelled=list_unmodelled(scenario),
        method=METHOD,
        learned=learned,
        reference=reference if reference in results else None,
        policies=policies,
        comparison=comparison,
        hindsight=hindsight,
        sim_to_live=gap,
        failures=tuple(failures),
        reproduction=info.reproduction,
        own_price=info.own_price,
    )
    return _withhold_verdict(summary) if forbids_verdict(info.reproduction) else summary


def _withhold_verdict(summary: Summary) -> Summary:
    """The summary without the conclusions that rest on a simulation that has failed its check.

    A live run keeps its measurements. But that simulation has chosen and tuned its baselines.
    """
    summary = replace(summary, comparison=None, hindsight=None)
    if not summary.is_refuted:
        return summary
    policies = {name: replace(one, difference=None) for name, one in summary.policies.items()}
    return replace(summary, with_and_without=(), reference=None, policies=policies)


def split_latency(breakdown: Breakdown) -> dict[str, float]:
    """The parts of a breakdown by name, like `client` and `queue edge`, seconds."""
    parts = {
        name: getattr(breakdown, f"{name}_s")
        for name in ("client", "preprocess", "decision", "postprocess")
    }
    for name in ("reuse", "queue", "compute", "codec", "serialise", "transfer"):
        places = ("uplink", "wan") if name == "transfer" else TIERS
        parts |= {
            f"{name} {place}": seconds
            for place, seconds in zip(places, getattr(breakdown, f"{name}_s"), strict=True)
        }
    return parts


def _summarise_policy(
    arm: Results, reference: Results | None, usual_terms: Iterable[str]
) -> PolicySummary:
    """`usual_terms` are listed even if the arm has no column for them."""
    cost = estimate_mean(
        arm.split_by_episode("cost"), [arm.average_by_training("cost")], is_cost=True
    )
    terms = (*usual_terms, *arm.terms)
    difference = None
    if reference is not None and _can_compare(arm, reference):
        difference = compute_difference(arm, reference)
    return PolicySummary(
        **measure(arm, PolicySummary),
        episodes=len(arm.seeds),
        trainings=arm.num_trainings,
        cost_ci95=(cost.low, cost.high),
        difference=difference,
        cost_terms={term: arm.mean(name_term_column(term)) or 0.0 for term in terms},
    )


def _has_job(arm: Results) -> bool:
    return arm.mean(name_term_column(TRAINING_TERM)) is not None


def _can_compare(arm: Results, reference: Results) -> bool:
    """Whether a difference can have an interval.

    A training job has one result per episode, so it needs two common episodes.
    """
    return not _has_job(arm) or len({*arm.seeds} & {*reference.seeds}) > 1


def _add_details(policy: PolicySummary, arm: Results, records: Sequence[Record]) -> PolicySummary:
    parts = [split_latency(record.breakdown) for record in records if not record.failed]
    exits = Counter(str(record.exit) for record in records if record.exit is not None)
    part_names = parts[0] if parts else ()
    return replace(
        policy,
        memory_bytes={
            tier: max(record.memory_bytes[index] for record in records)
            for index, tier in enumerate(TIERS)
        },
        exits={exit: count / exits.total() for exit, count in sorted(exits.items())},
        seeds=arm.seeds,
        statuses=dict(Counter(record.status for record in records).most_common()),
        decided_by=dict(Counter(record.decided_by for record in records).most_common()),
        cost_by_seed={
            str(seed): float(costs.mean())
            for seed, costs in zip(arm.seeds, arm.split_by_episode("cost"), strict=True)
        },
        latency_parts_s={name: fmean(each[name] for each in parts) for name in part_names},
        decisions=_compute_decision_shares(records),
        host_steal_max=max(
            (record.host_steal for record in records if record.host_steal is not None), default=None
        ),
        episodes_repeated=len({record.seed for record in records if record.attempts > 1}),
        job=_summarise_jobs(records),
    )


def _summarise_jobs(records: Sequence[Record]) -> JobSummary | None:
    """Summarise the jobs in the records of one policy; None without a training job."""
    # An episode has one job, so each seed counts once.
    reports = {record.seed: record.job for record in records if record.job is not None}.values()
    if not reports:
        return None
    num_rounds = sum(report.num_rounds for report in reports)
    return JobSummary(
        loss_drop_mean=fmean(report.loss_drop for report in reports),
        final_loss_mean=fmean(report.final_loss for report in reports),
        rounds_mean=num_rounds / len(reports),
        steps_per_round=sum(report.num_steps for report in reports) / max(num_rounds, 1),
    )


def _choose_best_heuristic(
    policies: Mapping[str, PolicySummary], learned: str | None, chosen: str | None
) -> str | None:
    """The heuristic that was `chosen` beforehand, or else the cheapest.

    Only those with the most episodes count. `policies` is sorted.
    """
    names = select_heuristics(policies, learned)
    complete = [
        name
        for name in names
        if policies[name].episodes == max(policies[other].episodes for other in names)
    ]
    if chosen in complete:
        return chosen
    return next(iter(complete), None)


def _compare_with_best(
    learned: str,
    best: str,
    results: Mapping[str, Results],
    groups: Mapping[str, Sequence[Record]],
    *,
    chosen_before: bool,
) -> HeadToHead | None:
    arm, reference = pair_arms(results[learned], results[best])
    found = compute_difference(arm, reference)
    if found is None or not _can_compare(arm, reference):
        return None

    return HeadToHead(
        policy=learned,
        reference=best,
        chosen_before=chosen_before,
        difference=found,
        alike_fraction=_measure_agreement(groups[learned], groups[best]) if groups else None,
    )


def _measure_agreement(left: Sequence[Record], right: Sequence[Record]) -> float:
    """Share of the common requests with the same decision.

    The taus of the training job are ignored.
    """
    ours, theirs = (
        {record.key: record.decision and record.decision.to_candidate() for record in side}
        for side in (left, right)
    )
    return fmean(ours[key] == theirs[key] for key in ours if key in theirs)


def _compute_decision_shares(records: Sequence[Record]) -> tuple[DecisionShare, ...]:
    counts = Counter(
        (
            record.placement,
            describe_choice(record.decision, record.placement),
            record.decision.variant,
            record.decision.exit,
        )
        for record in records
        if record.decision is not None
    )
    total = counts.total()
    return tuple(
        DecisionShare(
            placement=place, choice=sent, variant=variant, exit=exit, fraction=count / total
        )
        for (place, sent, variant, exit), count in counts.most_common()
    )
