"""The runner of a comparison in the simulator, as for `drlctl evaluate --simulated`."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import batched
from typing import NamedTuple

from msgspec.structs import replace

from drlctl.agents.device.pretrained import keep_learned
from drlctl.agents.heuristics.pretrained import make_pretrained_policy
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.envs.cost.action_set import build_action_set_costs
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.scenario import Scenario
from drlctl.experiments.compare.comparison import Comparison, Contenders, RunTarget
from drlctl.experiments.compare.contenders import (
    check_bundles,
    check_names,
    make_policies,
    name_bundles,
)
from drlctl.experiments.compare.evaluate import adapt_for_evaluation
from drlctl.experiments.compare.policies import (
    BESIDE_A_JOB,
    LEARNED,
    choose_reference,
    get_default_simulated_names,
)
from drlctl.experiments.compare.report.episodes import write_episodes
from drlctl.experiments.compare.report.goals import check_goals
from drlctl.experiments.compare.report.summarise import summarise
from drlctl.experiments.compare.report.summary import CLAIRVOYANT, Summary
from drlctl.experiments.compare.report.traces import collect_traces
from drlctl.experiments.compare.rivals import list_rivals
from drlctl.experiments.compare.simulated_episodes import (
    FIRST_SEED,
    Simulated,
    simulate,
)
from drlctl.experiments.results.columns import join_episodes
from drlctl.experiments.results.runs import RunFolder
from drlctl.experiments.spread import Part, spread
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.host.progress import Progress, ignore_progress, scale_progress
from drlctl.runtime.storage.files import write_json

NUM_EPISODES = 200
"""The default for one device."""
REFERENCES = ("queue-price-tuned", "greedy", BESIDE_A_JOB[0])
"""The best heuristics, with which the others are compared."""
EPISODES_PER_PART = 50
"""Number of episodes that a worker of a Ray cluster simulates together."""


class SimulatorRunner(NamedTuple):
    """Runs all policies of a comparison on the same simulated episodes."""

    num_episodes: int | None = None
    """None stands for NUM_EPISODES, scaled to the number of devices."""
    ray: str = ""
    """The address of a cluster that simulates, as for `spread`."""
    first_seed: int = FIRST_SEED
    event_driven: bool = False
    """Whether to use the event-driven simulator even if the compiled one could run the episodes."""

    def list_seeds(self, scenario: Scenario) -> range:
        """The seeds of the episodes."""
        num_episodes = self.num_episodes
        if num_episodes is None:
            num_episodes = scenario.scale_episodes(NUM_EPISODES)
        return range(self.first_seed, self.first_seed + num_episodes)

    def run(
        self, comparison: Comparison, out: RunTarget, progress: Progress = ignore_progress
    ) -> tuple[RunFolder, Summary]:
        """Compare the policies in a new run folder, and check the scenario's goals if it has any.

        By default, they are those of `get_default_simulated_names` and, without a training job, the
        rivals. The default reference is the first of REFERENCES that takes part.

        Raises InvalidInput for an unknown name, InvalidBundle for a bundle that cannot decide here,
        InvalidConfig for CLAIRVOYANT in a scenario that has no bound, and what `create_run` raises.
        """
        comparison = _plan(comparison, progress)
        scenario = comparison.scenario
        folder = comparison.create_run(out, self.list_seeds(scenario))

        goals_from = 0.5 if scenario.goals.has_prices else 0.95
        simulator, results = self.simulate(comparison, scale_progress(progress, 0.0, goals_from))
        progress("computing the intervals", goals_from)
        summary = summarise(folder.load_info(), scenario, results, simulator=simulator)
        if scenario.goals.has_prices and not summary.is_refuted:
            make_policy = partial(_make_released_policy, comparison)
            checking = scale_progress(progress, goals_from, 0.95)
            goals = check_goals(scenario, comparison.profile, make_policy, checking)
            summary = replace(summary, goals=tuple(goals))

        progress("writing the results", 0.95)
        write_json(folder.summary, summary)
        write_json(folder.traces, collect_traces(results))
        write_episodes(folder.episodes, results, _list_training_seeds(comparison.contenders))
        return folder, summary

    def simulate(self, comparison: Comparison, progress: Progress = ignore_progress) -> Simulated:
        """The results of exactly these policies in this scenario, without defaults or files."""
        if self.ray:
            return _simulate_on_cluster(comparison, self, progress)

        progress("preparing the policies", 0.0)
        seeds = self.list_seeds(comparison.scenario)
        all_decisions = build_cost_model(comparison.profile, comparison.scenario)
        preparing = scale_progress(progress, 0.0, 0.3)
        return simulate(
            comparison.scenario,
            comparison.profile,
            make_policies(comparison, all_decisions, preparing, seeds),
            seeds,
            QueuePrice(all_decisions),
            event_driven=self.event_driven,
            own_price=comparison.contenders.own_price,
            progress=scale_progress(progress, 0.3, 1.0),
        )


def _plan(given: Comparison, progress: Progress) -> Comparison:
    """Add the defaults, and refuse wrong policies before there is a folder."""
    comparison = replace(given, scenario=adapt_for_evaluation(given.scenario))
    contenders = comparison.contenders
    named = contenders.names or _list_default_names(comparison, progress)
    names = list(dict.fromkeys([*named, *contenders.own]))
    if contenders.reference == CLAIRVOYANT:
        names.append(CLAIRVOYANT)
    if contenders.own_price is not None and CLAIRVOYANT in names:
        raise InvalidInput(
            f"{CLAIRVOYANT} plans for the scenario's objective, so it is no bound on the price"
            f" {contenders.own_price.name}; leave out one of the two"
        )

    comparison = comparison.change_contenders(names, contenders.reference)
    check_bundles(comparison)
    check_names(comparison, [CLAIRVOYANT])
    in_results = [
        *(name for name in names if name.partition(", ")[0] != LEARNED),
        *name_bundles(comparison.contenders),
    ]
    reference = choose_reference(in_results, contenders.reference, REFERENCES)
    return comparison.change_contenders(names, reference)


def _list_default_names(comparison: Comparison, progress: Progress) -> list[str]:
    scenario, profile = comparison.scenario, comparison.profile
    has_cloud = profile.has_cloud and profile.variants[profile.full_variant].can_run(
        (0, 0), profile.num_stages
    )
    names = [
        name for name in get_default_simulated_names(scenario) if name != "cloud-only" or has_cloud
    ]
    if scenario.job is None:
        names += list_rivals(scenario, profile, progress)
    return names


def _list_training_seeds(contenders: Contenders) -> dict[str, Sequence[int]]:
    """Name in the results -> its training seeds.

    Those of the caller's own policies are numbered from 0.
    """
    seeds: dict[str, Sequence[int]] = {}
    for name in contenders.names:
        if trainings := contenders.own.get(name.partition(", ")[0]):
            seeds[name] = range(len(trainings))
    for name, (_, bundles) in name_bundles(contenders).items():
        seeds[name] = [bundle.manifest.provenance.seed for bundle in bundles]
    return seeds


def _make_released_policy(comparison: Comparison, scenario: Scenario) -> BundlePolicy:
    """The first bundle, or else the pretrained policy, as released with the scenario's goals."""
    action_set = build_action_set_costs(scenario, comparison.profile)
    bundle = next(iter(comparison.contenders.bundles.values()), None)
    bundle = bundle or make_pretrained_policy(action_set).bundle
    return BundlePolicy(
        bundle.replace_cost_model(keep_learned(bundle.manifest.cost_model, action_set))
    )


def _simulate_on_cluster(
    comparison: Comparison, whole: SimulatorRunner, progress: Progress
) -> Simulated:
    """Divide the episodes among the workers of a Ray cluster, and join their results.

    If one part needed the event-driven simulator, the others run again in that one.
    """

    def simulate_all(runners: Sequence[SimulatorRunner]) -> dict[int, Simulated]:
        parts = [Part(f"episodes from {one.first_seed}", (one, comparison)) for one in runners]
        done = spread(_simulate_part, parts, ray=whole.ray, progress=progress)
        return {part.argument[0].first_seed: found for part, found in done}

    runners = [
        whole._replace(ray="", first_seed=seeds[0], num_episodes=len(seeds))
        for seeds in batched(whole.list_seeds(comparison.scenario), EPISODES_PER_PART, strict=False)
    ]
    by_first_seed = simulate_all(runners)
    again = [
        one._replace(event_driven=True)
        for one in runners
        if by_first_seed[one.first_seed].simulator == "compiled"
    ]
    if 0 < len(again) < len(runners):
        by_first_seed |= simulate_all(again)

    in_order = [by_first_seed[one.first_seed] for one in runners]
    simulator, names = in_order[0]
    return Simulated(
        simulator, {name: join_episodes([one.results[name] for one in in_order]) for name in names}
    )


def _simulate_part(part: Part, progress: Progress) -> Simulated:
    runner: SimulatorRunner
    runner, comparison = part.argument
    return runner.simulate(comparison, progress)
