"""The policies that the simulation of a site offers for a release: trained and tuned ones.

A policy from `drlctl train --site` must clearly cost less than the one in use.
Both policies run on the same new simulated episodes: first with the site's recorded links and
loads, then with varied ones.
"""

from __future__ import annotations

from pathlib import Path

from msgspec.structs import replace

from drlctl.agents.heuristics.base import Heuristic
from drlctl.agents.heuristics.tuned import format_tuned
from drlctl.agents.learned.bundle import load_bundle, save_bundle
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.own_policies import find_heuristic
from drlctl.agents.tuning.goal_prices import fix_prices
from drlctl.agents.tuning.held_out import HeldOut, is_clearly_less
from drlctl.agents.tuning.rules import TUNED
from drlctl.console.output import note
from drlctl.envs.cost.action_set import build_action_set_costs
from drlctl.envs.cost.model import build_cost_model
from drlctl.envs.simulation.supported import list_event_driven_features
from drlctl.policy.model_policy import ModelPolicy
from drlctl.runtime.host.progress import Progress, divide_progress, ignore_progress
from drlctl.workflows.training.measured_site import MeasuredSite
from drlctl.workflows.training.site_check import require_reproduction

FIRST_SEED = 950_000
"""The first seed of the comparison.

No episode from this seed on has helped to tune or to choose the policy.
"""
NUM_EPISODES, NUM_EPISODES_SLOW = 96, 24
"""Numbers of episodes in the compiled and in the event-driven simulator."""


def tune_heuristic(name: str, site: MeasuredSite) -> str:
    """Tune a heuristic for a site's model, and return the text by which a release names it.

    Raises DrlctlError if the simulation has failed its check.
    """
    require_reproduction(site, f"{name} is not tuned, and nothing is released")
    scenario, profile = site.pair
    return format_tuned(TUNED[name](scenario, profile, build_action_set_costs(scenario, profile)))


def may_offer(site: MeasuredSite, path: Path, progress: Progress = ignore_progress) -> bool:
    """Whether the bundle in `path` may be released. Prints the costs. Raises OSError.

    It may if it clearly costs less in the first comparison and not clearly more in the second, or
    if the site runs a custom policy. Any other bundle that decides tau is offered too if the site
    runs a network: `path` is then overwritten with the released network for requests and the new
    one for tau.
    """
    profile = site.pair.profile
    scenario = fix_prices(site.scenario_for_verdicts, profile)
    trained = load_bundle(path)
    offered, released = (
        ModelPolicy(site.fit_bundle(bundle)).change_costs(objective=scenario.objective).bundle
        for bundle in (trained, site.policy.bundle)
    )
    in_use: Heuristic | BundlePolicy = BundlePolicy(released)
    if policy_spec := site.policy.policy_spec:
        if factory := find_heuristic(policy_spec):
            heuristic = factory(build_cost_model(profile, scenario), released.manifest.cost_model)
        else:
            heuristic = None
        if not isinstance(heuristic, Heuristic):
            note(
                f"the site runs {policy_spec}; only `drlctl evaluate --site` and a release's canary"
                " can compare with that"
            )
            return True
        in_use = heuristic

    policies = BundlePolicy(offered), in_use
    decisions = tuple(
        dict.fromkeys(decision for policy in policies for decision in policy.decisions)
    )
    num_episodes = scenario.scale_episodes(
        NUM_EPISODES_SLOW if list_event_driven_features(scenario) else NUM_EPISODES
    )
    recorded = HeldOut(scenario, profile, decisions, num_episodes, first_seed=FIRST_SEED)
    is_better = True
    comparisons = {
        "on the recorded traffic": recorded,
        "with other links and loads": recorded.make_varied(),
    }
    for (name, episodes), part in divide_progress(progress, comparisons.items()):
        part(f"comparing with the policy in use, {name}", 0.0)
        new, old = map(episodes.evaluate_policy, policies)
        note(
            f"{name}, the trained policy costs {new.mean():.4f}, and the one in use"
            f" {old.mean():.4f}"
        )
        is_better &= (
            is_clearly_less(new, old) if episodes is recorded else not is_clearly_less(old, new)
        )

    if not is_better and trained.manifest.tau_network is not None and not policy_spec:
        note("the bundle keeps the released network for requests, and has the new one for tau")
        merged = site.policy.bundle.take_tau_network(trained)
        manifest = replace(merged.manifest, provenance=trained.manifest.provenance)
        save_bundle(replace(merged, manifest=manifest), path)
        return True
    return is_better
