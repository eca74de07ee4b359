"""Set up a live comparison of policies as a `Matchup`.

A Matchup has the policies, and the functions that start the nodes and the simulator.

`drlctl evaluate` and `drlctl demo` call `open_live_matchup`, and pass its result to `compare`,
which runs the episodes. The other public functions make the parts of a comparison. simulation.py
and on_site.py use them too.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from drlctl.agents.device.fallback import NODE_ENTRY, stage_cost_model
from drlctl.agents.heuristics import HEURISTICS, ONE_SERVER
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.heuristics.selection import is_plain
from drlctl.agents.learned.bundle import Bundle, load_bundle
from drlctl.agents.learned.hardware import derive_hardware
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.own_policies import import_policies
from drlctl.agents.policy import Policy
from drlctl.agents.rollout import OnDevice, WithTau
from drlctl.agents.tuning.rules import TUNED
from drlctl.envs.cost.action_set import build_action_set
from drlctl.envs.cost.model import CostModel, build_cost_model
from drlctl.envs.cost.owner_rules import build_owner_rules
from drlctl.envs.live.system import LiveSystem, launch_live
from drlctl.envs.objective import OwnPrice
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.experiments.compare.make_records import RecordSources, make_latency_forecast
from drlctl.experiments.compare.policies import (
    LEARNED,
    attach_tau_rules,
    make_learned_rule,
    make_tau_rules,
    strip_tau_rules,
)
from drlctl.experiments.compare.report.comparison import Matchup
from drlctl.experiments.compare.report.simulated import SPLIT, choose_simulator, simulate
from drlctl.experiments.compare.rivals import TUNED_RIVALS, Rivals
from drlctl.runtime.artifacts.examples import load_sample
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.console.output import note
from drlctl.runtime.errors import InvalidDecision
from drlctl.runtime.host.progress import Progress, divide_progress, ignore_progress, scale_progress
from drlctl.runtime.messages import Decision
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.profiling.profile import Profile

CHOICE_SEEDS = range(600_000, 600_064)
"""Seeds of the episodes in which the best heuristic is found. No evaluation uses them."""
NUM_SLOW_CHOICE_EPISODES = 8
"""Number of those episodes in which the event-driven simulator finds a heuristic's best server."""
type SiteLauncher = Callable[[Scenario, Bundle, Profile, str], LiveSystem]
"""Starts a site that has released the bundle, with inputs from the named split."""


@contextlib.contextmanager
def open_live_matchup(
    scenario: Scenario,
    profile: Profile,
    names: Sequence[str],
    bundle_path: Path | None,
    progress: Progress = ignore_progress,
    *,
    launch_site: SiteLauncher,
    own_price: OwnPrice | None = None,
) -> Iterator[Matchup]:
    """Make the `Matchup` of these policies, which is valid inside the `with` block.

    No node starts yet.

    `scenario` comes from `adapt_for_evaluation`; `names` are policies (policies.py), to which the
    bundle is added. Each heuristic chooses among all valid decisions or those of the action set, as
    it is defined. The devices' fallback is the queue price on the action set. With a bundle, the
    nodes are a site that has released it, and the device decides.
    Raises InvalidInput for an unknown name, InvalidBundle for a bundle that cannot decide here,
    InvalidProfile for a model that is only a table. A bundle that was trained for another scenario
    is reported.
    """
    profile.check_runs_live()
    progress("preparing the model", 0.0)
    names = [*names, *([LEARNED] if bundle_path is not None and LEARNED not in names else [])]
    heuristics = find_heuristics(names, scenario, [LEARNED] if bundle_path is not None else [])
    bundle = load_bundle(bundle_path) if bundle_path is not None else None
    all_decisions = build_cost_model(profile, scenario)
    if bundle is not None:
        bundle.check_built(load_manifest(ensure_model(scenario.model)))
        bundle.check_decides(all_decisions)
        other_hardware = bundle.manifest.provenance.hardware.list_differences(
            derive_hardware(scenario, profile)
        )
        note(*bundle.compare_origin(scenario.name, all_decisions), *other_hardware)

    learned_tau = make_learned_rule(bundle, scenario) if bundle is not None else None
    action_set = choose_candidates(all_decisions, [bundle] if bundle is not None else [])
    simulated = make_policies(
        heuristics, scenario, profile, all_decisions, action_set, progress=progress
    )
    fallback = QueuePrice(action_set)
    if bundle is not None and scenario.job is None:
        progress("finding the best baseline in the simulator", 1.0)
        best = _find_best_heuristic(scenario, profile, simulated, fallback, own_price)
    else:
        best = None

    # A name may have a rule for tau after a comma. Drop the names whose heuristic `make_policies`
    # has left out.
    names = [name for name in names if name.partition(", ")[0] in (*simulated, LEARNED)]
    tau_rules = make_tau_rules(names, scenario, profile, scale_progress(progress, 1.0, 1.0))
    with contextlib.ExitStack() as stack:
        cost_model_file = stack.enter_context(stage_cost_model(action_set))
        # The simulator and the live nodes get the same policies, except that a live device runs the
        # bundle itself.
        live: dict[str, Policy | OnDevice] = dict(simulated)
        make_system = partial(
            launch_live,
            scenario,
            profile=profile,
            split=SPLIT,
            entry=NODE_ENTRY,
            cost_model=str(cost_model_file),
        )
        if bundle is not None:
            simulated[LEARNED] = BundlePolicy(bundle)
            live[LEARNED] = OnDevice(name=LEARNED)
            make_system = partial(launch_site, scenario, bundle, profile, SPLIT)

        in_process = attach_tau_rules(names, simulated, tau_rules, learned_tau)
        needing_observations = {
            name: policy
            for name, policy in in_process.items()
            if isinstance(policy, WithTau) and policy.rule is not None
        }
        yield Matchup(
            scenario=scenario,
            # A device shows no observations to a rule for tau. So a policy with such a rule decides
            # in this process.
            policies=attach_tau_rules(names, live, tau_rules, learned_tau) | needing_observations,
            rules=build_owner_rules(scenario, profile),
            make_system=make_system,
            simulated_policies=in_process,
            make_simulator=lambda: EventSystem(scenario, profile, split=SPLIT),
            fallback=fallback,
            best_heuristic=best,
            sources=replace(
                make_record_sources(scenario, profile, all_decisions), own_price=own_price
            ),
        )


def _find_best_heuristic(
    scenario: Scenario,
    profile: Profile,
    heuristics: Mapping[str, Policy],
    fallback: Policy,
    own_price: OwnPrice | None,
) -> str | None:
    """The heuristic that costs least in simulated episodes.

    The choice thus does not depend on the results of the evaluation.

    None unless the compiled simulator can run all of them.
    """
    if choose_simulator(scenario, heuristics.values()) != "compiled":
        return None
    policies = {name: [policy] for name, policy in heuristics.items()}
    results = simulate(
        scenario, profile, policies, CHOICE_SEEDS, fallback, own_price=own_price
    ).results
    return min(results, key=lambda name: results[name].get_known("cost").mean(), default=None)


def find_heuristics(names: Sequence[str], scenario: Scenario, others: Sequence[str]) -> set[str]:
    """The built-in and the user's own heuristics in `names`, without their rules for tau.

    `others`: further valid names, such as `learned`, which the result leaves out. Raises
    InvalidInput for an unknown name.
    """
    known = [*HEURISTICS, *import_policies(names), *TUNED, *TUNED_RIVALS, *others]
    return strip_tau_rules(names, scenario, known) - {*others}


def make_policies(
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


def make_record_sources(
    scenario: Scenario, profile: Profile, all_decisions: CostModel, directory: Path | None = None
) -> RecordSources:
    """The sources of a record's predicted latency and of its replay in the simulator.

    The cost model of all decisions predicts the latency.
    """
    directory = directory or ensure_model(scenario.model)
    return RecordSources(
        exit_ends=load_manifest(directory).exit_ends,
        num_examples=len(load_sample(directory, SPLIT).labels),
        forecast=make_latency_forecast(all_decisions),
        replayer=EventSystem(scenario, profile, split=SPLIT),
    )
