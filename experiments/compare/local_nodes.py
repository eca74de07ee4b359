"""The runner of a comparison on new nodes of this host, as for `drlctl evaluate`."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from drlctl.agents.device.fallback import NODE_ENTRY, stage_cost_model
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.learned.bundle import Bundle
from drlctl.agents.learned.hardware import derive_hardware
from drlctl.agents.policy import Policy
from drlctl.agents.rollout import EvaluatedPolicy, OnDevice, WithTau
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.owner_rules import build_owner_rules
from drlctl.envs.live.system import LiveSystem, launch_live
from drlctl.envs.pairing import ProfiledScenario
from drlctl.envs.scenario import EvaluationConfig, Scenario, load_scenario
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.envs.simulation.supported import describe_unmodelled, list_unmodelled
from drlctl.envs.workload import compute_mean_rate_per_s
from drlctl.experiments.compare.comparison import Comparison, RunTarget
from drlctl.experiments.compare.contenders import (
    CHOICE_SEEDS,
    check_names,
    choose_candidates,
    make_policies,
)
from drlctl.experiments.compare.evaluate import adapt_for_evaluation, override_evaluation
from drlctl.experiments.compare.matchup import Matchup, compare, make_record_sources
from drlctl.experiments.compare.policies import (
    BESIDE_A_JOB,
    BY_DEFAULT,
    LEARNED,
    choose_reference,
)
from drlctl.experiments.compare.report.gains import PRETRAINED
from drlctl.experiments.compare.report.summary import Summary
from drlctl.experiments.compare.rivals import list_rivals
from drlctl.experiments.compare.simulated_episodes import SPLIT, choose_simulator, simulate
from drlctl.experiments.profiles.profiling import ensure_pair
from drlctl.experiments.results.runs import RunFolder
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.console.output import note
from drlctl.runtime.errors import InvalidProfile
from drlctl.runtime.host.progress import Progress, ignore_progress, scale_progress
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.profiling.profile import Profile

LIVE_EPISODE_S = 12.0
"""The length of a live episode on a site, and in a short evaluation."""
FEWEST_LIVE_REQUESTS = 10


class LocalRunner(NamedTuple):
    """Runs the policies on live nodes, and then on the same episodes in the simulator.

    The episodes are those of the scenario's [evaluation]. It takes at most one bundle.
    """

    launch_site: Callable[[Scenario, Bundle, Profile, str], LiveSystem]
    """Starts a site that has released the bundle, with inputs from the named split."""

    def run(
        self, comparison: Comparison, out: RunTarget, progress: Progress = ignore_progress
    ) -> tuple[RunFolder, Summary]:
        """Compare the policies in a new run folder.

        By default they are the rivals, BY_DEFAULT and, without a bundle, the pretrained policy.
        Beside a training job they are BESIDE_A_JOB. The default reference is the bundle's policy,
        or else the first.

        Raises InvalidProfile for that of a site, and what `open_matchup`, `create_run` and
        `compare` raise.
        """
        comparison = _plan(comparison, progress)
        scenario = comparison.scenario
        with self.open_matchup(comparison, scale_progress(progress, 0.0, 0.1)) as matchup:
            folder = comparison.create_run(out, scenario.evaluation.seeds)
            note(describe_duration(scenario, len(matchup.policies)))
            return folder, compare(matchup, folder, scale_progress(progress, 0.1, 1.0))

    @contextlib.contextmanager
    def open_matchup(self, comparison: Comparison, progress: Progress) -> Iterator[Matchup]:
        """Make the `Matchup` of exactly these policies, which is valid inside the `with` block.

        No node starts yet. The devices' fallback is the queue price on the action set. With a
        bundle, the nodes are a site that has released it, and the device decides.

        Raises InvalidInput for an unknown name, InvalidBundle for a bundle that cannot decide here,
        and InvalidProfile for a model that is only a table.
        """
        scenario, profile = comparison.scenario, comparison.profile
        contenders = comparison.contenders
        profile.check_runs_live()
        progress("preparing the model", 0.0)
        check_names(comparison)
        all_decisions = build_cost_model(profile, scenario)
        bundles = list(contenders.bundles.values())
        for bundle in bundles:
            _check_bundle(bundle, comparison, all_decisions)

        action_set = choose_candidates(all_decisions, bundles)
        fallback = QueuePrice(action_set)
        made = make_policies(comparison, all_decisions, progress)
        policies = {name: made[name][0] for name in contenders.names if name in made}
        best = None
        if bundles and scenario.job is None:
            progress("finding the best baseline in the simulator", 1.0)
            heuristics = {name: made[name] for name in sorted(made) if name != LEARNED}
            best = _find_best_heuristic(comparison, heuristics, fallback)

        sources = make_record_sources(scenario, profile, all_decisions)
        with stage_cost_model(action_set) as cost_model_file:
            make_system = partial(
                launch_live,
                scenario,
                profile=profile,
                split=SPLIT,
                entry=NODE_ENTRY,
                cost_model=str(cost_model_file),
            )
            if bundles:
                make_system = partial(self.launch_site, scenario, bundles[0], profile, SPLIT)

            yield Matchup(
                scenario=scenario,
                policies={name: _leave_to_device(name, each) for name, each in policies.items()},
                rules=build_owner_rules(scenario, profile),
                make_system=make_system,
                simulated_policies=policies,
                make_simulator=lambda: EventSystem(scenario, profile, split=SPLIT),
                fallback=fallback,
                best_heuristic=best,
                sources=replace(sources, own_price=contenders.own_price),
            )


def _plan(given: Comparison, progress: Progress) -> Comparison:
    """The comparison with the defaults."""
    if given.profile.of_running_nodes:
        raise InvalidProfile(
            "the profile is of a site, and new nodes here would have other speeds; add --site or"
            " --simulated"
        )

    scenario = adapt_for_evaluation(given.scenario)
    contenders = given.contenders
    names = list(contenders.names)
    if not names and scenario.job:
        names = list(BESIDE_A_JOB)
    elif not names:
        subject = LEARNED if contenders.bundles else PRETRAINED
        names = [subject, *list_rivals(scenario, given.profile, progress), *BY_DEFAULT]
    if contenders.bundles and LEARNED not in names:
        names.append(LEARNED)

    reference = choose_reference(names, contenders.reference, [LEARNED])
    return replace(given, scenario=scenario).change_contenders(names, reference)


def _check_bundle(bundle: Bundle, comparison: Comparison, all_decisions: CostModel) -> None:
    """Raise InvalidBundle if it cannot decide here. Another scenario of its training is noted."""
    scenario = comparison.scenario
    bundle.check_built(load_manifest(ensure_model(scenario.model)))
    bundle.check_decides(all_decisions)
    hardware = derive_hardware(scenario, comparison.profile)
    other_hardware = bundle.manifest.provenance.hardware.list_differences(hardware)
    note(*bundle.compare_origin(scenario.name, all_decisions), *other_hardware)


def _leave_to_device(name: str, policy: EvaluatedPolicy) -> EvaluatedPolicy:
    """The policy for the live nodes, whose device runs the bundle itself.

    A device shows no observations to a rule for tau, so a policy with one stays in this process.
    """
    if name.partition(", ")[0] != LEARNED:
        return policy
    if not isinstance(policy, WithTau):
        return OnDevice(name=LEARNED)
    return replace(policy, policy=OnDevice(name=LEARNED)) if policy.rule is None else policy


def _find_best_heuristic(
    comparison: Comparison, heuristics: Mapping[str, Sequence[EvaluatedPolicy]], fallback: Policy
) -> str | None:
    """The heuristic that costs least in simulated episodes.

    The choice thus does not depend on the results of the evaluation.

    None unless the compiled simulator can run all of them.
    """
    scenario = comparison.scenario
    if choose_simulator(scenario, (policy for (policy,) in heuristics.values())) != "compiled":
        return None

    own_price = comparison.contenders.own_price
    results = simulate(
        scenario, comparison.profile, heuristics, CHOICE_SEEDS, fallback, own_price=own_price
    ).results
    return min(results, key=lambda name: results[name].get_known("cost").mean(), default=None)


def plan_live(
    given: Scenario,
    model: str,
    path: Path | None,
    *,
    seeds: Sequence[int],
    num_requests: int | None,
) -> ProfiledScenario:
    """The scenario and the profile for these options of `drlctl evaluate`.

    Raises what `ensure_pair` raises.

    A slow model stretches the default episodes to an hour or more in all. It gets three short ones
    instead.
    """
    note(*describe_unmodelled(list_unmodelled(given)))
    scenario, profile = ensure_pair(given, model, path)
    if (
        scenario.workload != given.workload
        and not given.job
        and given.evaluation == load_scenario("congested").evaluation
    ):
        short = EvaluationConfig(
            num_requests=count_live_requests(given, compute_mean_rate_per_s(scenario.workload)),
            max_repeats=1,
        )
        scenario = replace(scenario, evaluation=short)
    return ProfiledScenario(override_evaluation(scenario, seeds, num_requests), profile)


def describe_duration(scenario: Scenario, num_policies: int) -> str:
    """A sentence on how long the live episodes take, and how to get tighter intervals.

    Each episode lasts until the deadline of its last request.
    """
    evaluation = scenario.evaluation
    episode_s = (
        evaluation.num_requests / compute_mean_rate_per_s(scenario.workload)
        + scenario.workload.deadline_s
    )
    duration_s = num_policies * len(evaluation.seeds) * episode_s
    return (
        f"{num_policies} policies x {len(evaluation.seeds)} seeds x {evaluation.num_requests}"
        f" requests take about {math.ceil(duration_s / 60)} min; for tighter confidence intervals,"
        " name more episodes with --seeds, lengthen them with --requests, or use --simulated"
    )


def count_live_requests(scenario: Scenario, rate_per_s: float) -> int:
    """The number of requests in about LIVE_EPISODE_S, but no more than the scenario's."""
    return min(
        scenario.evaluation.num_requests,
        max(FEWEST_LIVE_REQUESTS, round(LIVE_EPISODE_S * rate_per_s)),
    )
