"""The runner of a comparison on a site, as for `drlctl evaluate --site`.

The command first fits a scenario and a profile to the site's recorded requests (measured_site.py),
and checks them (site_check.py). Then:

1. `plan_comparison` chooses the policies, and fits the bundle to the site.
2. `SiteRunner.run_simulated` compares all of them in that scenario.
3. Unless --simulated is given, `SiteRunner.run` then runs some of them on the site's devices, among
   them the best heuristic.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from drlctl.agents.heuristics import ONE_SERVER
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.learned.bundle import save_bundle
from drlctl.agents.tuning.queue_factors import add_queue_factors
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.owner_rules import build_owner_rules
from drlctl.envs.pairing import ProfiledScenario
from drlctl.envs.scenario import EvaluationConfig
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.experiments.compare.comparison import Comparison, Contenders, RunTarget, load_bundles
from drlctl.experiments.compare.contenders import check_names, make_policies
from drlctl.experiments.compare.evaluate import adapt_for_evaluation, override_evaluation
from drlctl.experiments.compare.local_nodes import count_live_requests
from drlctl.experiments.compare.matchup import Matchup, compare, make_record_sources, summarise_run
from drlctl.experiments.compare.policies import (
    BY_DEFAULT,
    LEARNED,
    choose_reference,
)
from drlctl.experiments.compare.report.conclusions import ENOUGH_SEEDS
from drlctl.experiments.compare.report.summary import CLAIRVOYANT, Summary, select_heuristics
from drlctl.experiments.compare.rivals import list_rivals
from drlctl.experiments.compare.simulated_episodes import SPLIT
from drlctl.experiments.compare.simulation import SimulatorRunner
from drlctl.experiments.results.runs import RunFolder
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.host.progress import Progress, scale_progress
from drlctl.runtime.storage.files import write_json
from drlctl.site.devices import SiteDevice
from drlctl.workflows.site.measured_site import MeasuredSite, read_timelines
from drlctl.workflows.site.recorded_scenario import keep_scenario
from drlctl.workflows.site.site_check import find_code

NUM_SITE_EPISODES = 60
"""The default number of simulated episodes for one device."""


class SiteRunner(NamedTuple):
    """Runs a comparison in the simulator of a site, and on its machines, which keep serving."""

    site: MeasuredSite
    simulator: SimulatorRunner
    live_names: Sequence[str]
    """The policies that run live, beside the reference and the simulator's best heuristic."""

    def run_simulated(
        self, comparison: Comparison, out: RunTarget, progress: Progress
    ) -> tuple[RunFolder, Summary]:
        """Compare the policies in the site's scenario, which is kept in the new run folder.

        Raises what the simulator's runner raises.
        """
        scenario = adapt_for_evaluation(comparison.scenario)
        num_episodes = self.simulator.num_episodes or scenario.scale_episodes(NUM_SITE_EPISODES)
        simulator = self.simulator._replace(num_episodes=num_episodes)
        folder, summary = simulator.run(comparison, out, progress)
        keep_scenario(ProfiledScenario(scenario, comparison.profile), folder.path)
        return folder, summary

    def run(
        self,
        comparison: Comparison,
        out: RunTarget,
        progress: Progress,
        num_requests: int | None = None,
    ) -> tuple[RunFolder, Summary]:
        """Compare the policies in the simulator, and then on the site's machines.

        The simulated results go into the subfolder profiled/ of the new run. `num_requests` is the
        number of each device's requests in a live episode; None gives those of about
        LIVE_EPISODE_S. Raises what `compare` raises.
        """
        contenders = comparison.contenders
        pair = _make_live_scenario(self.site, num_requests)
        live = Comparison(*pair, contenders, comparison.notices)
        # Raises for CLAIRVOYANT, which cannot run live.
        reference = choose_reference(contenders.names, contenders.reference, ())
        folder = live.create_run(out, pair.scenario.evaluation.seeds)
        keep_scenario(pair, folder.path)

        profiled = RunTarget(folder.path, folder.profiled.name)
        _, simulated = self.run_simulated(comparison, profiled, scale_progress(progress, 0.0, 0.3))
        cheapest_first = select_heuristics(simulated.policies, LEARNED)
        subject = contenders.subject
        best = next((name for name in cheapest_first if name != subject), subject)
        live = live.change_contenders(sorted({*self.live_names, reference, best}), reference)
        matchup = self._make_matchup(live, best, scale_progress(progress, 0.3, 0.35))

        began_at_s = time.time()
        compare(matchup, folder, scale_progress(progress, 0.35, 1.0))
        timelines = read_timelines(self.site.folder)
        num_of_applications = sum(
            request.at_s > began_at_s for timeline in timelines for request in timeline.requests
        )
        notice = (
            f"the live inputs were the model's examples, of {pair.profile.input_bytes / 1e3:,.1f}"
            f" kB; applications sent {num_of_applications} requests meanwhile"
        )
        write_json(folder.info, replace(folder.load_info(), nodes=(*live.notices, notice)))
        return folder, summarise_run(folder)

    def _make_matchup(self, live: Comparison, best: str, progress: Progress) -> Matchup:
        site = self.site
        scenario, profile = pair = ProfiledScenario(live.scenario, live.profile)
        all_decisions = build_cost_model(profile, scenario)
        made = make_policies(live, all_decisions, progress)
        policies = {name: each for name, (each,) in made.items() if name in live.contenders.names}
        (bundle,) = live.contenders.bundles.values()
        decisions = bundle.manifest.cost_model.decisions

        def connect() -> SiteDevice:
            first, *others = (
                SiteDevice(site.folder, device.name, pair, site.model_dir, decisions, index=index)
                for index, device in enumerate(site.devices)
            )
            first.other_devices = others
            return first

        return Matchup(
            scenario=scenario,
            policies=policies,
            rules=build_owner_rules(scenario, profile),
            make_system=connect,
            simulated_policies=policies,
            make_simulator=lambda: EventSystem(scenario, profile, split=SPLIT),
            fallback=QueuePrice(all_decisions),
            best_heuristic=best,
            sources=make_record_sources(scenario, profile, all_decisions, site.model_dir),
        )


def choose_episodes(
    site: MeasuredSite, seeds: Sequence[int], num_requests: int | None
) -> MeasuredSite:
    """The site with these live seeds and episodes of this length, or else its configuration's.

    By default there are enough seeds to tell a clear gain, because its live episodes are short.
    """
    configured = site.pair.scenario.evaluation.seeds
    if not seeds and configured == EvaluationConfig().seeds:
        seeds = range(configured[0], configured[0] + ENOUGH_SEEDS)
    num_requests = num_requests or site.scenario_for_verdicts.evaluation.num_requests
    scenario = override_evaluation(site.pair.scenario, seeds, num_requests)
    return site._replace(pair=site.pair._replace(scenario=scenario))


def plan_comparison(
    site: MeasuredSite, given: Contenders, simulator: SimulatorRunner, progress: Progress
) -> tuple[Comparison, SiteRunner]:
    """Plan a comparison of the released policy, or of the given bundle.

    It meets the rivals, and the given policies or else BY_DEFAULT. It is the default reference.

    Raises InvalidInput for a policy that is unknown or needs a cloud, and InvalidBundle.
    """
    scenario, profile = site.pair
    if "cloud-only" in given.names and not profile.has_cloud:
        raise InvalidInput(
            "the policy cloud-only needs a cloud, and the site reaches none; leave it out"
        )

    # The policy to be judged: the bundle's network, or the named policy that the site runs in its
    # place.
    subject = LEARNED
    notices = list(site.notices)
    if not given.bundles and site.policy.policy_spec:
        subject = _find_policy_spec(site.policy.policy_spec, given.names)
        notices.append(f"the site runs {subject}; {LEARNED} is the network that it replaces")
    elif not given.bundles and not site.policy.bundle.manifest.provenance.timesteps:
        notices.append(f"{LEARNED} is the pretrained policy, which the site runs")

    rivals = list_rivals(adapt_for_evaluation(scenario), profile, progress)
    live_names = sorted({subject, *given.names, *rivals})
    names = sorted({*live_names, *(given.names or BY_DEFAULT)})
    fitted = site.fit_bundle(next(iter(given.bundles.values()), site.policy.bundle))
    save_bundle(fitted, site.scratch / "bundle")
    contenders = Contenders(names, load_bundles([site.scratch / "bundle"]), subject=subject)
    check_names(Comparison(scenario, profile, contenders))
    reference = choose_reference([*names, CLAIRVOYANT], given.reference, [subject])

    if "queue-price-tuned" in names:
        progress("tuning queue-price-tuned", 0.0)
        scenario = add_queue_factors(scenario, profile, fitted.manifest.cost_model.decisions)
        site = site._replace(pair=ProfiledScenario(scenario, profile))
    comparison = Comparison(scenario, profile, replace(contenders, reference=reference), notices)
    return comparison, SiteRunner(site, simulator, live_names)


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
