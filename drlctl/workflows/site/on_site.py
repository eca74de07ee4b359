"""`drlctl evaluate --site` as functions: compare a site's policy with the heuristics.

The comparison runs in the simulator, and on the site's machines.

The command first fits a scenario and a profile to the site's recorded requests
(training/measured_site.py), and checks them (training/site_check.py). Then:

1. `plan_comparison` chooses the policies, and fits the bundle to the site.
2. `simulate_site` compares all of them in that scenario. With --simulated, no live step follows.
3. `evaluate_site` calls `simulate_site`, and then runs some of the policies on the site's devices,
   among them the best heuristic.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from drlctl.agents.heuristics import ONE_SERVER
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.learned.bundle import load_bundle, save_bundle
from drlctl.agents.tuning.queue_factors import add_queue_factors
from drlctl.envs.cost.model import build_cost_model
from drlctl.envs.cost.owner_rules import build_owner_rules
from drlctl.envs.pairing import ProfiledScenario
from drlctl.envs.scenario import EvaluationConfig
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.experiments.compare.evaluate import adapt_for_evaluation
from drlctl.experiments.compare.evaluation import count_live_requests, override_evaluation
from drlctl.experiments.compare.matchup import find_heuristics, make_record_sources
from drlctl.experiments.compare.policies import (
    BY_DEFAULT,
    LEARNED,
    choose_reference,
)
from drlctl.experiments.compare.report.comparison import Matchup, compare, summarise_run
from drlctl.experiments.compare.report.conclusions import ENOUGH_SEEDS
from drlctl.experiments.compare.report.simulated import SPLIT
from drlctl.experiments.compare.report.summary import CLAIRVOYANT, Summary, select_heuristics
from drlctl.experiments.compare.rivals import list_rivals
from drlctl.experiments.compare.simulation import (
    SimulatedPart,
    evaluate_simulated,
    make_part_policies,
)
from drlctl.experiments.results.runs import RunFolder, create_run
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.host.progress import Progress, scale_progress
from drlctl.runtime.storage.files import write_json
from drlctl.site.devices import SiteDevice
from drlctl.workflows.site.measured_site import MeasuredSite, read_timelines
from drlctl.workflows.site.recorded_scenario import keep_scenario
from drlctl.workflows.site.site_check import find_code


class SiteComparison(NamedTuple):
    """The policies that are compared for a site. `plan_comparison` makes it."""

    site: MeasuredSite
    bundle: Path
    """The folder of the bundle, fitted to the site's limits and speeds by `fit_bundle`."""
    names: list[str]
    """All policies, for the simulator."""
    live_names: list[str]
    """The policies that run live, beside the heuristic that is best in the simulator."""
    reference: str
    """The policy with which the others are compared in the report."""
    subject: str
    """The policy that is judged: the bundle, or the named policy that the site runs instead."""


def choose_seeds(site: MeasuredSite) -> Sequence[int]:
    """The seeds of the site's configuration.

    By default there are enough to tell a clear gain, because its episodes are short.
    """
    seeds = site.pair.scenario.evaluation.seeds
    if seeds != EvaluationConfig().seeds:
        return seeds
    return range(seeds[0], seeds[0] + ENOUGH_SEEDS)


def plan_comparison(
    site: MeasuredSite,
    bundle: Path | None,
    names: Sequence[str],
    reference: str | None,
    progress: Progress,
) -> SiteComparison:
    """Plan a comparison of the released policy, or of a bundle.

    It meets the rivals, and `names` or else BY_DEFAULT.

    Raises InvalidInput for a policy that is unknown or needs a cloud, and InvalidBundle.
    """
    scenario, profile = site.pair
    if "cloud-only" in names and not profile.has_cloud:
        raise InvalidInput(
            "the policy cloud-only needs a cloud, and the site reaches none; leave it out"
        )

    # The policy to be judged: the bundle's network, or the named policy that the site runs in its
    # place.
    subject = LEARNED
    if bundle is None and site.policy.policy_spec:
        subject = _find_policy_spec(site.policy.policy_spec, names)
        site = site._replace(
            notices=[
                *site.notices,
                f"the site runs {subject}; {LEARNED} is the network that it replaces",
            ]
        )
    elif bundle is None and not site.policy.bundle.manifest.provenance.timesteps:
        site = site._replace(
            notices=[*site.notices, f"{LEARNED} is the pretrained policy, which the site runs"]
        )

    rivals = list_rivals(adapt_for_evaluation(scenario), profile, progress)
    live_names = sorted({subject, *names, *rivals})
    all_names = sorted({*live_names, *(names or BY_DEFAULT)})
    find_heuristics(all_names, scenario, [LEARNED])  # only to raise for an unknown name
    reference = choose_reference([*all_names, CLAIRVOYANT], reference, [subject])
    fitted = site.fit_bundle(site.policy.bundle if bundle is None else load_bundle(bundle))
    save_bundle(fitted, site.scratch / "bundle")
    if "queue-price-tuned" in all_names:
        progress("tuning queue-price-tuned", 0.0)
        tuned = add_queue_factors(scenario, profile, fitted.manifest.cost_model.decisions)
        site = site._replace(pair=ProfiledScenario(tuned, profile))
    return SiteComparison(site, site.scratch / "bundle", all_names, live_names, reference, subject)


def _find_policy_spec(policy_spec: str, names: Sequence[str]) -> str:
    """The name in a comparison of the policy that a release calls `policy_spec`."""
    if policy_spec in ONE_SERVER:
        return f"{policy_spec} edge"  # by its name alone, a comparison would choose the server
    if target := find_code(policy_spec, names):
        return target

    name = policy_spec.rpartition("@")[0]
    raise InvalidInput(
        f"the site runs {policy_spec}, and the simulator needs that same file; give it as --policy"
        f" FOLDER/{name}"
    )


def simulate_site(
    plan: SiteComparison,
    num_episodes: int,
    *,
    root: Path,
    name: str | None,
    ray: str,
    progress: Progress,
) -> tuple[RunFolder, Summary]:
    """Compare the policies in the site's scenario, which is kept in the new run folder.

    Arguments and errors as for `evaluate_simulated`.
    """
    scenario, profile = plan.site.pair
    folder, summary = evaluate_simulated(
        scenario,
        profile,
        bundles=[plan.bundle],
        names=plan.names,
        reference=plan.reference,
        subject=plan.subject,
        num_episodes=num_episodes,
        root=root,
        name=name,
        ray=ray,
        nodes=plan.site.notices,
        progress=progress,
    )
    keep_scenario(ProfiledScenario(adapt_for_evaluation(scenario), profile), folder.path)
    return folder, summary


def evaluate_site(
    plan: SiteComparison,
    num_episodes: int,
    *,
    root: Path,
    name: str | None,
    ray: str,
    progress: Progress,
    num_requests: int | None,
) -> tuple[RunFolder, Summary]:
    """Compare the policies in the simulator, and then on the site's machines.

    The results of `simulate_site` go into the subfolder profiled/ of the new run. `num_requests` is
    the number of each device's requests in a live episode; None gives those of about
    LIVE_EPISODE_S.

    Raises what `compare` raises.
    """
    site = plan.site
    live = _make_live_scenario(site, num_requests)
    scenario, profile = live
    # Raises for CLAIRVOYANT, which cannot run live.
    reference = choose_reference(plan.names, plan.reference, ())
    folder = create_run(
        root,
        scenario,
        seeds=scenario.evaluation.seeds,
        learned=plan.subject,
        reference=reference,
        name=name,
        nodes=site.notices,
        reproduction=profile.reproduction,
    )
    keep_scenario(live, folder.path)
    _, simulated = simulate_site(
        plan,
        num_episodes,
        root=folder.path,
        name=folder.profiled.name,
        ray=ray,
        progress=scale_progress(progress, 0.0, 0.3),
    )
    # A summary has the cheapest policy first.
    best = next(
        (name for name in select_heuristics(simulated.policies, LEARNED) if name != plan.subject),
        plan.subject,
    )
    bundle = load_bundle(plan.bundle)
    names = tuple(sorted({*plan.live_names, reference, best}))
    cost_model = build_cost_model(profile, scenario)
    # A SimulatedPart is a piece of work for the simulator. This one only serves to make the
    # policies, so it has no episodes.
    part = SimulatedPart(
        scenario=scenario, profile=profile, bundles={"": bundle}, names=names, seeds=range(0)
    )
    made = make_part_policies(part, cost_model, scale_progress(progress, 0.3, 0.35))
    policies = {name: policy for name, (policy,) in made.items() if name in names}

    def connect() -> SiteDevice:
        first, *others = (
            SiteDevice(
                site.folder,
                device.name,
                live,
                site.model_dir,
                bundle.manifest.cost_model.decisions,
                index=index,
            )
            for index, device in enumerate(site.devices)
        )
        first.other_devices = others
        return first

    matchup = Matchup(
        scenario=scenario,
        policies=policies,
        rules=build_owner_rules(scenario, profile),
        make_system=connect,
        simulated_policies=policies,
        make_simulator=lambda: EventSystem(scenario, profile, split=SPLIT),
        fallback=QueuePrice(cost_model),
        best_heuristic=best,
        sources=make_record_sources(scenario, profile, cost_model, site.model_dir),
    )
    began_at_s = time.time()
    compare(matchup, folder, scale_progress(progress, 0.35, 1.0))
    num_of_applications = sum(
        request.at_s > began_at_s for one in read_timelines(site.folder) for request in one.requests
    )
    notice = f"the live inputs were the model's examples, of {profile.input_bytes / 1e3:,.1f} kB"
    notice += f"; applications sent {num_of_applications} requests meanwhile"
    write_json(folder.info, replace(folder.load_info(), nodes=(*site.notices, notice)))
    return folder, summarise_run(folder)


def _make_live_scenario(site: MeasuredSite, num_requests: int | None) -> ProfiledScenario:
    """The scenario of live episodes.

    They are shorter, and have the model's examples in place of the applications' inputs.
    """
    scenario = site.pair.scenario
    if scenario.workload.arrivals:
        rate_per_s = 1 / max(device.gaps_s.mean() for device in site.devices)
    else:
        rate_per_s = scenario.workload.rate_per_s

    # Busy processors take time from the site's services, so they are kept awake only if the
    # scenario asks for it.
    evaluation = replace(scenario.evaluation, keep_awake=bool(scenario.evaluation.keep_awake))
    scenario = override_evaluation(
        replace(scenario, evaluation=evaluation),
        (),
        num_requests or count_live_requests(scenario, rate_per_s),
    )
    return ProfiledScenario(adapt_for_evaluation(scenario), site.live_profile)
