"""`drlctl evaluate --simulated` as a function: heuristics and bundles on hundreds of simulated episodes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

from drlctl.agents.heuristics import HEURISTICS
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.learned.bundle import Bundle, load_bundle
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.tuning.rules import TUNED
from drlctl.console.output import note
from drlctl.envs.cost.model import build_cost_model
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.supported import not_modelled
from drlctl.experiments.running.evaluate import for_evaluation
from drlctl.experiments.running.rollout import EvaluatedPolicy
from drlctl.experiments.studies.policies.simulated import (
    FIRST_SEED,
    Outcomes,
    SimulatedSummary,
    join,
    simulate,
    simulate_clairvoyant,
    summarise_simulated,
)
from drlctl.runtime.errors import InvalidInput, unknown_name
from drlctl.runtime.profiling.profile import Profile
from drlctl.runtime.progress import Progress
from drlctl.workflows.comparison.matchup import candidates, make_policies
from drlctl.workflows.comparison.own_policies import import_policies
from drlctl.workflows.comparison.policies import LEARNED, default_simulated_names, learned_rule, policies_without_rules, with_tau_rules
from drlctl.workflows.spread import Part, spread

REFERENCES = ("queue-price-tuned", "greedy")
"""The best rules, with which the others are compared."""
CLAIRVOYANT = "clairvoyant"
"""Name of the bound (agents/tuning/clairvoyant.py).  As the reference, it makes the differences regrets."""
EPISODES_PER_PART = 50
"""Number of episodes that a worker of a Ray cluster simulates together."""


class SimulatedPart(msgspec.Struct, frozen=True, kw_only=True):
    """Some of the episodes, for all policies."""

    scenario: Scenario
    """From `for_evaluation`."""
    profile: Profile
    bundles: dict[str, Bundle]
    """Path -> bundle."""
    names: tuple[str, ...]
    first_seed: int
    num_episodes: int


def evaluate_simulated(
    scenario: Scenario,
    profile: Profile,
    *,
    bundles: Sequence[Path],
    names: Sequence[str],
    reference: str | None,
    num_episodes: int,
    first_seed: int = FIRST_SEED,
    ray: str = "",
    progress: Progress,
) -> SimulatedSummary:
    """Compare the policies `names` (default: `default_simulated_names`) and the bundles on the same simulated episodes.

    Bundles that differ only in their training seed are one policy.  `reference`: the policy with which the others are compared; by
    default the first of REFERENCES that takes part.  `ray`: address of a cluster that simulates, as for `spread`.
    Raises InvalidInput for an unknown name, InvalidBundle for a bundle that cannot decide here, InvalidConfig for CLAIRVOYANT in a
    scenario that has no bound.
    """
    evaluated = for_evaluation(scenario)
    names = names or default_simulated_names(evaluated)
    whole = SimulatedPart(
        scenario=evaluated,
        profile=profile,
        bundles={str(path): load_bundle(path) for path in bundles},
        names=(*names, CLAIRVOYANT) if reference == CLAIRVOYANT else tuple(names),
        first_seed=first_seed,
        num_episodes=num_episodes,
    )
    _check_bundles(whole)
    parts = [Part(f"episodes from {one.first_seed - first_seed}", one) for one in (_divided(whole) if ray else [whole])]
    done = {part.argument.first_seed: found for part, found in spread(simulate_part, parts, ray=ray, progress=progress)}
    in_order = [done[seed] for seed in sorted(done)]
    found = {name: [join(trainings) for trainings in zip(*(some[name] for some in in_order), strict=True)] for name in in_order[0]}
    against = reference or next((name for name in REFERENCES if name in found), next(iter(found)))
    if against not in found:
        raise InvalidInput(unknown_name("reference", against, list(found)))
    return summarise_simulated(evaluated, range(first_seed, first_seed + num_episodes), found, against, not_modelled(evaluated))


def _divided(whole: SimulatedPart) -> list[SimulatedPart]:
    last = whole.first_seed + whole.num_episodes
    return [
        msgspec.structs.replace(whole, first_seed=first, num_episodes=min(EPISODES_PER_PART, last - first))
        for first in range(whole.first_seed, last, EPISODES_PER_PART)
    ]


def simulate_part(part: Part, progress: Progress) -> dict[str, list[Outcomes]]:
    """Name of each policy -> its outcomes for each training seed."""
    one: SimulatedPart = part.argument
    seeds = range(one.first_seed, one.first_seed + one.num_episodes)
    policies, fallback = _policies(one), QueuePrice(build_cost_model(one.profile, one.scenario))
    found: dict[str, list[Outcomes]] = {}
    if CLAIRVOYANT in one.names:
        progress(f"simulating {CLAIRVOYANT}", 0.0)
        decisions = candidates(fallback.cost_model, list(one.bundles.values())).decisions
        found[CLAIRVOYANT] = [simulate_clairvoyant(one.scenario, one.profile, decisions, seeds)]
    for index, (name, trainings) in enumerate(policies.items()):
        progress(f"simulating {name}", index / len(policies))
        found[name] = [simulate(one.scenario, one.profile, policy, seeds, fallback) for policy in trainings]
    return found


def _check_bundles(whole: SimulatedPart) -> None:
    """Raise InvalidBundle for a bundle that cannot decide here, and report one that was trained for another scenario."""
    decisions = build_cost_model(whole.profile, whole.scenario)
    for path, bundle in whole.bundles.items():
        bundle.check_version(whole.profile.model_version)
        bundle.check_decides(decisions)
        for line in bundle.other_origin(whole.scenario.name, decisions):
            note(f"{path}: {line}")


def _policies(part: SimulatedPart) -> dict[str, list[EvaluatedPolicy]]:
    """Name -> the policy for each of its training seeds."""
    scenario, profile, bundles, names = part.scenario, part.profile, part.bundles, part.names
    own = import_policies(names)
    known = [*HEURISTICS, *own, *TUNED, CLAIRVOYANT, *([LEARNED] if bundles else [])]
    heuristics, decisions = policies_without_rules(names, scenario, known) - {LEARNED, CLAIRVOYANT}, build_cost_model(profile, scenario)
    made = make_policies(heuristics, own, scenario, profile, decisions, candidates(decisions, list(bundles.values())))
    plain = [name for name in names if name.partition(", ")[0] in made]
    policies: dict[str, list[EvaluatedPolicy]] = {name: [policy] for name, policy in with_tau_rules(plain, made, scenario).items()}
    learned = [name for name in names if name.partition(", ")[0] == LEARNED] or [LEARNED]
    for label, trainings in _same_but_seed(bundles).items():
        for bundle in trainings:
            for name, policy in with_tau_rules(learned, {LEARNED: BundlePolicy(bundle)}, scenario, learned_rule(bundle, scenario)).items():
                policies.setdefault(name.replace(LEARNED, label, 1), []).append(policy)
    return policies


def _same_but_seed(bundles: Mapping[str, Bundle]) -> dict[str, list[Bundle]]:
    """The bundles in groups that differ only in their training seed.  A single group is `learned`, others have the first one's path."""
    groups: dict[bytes, list[str]] = {}
    for path, bundle in bundles.items():
        manifest = bundle.manifest
        origin = msgspec.structs.replace(manifest.provenance, seed=0, created_at="")
        alike = msgspec.structs.replace(manifest, provenance=origin, weights_sha256="", scores={}, digest="")
        groups.setdefault(msgspec.json.encode(alike), []).append(path)
    return {LEARNED if len(groups) == 1 else paths[0]: [bundles[path] for path in paths] for paths in groups.values()}
