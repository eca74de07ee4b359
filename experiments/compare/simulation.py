"""`drlctl evaluate --simulated` as a function: heuristics and bundles on hundreds of episodes.

`evaluate_simulated` describes the whole comparison as one `SimulatedPart`, which has names and
bundles in place of policies, so that another process can run it. For a Ray cluster, the episodes
are divided into several parts. `simulate_parts` runs the parts and joins their results. The
summary, with a check of the goals if there are any, goes into a new run folder.

A policy's name may end with a comma and the rule that sets the training job's tau, as in
`learned, tau 5`. The part before the comma names the policy that decides the requests. LEARNED
stands there for the given bundles.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from types import MappingProxyType

import msgspec
from msgspec.structs import replace

from drlctl.agents.device.pretrained import keep_learned
from drlctl.agents.heuristics.pretrained import make_pretrained_policy
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.learned.bundle import Bundle, load_bundle
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.own_policies import OwnPolicy, make_trainings
from drlctl.agents.policy import Policy
from drlctl.agents.rollout import EvaluatedPolicy
from drlctl.envs.cost.action_set import build_action_set_costs
from drlctl.envs.cost.model import CostModel, build_cost_model
from drlctl.envs.scenario import Scenario
from drlctl.experiments.compare.evaluate import adapt_for_evaluation
from drlctl.experiments.compare.matchup import choose_candidates, find_heuristics, make_policies
from drlctl.experiments.compare.own_price import CheckedPrice
from drlctl.experiments.compare.policies import (
    BESIDE_A_JOB,
    LEARNED,
    attach_tau_rules,
    choose_reference,
    copy_learning_curve,
    get_default_simulated_names,
    make_learned_rule,
    make_tau_rules,
)
from drlctl.experiments.compare.report.episodes import write_episodes
from drlctl.experiments.compare.report.goals import check_goals
from drlctl.experiments.compare.report.simulated import (
    FIRST_SEED,
    Clairvoyant,
    Simulated,
    simulate,
)
from drlctl.experiments.compare.report.summarise import summarise
from drlctl.experiments.compare.report.summary import CLAIRVOYANT, Summary
from drlctl.experiments.compare.report.traces import collect_traces
from drlctl.experiments.compare.rivals import list_rivals
from drlctl.experiments.results.columns import join_episodes
from drlctl.experiments.results.runs import RunFolder, create_run
from drlctl.experiments.spread import Part, spread
from drlctl.runtime.console.output import note
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.host.progress import Progress, ignore_progress, scale_progress
from drlctl.runtime.profiling.profile import Profile, save_profile
from drlctl.runtime.storage.files import write_json

REFERENCES = ("queue-price-tuned", "greedy", BESIDE_A_JOB[0])
"""The best heuristics, with which the others are compared."""
EPISODES_PER_PART = 50
"""Number of episodes that a worker of a Ray cluster simulates together."""


class SimulatedPart(msgspec.Struct, frozen=True, kw_only=True):
    """Policies and the episodes that they run."""

    scenario: Scenario
    """The scenario as `adapt_for_evaluation` returns it."""
    profile: Profile
    bundles: dict[str, Bundle] = {}
    """Path -> bundle."""
    names: tuple[str, ...]
    own: dict[str, Sequence[OwnPolicy]] = {}
    """Name -> the policy of each training seed, for the caller's own policies in `names`."""
    seeds: range
    event_driven: bool = False
    """Whether to use the event-driven simulator even if the compiled one could run the episodes."""
    own_price: CheckedPrice | None = None


def evaluate_simulated(
    scenario: Scenario,
    profile: Profile,
    *,
    bundles: Sequence[Path] = (),
    names: Sequence[str] = (),
    own: Mapping[str, Sequence[OwnPolicy]] = MappingProxyType({}),
    reference: str | None = None,
    subject: str = LEARNED,
    own_price: CheckedPrice | None = None,
    num_episodes: int,
    root: Path,
    name: str | None = None,
    ray: str = "",
    nodes: Sequence[str] = (),
    progress: Progress,
) -> tuple[RunFolder, Summary]:
    """Compare the policies `names`, the `own` ones and the bundles, in a new run folder.

    By default, `names` are those of `get_default_simulated_names` and, without a training job, the
    rivals.

    Bundles that differ only in their training seed are one policy. `reference`: the policy with
    which the others are compared; by default the first of REFERENCES that takes part. `subject`:
    in a run with bundles, the policy that stands for drlctl. `ray`: address of a cluster that
    simulates, as for `spread`. `nodes`: as in RunInfo. `own_price`: the cost of a request in the
    results, in place of the scenario's objective.
    Raises InvalidInput for an unknown name, InvalidBundle for a bundle that cannot decide here,
    InvalidConfig for CLAIRVOYANT in a scenario that has no bound, and what `create_run` raises.
    """
    evaluated = adapt_for_evaluation(scenario)
    has_cloud = profile.has_cloud and profile.variants[profile.full_variant].can_run(
        (0, 0), profile.num_stages
    )
    by_default = [
        name for name in get_default_simulated_names(evaluated) if name != "cloud-only" or has_cloud
    ]
    if not names and scenario.job is None:
        by_default += list_rivals(evaluated, profile, progress)
    names = tuple(dict.fromkeys([*(names or by_default), *own]))
    whole = SimulatedPart(
        scenario=evaluated,
        profile=profile,
        bundles={str(path): load_bundle(path) for path in bundles},
        names=(*names, CLAIRVOYANT) if reference == CLAIRVOYANT else names,
        own=dict(own),
        seeds=range(FIRST_SEED, FIRST_SEED + num_episodes),
        own_price=own_price,
    )
    if own_price is not None and CLAIRVOYANT in whole.names:
        raise InvalidInput(
            f"{CLAIRVOYANT} plans for the scenario's objective, so it is no bound on the price"
            f" {own_price.name}; leave out one of the two"
        )
    check_bundles(whole)
    _find_heuristics(whole)  # refuses unknown names before there is a folder
    against = choose_reference(
        [
            *(name for name in whole.names if name.partition(", ")[0] != LEARNED),
            *_name_bundles(whole),
        ],
        reference,
        REFERENCES,
    )
    learned = subject if bundles else None
    folder = create_run(
        root,
        evaluated,
        seeds=whole.seeds,
        learned=learned,
        reference=against,
        name=name,
        nodes=nodes,
        reproduction=profile.reproduction,
        own_price=own_price.name if own_price else "",
    )
    save_profile(profile, folder.profile)
    if len(bundles) == 1:
        copy_learning_curve(bundles[0], folder)

    goals_from = 0.5 if scenario.goals.has_prices else 0.95
    simulator, results = simulate_parts(
        _split_episodes(whole) if ray else [whole],
        ray=ray,
        progress=scale_progress(progress, 0.0, goals_from),
    )
    progress("computing the intervals", goals_from)
    summary = summarise(folder.load_info(), evaluated, results, simulator=simulator)
    if scenario.goals.has_prices and not summary.is_refuted:
        make_policy = partial(
            _make_released_policy, next(iter(whole.bundles.values()), None), profile
        )
        checking = scale_progress(progress, goals_from, 0.95)
        summary = replace(
            summary, goals=tuple(check_goals(evaluated, profile, make_policy, checking))
        )

    progress("writing the results", 0.95)
    write_json(folder.summary, summary)
    write_json(folder.traces, collect_traces(results))
    write_episodes(folder.episodes, results, _list_training_seeds(whole))
    return folder, summary


def _list_training_seeds(whole: SimulatedPart) -> dict[str, Sequence[int]]:
    """Name in the results -> its training seeds.

    Those of the caller's own policies are numbered from 0.
    """
    seeds: dict[str, Sequence[int]] = {}
    for name in whole.names:
        if trainings := whole.own.get(name.partition(", ")[0]):
            seeds[name] = range(len(trainings))
    for name, (_, bundles) in _name_bundles(whole).items():
        seeds[name] = [bundle.manifest.provenance.seed for bundle in bundles]
    return seeds


def _make_released_policy(
    bundle: Bundle | None, profile: Profile, scenario: Scenario
) -> BundlePolicy:
    """The bundle, or else the pretrained policy, as released with the scenario's goals."""
    action_set = build_action_set_costs(scenario, profile)
    bundle = bundle or make_pretrained_policy(action_set).bundle
    return BundlePolicy(
        bundle.replace_cost_model(keep_learned(bundle.manifest.cost_model, action_set))
    )


def simulate_parts(parts: Sequence[SimulatedPart], *, ray: str, progress: Progress) -> Simulated:
    """Simulate parts of one comparison, and join their results.

    If one part needed the event-driven simulator, the others run again in that one.
    """

    def simulate_all(chosen: Sequence[SimulatedPart]) -> dict[range, Simulated]:
        named = [Part(f"episodes from {one.seeds[0]}" if ray else "", one) for one in chosen]
        return {
            part.argument.seeds: found
            for part, found in spread(_simulate_spread, named, ray=ray, progress=progress)
        }

    by_seeds = simulate_all(parts)
    again = [
        replace(one, event_driven=True)
        for one in parts
        if by_seeds[one.seeds].simulator == "compiled"
    ]
    if 0 < len(again) < len(parts):
        by_seeds |= simulate_all(again)
    simulator, names = by_seeds[parts[0].seeds]
    return Simulated(
        simulator,
        {
            name: join_episodes([by_seeds[one.seeds].results[name] for one in parts])
            for name in names
        },
    )


def simulate_part(part: SimulatedPart, progress: Progress = ignore_progress) -> Simulated:
    """Make the policies of a part, and simulate them."""
    progress("preparing the policies", 0.0)
    decisions = build_cost_model(part.profile, part.scenario)
    policies = make_part_policies(part, decisions, scale_progress(progress, 0.0, 0.3))
    fallback = QueuePrice(decisions)
    return simulate(
        part.scenario,
        part.profile,
        policies,
        part.seeds,
        fallback,
        event_driven=part.event_driven,
        own_price=part.own_price,
        progress=scale_progress(progress, 0.3, 1.0),
    )


def _simulate_spread(part: Part, progress: Progress) -> Simulated:
    return simulate_part(part.argument, progress)


def _split_episodes(whole: SimulatedPart) -> list[SimulatedPart]:
    starts = range(0, len(whole.seeds), EPISODES_PER_PART)
    return [
        replace(whole, seeds=whole.seeds[start : start + EPISODES_PER_PART]) for start in starts
    ]


def check_bundles(whole: SimulatedPart) -> None:
    """Raise InvalidBundle for a bundle that cannot decide here.

    A bundle that was trained for another scenario is only reported.
    """
    decisions = build_cost_model(whole.profile, whole.scenario)
    for path, bundle in whole.bundles.items():
        bundle.check_version(whole.profile.model_version)
        bundle.check_decides(decisions)
        for line in bundle.compare_origin(whole.scenario.name, decisions):
            note(f"{path}: {line}")


def _find_heuristics(part: SimulatedPart) -> set[str]:
    """The heuristics that the names need. Raises InvalidInput for an unknown name."""
    return find_heuristics(
        part.names, part.scenario, [CLAIRVOYANT, *part.own, *([LEARNED] if part.bundles else [])]
    )


def _name_bundles(part: SimulatedPart) -> dict[str, tuple[str, list[Bundle]]]:
    """The policies that the bundles make, by their names in the results.

    Each has the name that the user gave, such as `learned, tau 5`, and the bundle of each training
    seed.

    The two names differ if there are several groups of bundles. A group's first path then replaces
    `learned` in the results.
    """
    names = [name for name in part.names if name.partition(", ")[0] == LEARNED] or [LEARNED]
    groups = _group_bundles(part.bundles)
    return {
        name.replace(LEARNED, label, 1): (name, trainings)
        for label, trainings in groups.items()
        for name in names
    }


def make_part_policies(
    part: SimulatedPart, decisions: CostModel, progress: Progress = ignore_progress
) -> dict[str, list[EvaluatedPolicy]]:
    """Name -> the policy for each of its training seeds."""
    scenario = part.scenario
    action_set = choose_candidates(decisions, list(part.bundles.values()))
    made: dict[str, Sequence[Policy]] = {
        name: make_trainings(name, targets, decisions, action_set)
        for name, targets in part.own.items()
    }
    names = _find_heuristics(part)
    tuning = scale_progress(progress, 0.0, 0.7)
    heuristics = make_policies(
        names, scenario, part.profile, decisions, action_set, progress=tuning
    )
    made |= {name: [policy] for name, policy in heuristics.items()}
    if CLAIRVOYANT in part.names:
        progress("planning the clairvoyant bound", 0.7)
        made[CLAIRVOYANT] = [Clairvoyant(scenario, part.profile, action_set.decisions, part.seeds)]

    rules = make_tau_rules(part.names, scenario, part.profile, scale_progress(progress, 0.7, 1.0))
    policies: dict[str, list[EvaluatedPolicy]] = {}
    for name in part.names:
        decider = name.partition(", ")[0]
        if decider in made:
            policies[name] = [
                attach_tau_rules([name], {decider: policy}, rules)[name] for policy in made[decider]
            ]
    for label, (name, trainings) in _name_bundles(part).items():
        policies[label] = [
            attach_tau_rules(
                [name], {LEARNED: BundlePolicy(bundle)}, rules, make_learned_rule(bundle, scenario)
            )[name]
            for bundle in trainings
        ]
    return policies


def _group_bundles(bundles: Mapping[str, Bundle]) -> dict[str, list[Bundle]]:
    """Group the bundles that differ only in their training seed.

    A single group is named `learned`, several by their first paths.

    A bundle that does not record its settings stays alone. Raises InvalidInput if a group has a
    seed twice.
    """
    groups: dict[bytes | str, dict[int, str]] = {}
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
        LEARNED if len(groups) == 1 else paths[0]: [bundles[path] for path in paths]
        for paths in paths_by_group
    }
