"""`drlctl evaluate` as a function: run every policy live, and write the results to a run folder."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path

from msgspec.structs import replace

from drlctl.envs.pairing import ProfiledScenario
from drlctl.envs.scenario import EvaluationConfig, Scenario, load_scenario
from drlctl.envs.simulation.supported import describe_unmodelled, list_unmodelled
from drlctl.envs.workload import compute_mean_rate_per_s
from drlctl.experiments.compare.evaluate import adapt_for_evaluation
from drlctl.experiments.compare.matchup import SiteLauncher, open_live_matchup
from drlctl.experiments.compare.own_price import CheckedPrice
from drlctl.experiments.compare.policies import (
    BESIDE_A_JOB,
    BY_DEFAULT,
    LEARNED,
    choose_reference,
    copy_learning_curve,
)
from drlctl.experiments.compare.report.comparison import compare
from drlctl.experiments.compare.report.gains import PRETRAINED
from drlctl.experiments.compare.report.summary import Summary
from drlctl.experiments.compare.rivals import list_rivals
from drlctl.experiments.profiles.profiling import ensure_pair
from drlctl.experiments.results.runs import RunFolder, create_run
from drlctl.runtime.console.output import note
from drlctl.runtime.errors import InvalidProfile
from drlctl.runtime.host.progress import Progress, scale_progress
from drlctl.runtime.profiling.profile import Profile, save_profile

LIVE_EPISODE_S = 12.0
"""The length of a live episode on a site, and in a short evaluation."""
FEWEST_LIVE_REQUESTS = 10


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


def evaluate_live(
    scenario: Scenario,
    profile: Profile,
    *,
    bundle: Path | None,
    launch_site: SiteLauncher,
    names: Sequence[str] = (),
    reference: str | None = None,
    own_price: CheckedPrice | None = None,
    root: Path,
    name: str | None = None,
    progress: Progress,
) -> tuple[RunFolder, Summary]:
    """Compare the policies `names` and the bundle.

    By default they are the rivals, BY_DEFAULT and, without a bundle, the pretrained policy. Beside
    a training job they are BESIDE_A_JOB.

    `reference`: the policy with which the others are compared; by default the bundle's, else the
    first of `names`. `own_price`: the cost of a request, in place of the scenario's objective.
    Raises what `open_live_matchup`, `create_run` and `compare` raise.
    """
    if profile.of_running_nodes:
        raise InvalidProfile(
            "the profile is of a site, and new nodes here would have other speeds; add --site or"
            " --simulated"
        )

    evaluated = adapt_for_evaluation(scenario)
    learned = LEARNED if bundle is not None else None
    if not names and scenario.job:
        names = BESIDE_A_JOB
    elif not names:
        names = [learned or PRETRAINED, *list_rivals(evaluated, profile, progress), *BY_DEFAULT]
    against = choose_reference([*names, learned] if learned else names, reference, [LEARNED])
    preparing = scale_progress(progress, 0.0, 0.1)
    with open_live_matchup(
        evaluated, profile, names, bundle, preparing, launch_site=launch_site, own_price=own_price
    ) as matchup:
        folder = create_run(
            root,
            evaluated,
            seeds=evaluated.evaluation.seeds,
            learned=learned,
            reference=against,
            name=name,
            own_price=own_price.name if own_price else "",
        )
        save_profile(profile, folder.profile)
        if bundle is not None:
            copy_learning_curve(bundle, folder)

        note(describe_duration(evaluated, len(matchup.policies)))
        return folder, compare(matchup, folder, scale_progress(progress, 0.1, 1.0))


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
        " give more --seeds and --requests, or use --simulated"
    )


def count_live_requests(scenario: Scenario, rate_per_s: float) -> int:
    """The number of requests in about LIVE_EPISODE_S, but no more than the scenario's."""
    return min(
        scenario.evaluation.num_requests,
        max(FEWEST_LIVE_REQUESTS, round(LIVE_EPISODE_S * rate_per_s)),
    )


def override_evaluation(
    scenario: Scenario, seeds: Sequence[int], num_requests: int | None
) -> Scenario:
    """The scenario evaluated on other seeds, or with another number of requests."""
    evaluation = replace(
        scenario.evaluation,
        seeds=tuple(seeds) or scenario.evaluation.seeds,
        num_requests=num_requests or scenario.evaluation.num_requests,
    )
    return replace(scenario, evaluation=evaluation)
