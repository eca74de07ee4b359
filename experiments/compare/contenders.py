"""Makes the policies of a comparison from their names and bundles."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from drlctl.agents.heuristics import HEURISTICS, ONE_SERVER
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.heuristics.selection import is_plain
from drlctl.agents.learned.bundle import Bundle
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.own_policies import import_policies, make_trainings
from drlctl.agents.policy import Policy
from drlctl.agents.rollout import EvaluatedPolicy
from drlctl.agents.tuning.rules import TUNED
from drlctl.envs.cost.action_set import build_action_set
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.model import CostModel
from drlctl.envs.scenario import Scenario
from drlctl.experiments.compare.comparison import Comparison, Contenders
from drlctl.experiments.compare.policies import (
    LEARNED,
    attach_tau_rules,
    make_learned_rule,
    make_tau_rules,
    strip_tau_rules,
)
from drlctl.experiments.compare.report.summary import CLAIRVOYANT
from drlctl.experiments.compare.rivals import TUNED_RIVALS, Rivals
from drlctl.experiments.compare.simulated_episodes import (
    Clairvoyant,
    choose_simulator,
    simulate,
)
from drlctl.runtime.console.output import note
from drlctl.runtime.errors import InvalidDecision, InvalidInput
from drlctl.runtime.host.progress import Progress, divide_progress, ignore_progress, scale_progress
from drlctl.runtime.messages import Decision
from drlctl.runtime.profiling.profile import Profile

CHOICE_SEEDS = range(600_000, 600_064)
"""Seeds of the episodes in which the best heuristic is found. No evaluation uses them."""
NUM_SLOW_CHOICE_EPISODES = 8
"""Number of those episodes in which the event-driven simulator finds a heuristic's best server."""


def make_policies(
    comparison: Comparison,
    all_decisions: CostModel,
    progress: Progress = ignore_progress,
    seeds: range = range(0),
) -> dict[str, list[EvaluatedPolicy]]:
    """Name in the results -> the policy for each of its training seeds.

    Each heuristic chooses among `all_decisions` or those of the action set, as it is defined.
    `seeds` are the episodes that CLAIRVOYANT knows in advance. Raises InvalidInput for an unknown
    name, and InvalidDecision for a policy whose decisions the scenario does not allow.
    """
    scenario, profile, contenders = comparison.scenario, comparison.profile, comparison.contenders
    action_set = choose_candidates(all_decisions, list(contenders.bundles.values()))
    made: dict[str, Sequence[Policy]] = {
        name: make_trainings(name, targets, all_decisions, action_set)
        for name, targets in contenders.own.items()
    }
    names = _find_heuristics(comparison, [CLAIRVOYANT])
    tuning = scale_progress(progress, 0.0, 0.7)
    heuristics = _make_heuristics(
        names, scenario, profile, all_decisions, action_set, progress=tuning
    )
    made |= {name: [policy] for name, policy in heuristics.items()}
    if CLAIRVOYANT in contenders.names:
        progress("planning the clairvoyant bound", 0.7)
        made[CLAIRVOYANT] = [Clairvoyant(scenario, profile, action_set.decisions, seeds)]

    rules = make_tau_rules(contenders.names, scenario, profile, scale_progress(progress, 0.7, 1.0))
    policies: dict[str, list[EvaluatedPolicy]] = {}
    for name in contenders.names:
        decider = name.partition(", ")[0]
        if decider in made:
            policies[name] = [
                attach_tau_rules([name], {decider: policy}, rules)[name] for policy in made[decider]
            ]
    for label, (name, trainings) in name_bundles(contenders).items():
        policies[label] = [
            attach_tau_rules(
                [name], {LEARNED: BundlePolicy(bundle)}, rules, make_learned_rule(bundle, scenario)
            )[name]
            for bundle in trainings
        ]
    return policies


def check_names(comparison: Comparison, others: Sequence[str] = ()) -> None:
    """Raise InvalidInput for a name that is neither of a policy nor among `others`."""
    _find_heuristics(comparison, others)


def _find_heuristics(comparison: Comparison, others: Sequence[str] = ()) -> set[str]:
    """The built-in and the user's own heuristics that take part, without their rules for tau.

    `others`: further valid names, which the result leaves out. Raises InvalidInput for an unknown
    name.
    """
    contenders = comparison.contenders
    others = [*others, *contenders.own, *([LEARNED] if contenders.bundles else [])]
    known = [*HEURISTICS, *import_policies(contenders.names), *TUNED, *TUNED_RIVALS, *others]
    return strip_tau_rules(contenders.names, comparison.scenario, known) - {*others}


def _make_heuristics(
    names: set[str],
    scenario: Scenario,
    profile: Profile,
    all_decisions: CostModel,
    action_set: CostModel,
    *,
    progress: Progress,
) -> dict[str, Policy]:
    """Heuristics by name, without those that the scenario's privacy limit forbids."""
    factories = {**HEURISTICS, **import_policies(names)}
    rivals = Rivals(scenario, profile, all_decisions)
    policies: dict[str, Policy] = {}
    for name, part in divide_progress(progress, sorted(names)):
        part(f"preparing the policy {name}", 0.0)
        try:
            if name in ONE_SERVER:
                policies[name] = _give_best_server(name, scenario, profile, all_decisions)
            elif name in TUNED_RIVALS:
                policies[name] = TUNED_RIVALS[name](rivals)
            elif name in TUNED:
                policies[name] = TUNED[name](scenario, profile, action_set)
            else:
                policies[name] = factories[name](all_decisions, action_set)
        except InvalidDecision:
            if scenario.workload.max_similarity >= 1:
                raise
            note(
                f"{name} does not take part, because its decisions exceed workload.max_similarity,"
                f" {scenario.workload.max_similarity:g}"
            )
    return policies


def _give_best_server(
    name: str, scenario: Scenario, profile: Profile, all_decisions: CostModel
) -> Policy:
    """A heuristic of ONE_SERVER with the edge or the cloud, whichever costs less.

    The costs come from other episodes than those of the evaluation.
    """
    with_edge = ONE_SERVER[name](all_decisions, "edge")
    if not profile.has_cloud or not any(
        _skips_edge(decision, all_decisions) for decision in all_decisions.decisions
    ):
        return with_edge

    with_cloud: Any = ONE_SERVER[name](all_decisions, "cloud")
    with_cloud.name = f"{name} cloud"  # a site's device makes the policy from this name
    num_episodes = (
        len(CHOICE_SEEDS)
        if choose_simulator(scenario, [with_edge]) == "compiled"
        else NUM_SLOW_CHOICE_EPISODES
    )
    seeds = CHOICE_SEEDS[: scenario.scale_episodes(num_episodes)]
    policies = {"edge": [with_edge], "cloud": [with_cloud]}
    results = simulate(scenario, profile, policies, seeds, QueuePrice(all_decisions)).results

    server = min(results, key=lambda each: results[each].get_known("cost").mean())
    note(f"{name} offloads to the {server}, its best server in other episodes")
    return policies[server][0]


def _skips_edge(decision: Decision, cost_model: CostModel) -> bool:
    """Whether the device offloads an fp32 decision straight to the cloud."""
    return (
        is_plain(decision)
        and decision.cuts[0] == decision.cuts[1] < cost_model.exit_ends[decision.exit]
    )


def choose_candidates(all_decisions: CostModel, bundles: Sequence[Bundle]) -> CostModel:
    """The candidate decisions of the heuristics.

    They are those of the bundles if all have the same, and otherwise the scenario's action set.
    """
    trained = {bundle.manifest.cost_model.decisions for bundle in bundles}
    if others := set[Decision]().union(*trained) - set(all_decisions.decisions):
        raise InvalidDecision(
            "a bundle has decisions that the scenario does not allow, such as"
            f" {min(each.label() for each in others)}; give the settings of its training, such as"
            " those of [lossy]"
        )
    if len(trained) == 1:
        return all_decisions.restrict(trained.pop())
    return build_action_set(all_decisions)


def check_bundles(comparison: Comparison) -> None:
    """Raise InvalidBundle for a bundle that cannot decide here.

    A bundle that was trained for another scenario is only reported.
    """
    decisions = build_cost_model(comparison.profile, comparison.scenario)
    for path, bundle in comparison.contenders.bundles.items():
        bundle.check_version(comparison.profile.model_version)
        bundle.check_decides(decisions)
        for line in bundle.compare_origin(comparison.scenario.name, decisions):
            note(f"{path}: {line}")


def name_bundles(contenders: Contenders) -> dict[str, tuple[str, list[Bundle]]]:
    """The policies that the bundles make, by their names in the results.

    Each has the name that the user gave, such as `learned, tau 5`, and the bundle of each training
    seed.

    The two names differ if there are several groups of bundles. A group's first path then replaces
    `learned` in the results.
    """
    names = [name for name in contenders.names if name.partition(", ")[0] == LEARNED] or [LEARNED]
    groups = _group_bundles(contenders.bundles)
    return {
        name.replace(LEARNED, label, 1): (name, trainings)
        for label, trainings in groups.items()
        for name in names
    }


def _group_bundles(bundles: Mapping[Path, Bundle]) -> dict[str, list[Bundle]]:
    """Group the bundles that differ only in their training seed.

    A single group is named `learned`, several by their first paths.

    A bundle that does not record its settings stays alone. Raises InvalidInput if a group has a
    seed twice.
    """
    groups: dict[bytes | Path, dict[int, Path]] = {}
    for path, bundle in bundles.items():
        manifest = bundle.manifest
        origin = replace(manifest.provenance, seed=0, created_at="")
        alike = replace(manifest, provenance=origin, weights_sha256="", scores={}, digest="")
        group = groups.setdefault(
            msgspec.json.encode(alike) if origin.settings_digest else path, {}
        )
        seed = manifest.provenance.seed
        if seed in group:
            raise InvalidInput(
                f"{group[seed]} and {path} have the same settings and the same training seed,"
                f" {seed}; give only one of them"
            )
        group[seed] = path

    paths_by_group = [list(group.values()) for group in groups.values()]
    return {
        LEARNED if len(groups) == 1 else str(paths[0]): [bundles[path] for path in paths]
        for paths in paths_by_group
    }
