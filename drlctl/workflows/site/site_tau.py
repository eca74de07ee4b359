"""Train and evaluate the part of a site's policy that decides tau, a job's local steps per round.

A site mostly serves without a job. So its network for requests learns without one, and the network
for tau is added afterwards. A policy's bundle decides tau if its cost model has a `job`.
`drlctl train --site` calls `train_tau`, and `drlctl evaluate --site` calls `compare_taus`. Both
simulate the site beside the model's last training job (jobs/job_scenario.py).
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from drlctl.agents.learned.bundle import load_bundle, save_bundle
from drlctl.agents.tuning.tau_rules import TUNED_TAUS
from drlctl.envs.job_config import JobConfig
from drlctl.envs.pairing import ProfiledScenario
from drlctl.envs.simulation.supported import choose_training_steps
from drlctl.experiments.compare.comparison import Comparison, Contenders, RunTarget, load_bundles
from drlctl.experiments.compare.policies import LEARNED
from drlctl.experiments.compare.simulation import NUM_EPISODES
from drlctl.experiments.results.runs import RunFolder
from drlctl.runtime.console.output import note
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.host.progress import Progress
from drlctl.runtime.profiling.reproduction import forbids_verdict
from drlctl.workflows.jobs.job_scenario import build_job_scenario, can_adapt_tau
from drlctl.workflows.site.measured_site import MeasuredSite
from drlctl.workflows.site.on_site import SiteRunner
from drlctl.workflows.site.recorded_scenario import keep_scenario

if TYPE_CHECKING:
    from drlctl.workflows.policy_training import Trained, Training

TAU_NAME = "tau"
"""Name of the run's subfolder with the job's scenario and the results for tau."""
MOST_EPISODES = 1024
"""The steps that are passed to `train` are at most those of so many episodes.

This limit matters if the episodes are short.
"""


def train_tau(
    site: MeasuredSite,
    training: Training,
    results: Sequence[Trained],
    out: Path,
    progress: Progress,
) -> None:
    """Add a network for tau to the bundles of a site's training, if the model has had a job.

    Raises what `train` raises.

    If that job cannot be simulated, the bundles keep the released network for tau.
    """
    from drlctl.agents.training.train import train  # imports torch

    tau_bundle = site.policy.bundle
    without_job = ProfiledScenario(training.scenario, training.profile)
    pair = _find_scenario(site, without_job, site.job, progress, may_measure=True)
    if pair is not None:
        scenario, profile = keep_scenario(pair, out / TAU_NAME)
        tau_bundle = train(
            scenario,
            profile,
            seed=training.seed,
            timesteps=min(
                training.timesteps or choose_training_steps(scenario),
                MOST_EPISODES * scenario.num_requests,
            ),
            decisions=training.decisions,
            out_dir=out / TAU_NAME,
            progress=progress,
            fine_tune=True,
            tau_share=1.0,
        ).bundle
    if (job := tau_bundle.manifest.cost_model.job) is None:
        return
    note(f"the policy also decides tau, and begins with the best fixed one, {job.tau}")
    for one in results:
        save_bundle(load_bundle(Path(one.bundle)).take_tau_network(tau_bundle), Path(one.bundle))


def compare_taus(
    comparison: Comparison, runner: SiteRunner, run: RunFolder, progress: Progress
) -> RunFolder | None:
    """Simulate the policy with its own taus, and with those of each tuned rule.

    The results go into a subfolder of the run.

    None if it decides no tau, or if the site's simulation has failed its check.
    """
    (bundle,) = comparison.contenders.bundles.values()
    job = bundle.manifest.cost_model.job
    site = runner.site
    if job is None or forbids_verdict(site.pair.profile.reproduction):
        return None
    config = replace(site.job, taus=job.taus)
    pair = _find_scenario(site, site.pair, config, progress, may_measure=False)
    if pair is None:
        return None

    # Evaluate a copy of the bundle that has the weights of the cost of the job's scenario.
    cost_model = replace(bundle.manifest.cost_model, objective=pair.scenario.objective)
    save_bundle(bundle.replace_cost_model(cost_model), site.scratch / TAU_NAME)
    rivals = [
        f"{LEARNED}, {rule}"
        for rule in TUNED_TAUS
        if rule != "adaptive tau" or can_adapt_tau(pair.scenario.fit)
    ]
    bundles = load_bundles([site.scratch / TAU_NAME])
    contenders = Contenders([*rivals, LEARNED], bundles, reference=rivals[0])
    simulator = runner.simulator._replace(
        num_episodes=runner.simulator.num_episodes or NUM_EPISODES
    )
    folder, _ = simulator.run(
        Comparison(*pair, contenders), RunTarget(run.path, TAU_NAME), progress
    )
    keep_scenario(pair, folder.path)
    return folder


def _find_scenario(
    site: MeasuredSite,
    pair: ProfiledScenario,
    config: JobConfig,
    progress: Progress,
    *,
    may_measure: bool,
) -> ProfiledScenario | None:
    """The site's scenario with the model's last job beside the requests.

    The result is None if there is no job that can be simulated.
    """
    try:
        return build_job_scenario(site.folder, pair, config, progress, may_measure=may_measure)
    except InvalidInput as exc:
        note(f"tau is left out: {exc}")
        return None
