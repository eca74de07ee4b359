"""`drlctl evaluate` as a function: run every policy live, and write records and summary into a run folder."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import msgspec

from drlctl.envs.scenario import Scenario
from drlctl.experiments.results.runs import RunFolder, create_run
from drlctl.experiments.running.evaluate import adapt_for_evaluation
from drlctl.experiments.studies.policies.comparison import compare
from drlctl.experiments.studies.policies.summary import Summary
from drlctl.runtime.errors import InvalidProfile
from drlctl.runtime.profiling.profile import Profile, save_profile
from drlctl.runtime.progress import Progress
from drlctl.workflows.comparison.matchup import open_live_matchup
from drlctl.workflows.comparison.policies import LEARNED, choose_reference, copy_learning_curve, get_default_names


def evaluate_live(
    scenario: Scenario,
    profile: Profile,
    *,
    bundle: Path | None,
    names: Sequence[str] = (),
    reference: str | None = None,
    root: Path,
    name: str | None = None,
    progress: Progress,
) -> tuple[RunFolder, Summary]:
    """Compare the policies `names` (default: `get_default_names`) and the bundle.

    `reference`: the policy with which the others are compared; by default the bundle's, else the first of `names`, else greedy.
    Raises what `open_live_matchup`, `create_run` and `compare` raise.
    """
    if profile.of_running_nodes:
        raise InvalidProfile("the profile is of a site, and new nodes here would have other speeds; add --site or --simulated")
    evaluated = adapt_for_evaluation(scenario)
    learned = LEARNED if bundle is not None else None
    preferred = [LEARNED, *names, "greedy"]
    names = names or get_default_names(evaluated)
    against = choose_reference([*names, learned] if learned else names, reference, preferred)
    with open_live_matchup(evaluated, profile, names, bundle) as matchup:
        folder = create_run(root, evaluated, seeds=evaluated.evaluation.seeds, learned=learned, reference=against, name=name)
        save_profile(profile, folder.profile)
        if bundle is not None:
            copy_learning_curve(bundle, folder)
        return folder, compare(matchup, folder, progress)


def override_evaluation(scenario: Scenario, seeds: Sequence[int], num_requests: int | None) -> Scenario:
    """The scenario evaluated on other seeds, or with another number of requests."""
    evaluation = msgspec.structs.replace(
        scenario.evaluation, seeds=tuple(seeds) or scenario.evaluation.seeds, num_requests=num_requests or scenario.evaluation.num_requests
    )
    return msgspec.structs.replace(scenario, evaluation=evaluation)
