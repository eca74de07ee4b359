"""The summary of a run, computed from its records.  The same records give the same summary."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import msgspec
import numpy as np

from drlctl.envs.objective import TERMS, TRAINING_TERM
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.supported import not_modelled
from drlctl.experiments.results.columns import results_of
from drlctl.experiments.results.difference import difference as difference_of
from drlctl.experiments.results.metrics import measure
from drlctl.experiments.results.records import Record, by_policy
from drlctl.experiments.results.runs import RunInfo
from drlctl.experiments.results.stats import mean_interval
from drlctl.experiments.running.evaluate import EpisodeFailure
from drlctl.experiments.running.placement import choice
from drlctl.experiments.running.sim_to_live import sim_to_live
from drlctl.experiments.studies.policies.job_summary import job_summary
from drlctl.experiments.studies.policies.load import compare_by_load
from drlctl.experiments.studies.policies.summary import Comparison, DecisionShare, PolicySummary, Summary
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import TIERS, Breakdown, Decision

MODELLED = (
    "energy: MODELLED from compute time and radio power (runtime/energy/model.py), not metered",
    "simulated and predicted latencies: MODELLED from the profile",
)
METHOD = "95 % intervals over episodes by Student's t with Johnson's correction for skewed costs; differences are paired by (seed, request)"
LATENCY_PARTS = (
    "client",
    "preprocess",
    "decision",
    *(f"{part} {tier}" for part in ("reuse", "load", "queue", "compute", "codec", "serialise") for tier in TIERS),
    "transfer uplink",
    "transfer wan",
    "handover",
    "postprocess",
)


def summarise(
    info: RunInfo,
    scenario: Scenario,
    records: Sequence[Record],
    *,
    simulated: Sequence[Record] = (),
    failures: Sequence[EpisodeFailure] = (),
    learned: str | None = None,
) -> Summary:
    """Compute the summary of a run.  `scenario` is the evaluated one; `learned` is the policy to compare with the others.

    Raises InvalidInput without records.
    """
    groups = by_policy(records)
    if not groups:
        reasons = "; ".join(sorted({failure.error for failure in failures})) or "no episode was run"
        raise InvalidInput(f"run {info.name} has no records to summarise: {reasons}")
    learned = learned if learned in groups else None
    has_job = any(record.job is not None for record in records)  # a training job has one result per episode, not per request
    compared = learned if learned is None or not has_job or len({record.seed for record in groups[learned]}) > 1 else None
    reference = info.reference if info.reference in groups and (not has_job or len(info.seeds) > 1) else None
    policies = {
        name: _policy(
            rows,
            groups[compared] if compared not in (None, name) else (),
            groups[reference] if reference not in (None, name) else (),
        )
        for name, rows in groups.items()
    }
    comparison = _comparison(policies, groups, compared, info.best_heuristic)
    return Summary(
        run=info.name,
        scenario=scenario.name,
        description=scenario.description,
        command=info.command,
        seed=info.seed,
        seeds=info.seeds,
        requests_per_episode=scenario.workload.num_requests,
        created_at=info.created_at,
        versions=info.versions,
        system=records[0].system,
        emulation=tuple(scenario.topology.emulation_notice()),
        nodes=info.nodes,
        modelled=MODELLED,
        kept_awake=any(record.kept_awake for record in records),
        not_modelled=not_modelled(scenario),
        method=METHOD,
        learned=learned,
        reference=reference,
        policies=dict(sorted(policies.items(), key=lambda item: item[1].cost_mean)),
        comparison=comparison,
        by_load=compare_by_load(results_of(groups[comparison.learned]), results_of(groups[comparison.best_heuristic]))
        if comparison and not has_job
        else (),
        sim_to_live=sim_to_live(records, simulated) if simulated or _has_replays(records) else None,
        failures=tuple(failures),
    )


def latency_parts(breakdown: Breakdown) -> tuple[float, ...]:
    """The parts of a breakdown in the order of `LATENCY_PARTS`, seconds."""
    return (
        breakdown.client_s,
        breakdown.preprocess_s,
        breakdown.decision_s,
        *breakdown.reuse_s,
        *breakdown.load_s,
        *breakdown.queue_s,
        *breakdown.compute_s,
        *breakdown.codec_s,
        *breakdown.serialise_s,
        *breakdown.transfer_s,
        breakdown.handover_s,
        breakdown.postprocess_s,
    )


def _policy(records: Sequence[Record], learned: Sequence[Record], reference: Sequence[Record]) -> PolicySummary:
    cost = mean_interval(_by_seed(records))
    parts = [latency_parts(record.breakdown) for record in records if not record.failed]
    return PolicySummary(
        **measure(results_of(records), PolicySummary),
        cost_ci95=(cost.low, cost.high),
        memory_bytes={tier: max(record.memory_bytes[index] for record in records) for index, tier in enumerate(TIERS)},
        host_steal_max=max((record.host_steal for record in records if record.host_steal is not None), default=None),
        episodes_repeated=len({record.seed for record in records if record.attempts > 1}),
        exits=_exit_shares(records),
        seeds=tuple(sorted({record.seed for record in records})),
        statuses=dict(Counter(record.status for record in records).most_common()),
        decided_by=dict(Counter(record.decided_by for record in records).most_common()),
        cost_terms={term: float(np.mean([record.cost_terms.get(term, 0.0) for record in records])) for term in _terms(records)},
        cost_by_seed={str(seed): float(np.mean(costs)) for seed, costs in _costs_by_seed(records).items()},
        latency_parts_s=dict(zip(LATENCY_PARTS, np.mean(parts, axis=0).tolist(), strict=True)) if parts else {},
        decisions=_decision_shares(records),
        of_learned=difference_of(results_of(learned), results_of(records)) if learned else None,
        job=job_summary(records, learned),
        to_reference=difference_of(results_of(records), results_of(reference)) if reference else None,
    )


def _terms(records: Sequence[Record]) -> tuple[str, ...]:
    return tuple(TERMS) if all(record.job is None for record in records) else (*TERMS, TRAINING_TERM)


def _exit_shares(records: Sequence[Record]) -> dict[str, float]:
    counts = Counter(str(record.exit) for record in records if record.exit is not None)
    total = counts.total()
    return {exit: count / total for exit, count in sorted(counts.items())}


def _comparison(
    policies: dict[str, PolicySummary], groups: dict[str, list[Record]], learned: str | None, found: str | None
) -> Comparison | None:
    """The learned policy against the heuristic that was `found` best beforehand, or else against the cheapest one."""
    others = [
        name for name in policies if learned is None or name.partition(", ")[0] != learned
    ]  # `learned, tau 5` is the same policy with a fixed tau
    if learned is None or not others:
        return None
    most_seeds = max(len(policies[name].seeds) for name in others)
    complete = [name for name in others if len(policies[name].seeds) == most_seeds]
    best = found if found in complete else min(complete, key=lambda name: policies[name].cost_mean)
    difference = policies[best].of_learned
    if difference is None:
        return None
    return Comparison(
        learned=learned,
        best_heuristic=best,
        difference=difference,
        alike_fraction=_alike(groups[learned], groups[best]),
        chosen_before=best == found,
    )


def _alike(left: Sequence[Record], right: Sequence[Record]) -> float:
    """Share of the common requests with the same decision, taus of the training job left out."""
    theirs = {record.key: _without_tau(record.decision) for record in right}
    return float(np.mean([_without_tau(record.decision) == theirs[record.key] for record in left if record.key in theirs]))


def _without_tau(decision: Decision | None) -> Decision | None:
    return msgspec.structs.replace(decision, tau=None) if decision is not None and decision.tau is not None else decision


def _by_seed(records: Sequence[Record]) -> list[np.ndarray]:
    return [np.array(costs) for costs in _costs_by_seed(records).values()]


def _costs_by_seed(records: Sequence[Record]) -> dict[int, list[float]]:
    """Seed -> costs in request order."""
    costs: dict[int, list[float]] = {}
    for record in sorted(records, key=lambda record: record.key):
        costs.setdefault(record.seed, []).append(record.cost)
    return costs


def _decision_shares(records: Sequence[Record]) -> tuple[DecisionShare, ...]:
    counts = Counter(
        (record.placement, choice(record.decision, record.placement), record.decision.variant, record.decision.exit)
        for record in records
        if record.decision is not None
    )
    total = sum(counts.values())
    return tuple(
        DecisionShare(placement=place, choice=sent, variant=variant, exit=exit, fraction=count / total)
        for (place, sent, variant, exit), count in counts.most_common()
    )


def _has_replays(records: Sequence[Record]) -> bool:
    return any(record.simulated_status is not None for record in records)
