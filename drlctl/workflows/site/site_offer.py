"""The policies that the simulation of a site offers for a release: trained and tuned ones.

A policy from `drlctl train --site` must clearly cost less than the one in use.
All policies run on the same new simulated episodes: first with the site's recorded links and
loads, then with varied ones.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from drlctl.agents.device.model_policy import ModelPolicy
from drlctl.agents.heuristics.base import Heuristic
from drlctl.agents.heuristics.tuned import format_tuned
from drlctl.agents.learned.bundle import Bundle, load_bundle, save_bundle
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.own_policies import find_heuristic
from drlctl.agents.tuning.goal_prices import fix_prices
from drlctl.agents.tuning.held_out import HeldOut, is_clearly_less
from drlctl.agents.tuning.rules import TUNED
from drlctl.envs.cost.action_set import build_action_set_costs
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.supported import list_event_driven_features
from drlctl.runtime.console.output import note
from drlctl.runtime.host.progress import Progress, divide_progress, ignore_progress
from drlctl.runtime.profiling.profile import Profile
from drlctl.workflows.site.measured_site import MeasuredSite
from drlctl.workflows.site.site_check import require_reproduction

FIRST_SEED = 950_000
"""The first seed of the comparison.

No episode from this seed on has helped to tune or to choose the policy.
"""
NUM_EPISODES, NUM_EPISODES_SLOW = 96, 24
"""Numbers of episodes in the compiled and in the event-driven simulator."""
TRAINED, IN_USE, TUNED_QUEUE_PRICE = "the trained policy", "the one in use", "queue-price-tuned"


class Offer(NamedTuple):
    """A policy for a release."""

    policy_spec: str = ""
    """The tuned heuristic with its constants; empty for the trained bundle."""


class EpisodeCosts(NamedTuple):
    """A policy's mean cost in each episode, with the recorded links and loads, and with others."""

    recorded: NDArray[np.float64]
    varied: NDArray[np.float64]

    def beats(self, other: EpisodeCosts) -> bool:
        """Whether it is clearly cheaper on the recorded traffic, and not clearly dearer else."""
        is_cheaper = is_clearly_less(self.recorded, other.recorded)
        return is_cheaper and not is_clearly_less(other.varied, self.varied)


def tune_heuristic(name: str, site: MeasuredSite) -> str:
    """Tune a heuristic for a site's model, and return the text by which a release names it.

    Raises DrlctlError if the simulation has failed its check.
    """
    require_reproduction(site, f"{name} is not tuned, and nothing is released")
    scenario, profile = site.pair
    return format_tuned(TUNED[name](scenario, profile, build_action_set_costs(scenario, profile)))


def choose_offer(
    site: MeasuredSite,
    path: Path,
    progress: Progress = ignore_progress,
    *,
    with_heuristic: bool = False,
) -> Offer | None:
    """The policy that may be released; None keeps the one in use. Prints the costs.

    The bundle in `path` is offered if it beats the policy in use, or if the site runs a custom
    policy. `with_heuristic` also tunes the queue price, which is offered if it beats the policy in
    use, and any bundle that does so too. It takes no part where a network decides tau.

    Any other bundle that decides tau is offered too if the site runs a network: `path` is then
    overwritten with the released network for requests and the new one for tau. Raises OSError.
    """
    scenario = fix_prices(site.scenario_for_verdicts, site.pair.profile)
    trained = load_bundle(path)
    offered, released = (
        ModelPolicy(site.fit_bundle(bundle)).change_costs(objective=scenario.objective).bundle
        for bundle in (trained, site.policy.bundle)
    )
    build_heuristic = partial(_build_heuristic, scenario, site.pair.profile, released)
    spec_in_use = site.policy.policy_spec
    in_use = build_heuristic(spec_in_use) if spec_in_use else BundlePolicy(released)
    if in_use is None:
        note(
            f"the site runs {spec_in_use}; only `drlctl evaluate --site` and a release's canary"
            " can compare with that"
        )
        return Offer()

    policies: dict[str, Heuristic | BundlePolicy] = {TRAINED: BundlePolicy(offered), IN_USE: in_use}
    decides_tau = trained.manifest.tau_network is not None
    tuned_spec = ""
    if with_heuristic and not decides_tau and released.manifest.tau_network is None:
        progress(f"tuning {TUNED_QUEUE_PRICE}", 0.0)
        tuned_spec = tune_heuristic(TUNED_QUEUE_PRICE, site)
        if (tuned := build_heuristic(tuned_spec)) is not None:
            policies[TUNED_QUEUE_PRICE] = tuned

    winner = find_winner(_simulate(policies, scenario, site.pair.profile, progress))
    if winner != IN_USE:
        return Offer("" if winner == TRAINED else tuned_spec)
    if not decides_tau or spec_in_use:
        return None

    note("the bundle keeps the released network for requests, and has the new one for tau")
    merged = site.policy.bundle.take_tau_network(trained)
    manifest = replace(merged.manifest, provenance=trained.manifest.provenance)
    save_bundle(replace(merged, manifest=manifest), path)
    return Offer()


def find_winner(costs: Mapping[str, EpisodeCosts]) -> str:
    """The first policy that beats the one in use, unless a later one beats both."""
    winner = IN_USE
    for name, own in costs.items():
        if own.beats(costs[IN_USE]) and own.beats(costs[winner]):
            winner = name
    return winner


def _build_heuristic(
    scenario: Scenario, profile: Profile, released: Bundle, policy_spec: str
) -> Heuristic | None:
    """A heuristic as the devices run it; None if the name is that of another kind of policy."""
    factory = find_heuristic(policy_spec)
    if factory is None:
        return None
    policy = factory(build_cost_model(profile, scenario), released.manifest.cost_model)
    return policy if isinstance(policy, Heuristic) else None


def _simulate(
    policies: Mapping[str, Heuristic | BundlePolicy],
    scenario: Scenario,
    profile: Profile,
    progress: Progress,
) -> dict[str, EpisodeCosts]:
    """Run the policies on the same episodes, and print their mean costs."""
    decisions = tuple(
        dict.fromkeys(decision for policy in policies.values() for decision in policy.decisions)
    )
    num_episodes = scenario.scale_episodes(
        NUM_EPISODES_SLOW if list_event_driven_features(scenario) else NUM_EPISODES
    )
    recorded = HeldOut(scenario, profile, decisions, num_episodes, first_seed=FIRST_SEED)
    comparisons = {
        "on the recorded traffic": recorded,
        "with other links and loads": recorded.make_varied(),
    }
    found = []
    for (where, episodes), part in divide_progress(progress, comparisons.items()):
        part(f"comparing with the policy in use, {where}", 0.0)
        costs = {name: episodes.evaluate_policy(policy) for name, policy in policies.items()}
        means = [f"{name} costs {each.mean():.4f}" for name, each in costs.items()]
        note(f"{where}, {', '.join(means[:-1])}, and {means[-1]}")
        found.append(costs)
    return {name: EpisodeCosts(*(costs[name] for costs in found)) for name in policies}
