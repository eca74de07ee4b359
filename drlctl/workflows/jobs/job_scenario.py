"""Build the scenario and the profile with which a site's policy learns tau.

The scenario has one usual device, beside the model's last training job.

site_tau.py calls `build_job_scenario`, which has these steps:

1. Read the model's last job (site_job.py).
2. Get a profile of the job, which predicts its times and its loss for any tau. The profile is kept
   from an earlier call, or fitted to new short runs, or else fitted to the rounds of the last job
   alone.
3. Choose the length of an episode, and the weight of the job's loss in the cost.

One job tells little about other taus. So in the short runs the devices train with several taus, and
the trained weights are discarded. Only a job on the devices' own data (`data.is_own`) gets short
runs, and sets the length of an episode.
"""

from __future__ import annotations

from pathlib import Path
from statistics import median

import numpy as np
from msgspec.structs import replace

from drlctl.envs.job_config import TAUS, JobConfig, check_beside, make_fixed_tau
from drlctl.envs.pairing import ProfiledScenario
from drlctl.envs.scenario import Scenario
from drlctl.envs.workload import compute_mean_rate_per_s
from drlctl.experiments.profiles.job_profiling import (
    MIN_ROUNDS,
    describe_job_profile,
    make_wan_model,
)
from drlctl.runtime.console.output import note
from drlctl.runtime.errors import DrlctlError, InvalidInput
from drlctl.runtime.host.progress import Progress
from drlctl.runtime.messages import FitJob, NetworkSpec, TauSpec
from drlctl.runtime.storage.files import read_json, write_json
from drlctl.runtime.training.profile.job_profile import JobProfile, hash_job
from drlctl.runtime.training.profile.job_profiler import measure_step_s, profile_job
from drlctl.runtime.training.profile.recording import Recording
from drlctl.workflows.jobs.machines import select_machines
from drlctl.workflows.jobs.own_data import resolve_for_machines, run_on_machines
from drlctl.workflows.jobs.site_job import SiteJob, locate_job, read_site_job

MAX_RECORDED_ROUNDS = 30
LONGEST_RUN_S = 120.0
"""A default tau is left out if MIN_ROUNDS of its rounds take longer.

This limit is chosen, not measured.
"""
MAX_EPISODE_ROUNDS = 100
EPISODE_REQUESTS = (10, 5000)
"""Fewest and most requests of an episode.

Within these limits, it lasts as long as the job, or MAX_EPISODE_ROUNDS rounds at most.
"""
ERRORS_PER_LOSS = 0.1
"""Assumed drop in the share of wrong responses if the loss falls by 1.

It is about that of the scenario `train-and-serve`.
"""
UNREACHABLE_ACCURACY = 2.0
"""A target accuracy that no job reaches.

With a target, each round waits for the evaluation of the last, as if tau were decided.
"""


def build_job_scenario(
    site: Path,
    pair: ProfiledScenario,
    config: JobConfig,
    progress: Progress,
    *,
    may_measure: bool,
) -> ProfiledScenario | None:
    """Add the last job of its model to a site's scenario; None if the model has had no job.

    Prints what is measured and what is assumed.

    `may_measure`: whether the devices may train in short runs. If not, the measurements of an
    earlier call are used, if there are any.
    Raises InvalidInput for a job that the simulator does not model, or that has too few rounds.
    """
    scenario, profile = pair
    last = read_site_job(site, scenario.model)
    if last is None:
        return None
    if may_measure and last.job.data.is_own:
        config = leave_out_slow_taus(config, measure_step_s(last.rounds))
    max_tau = max(*config.taus, config.held_out_tau)
    # The simulated job counts local steps, not epochs.
    fit = replace(
        last.job,
        local=replace(last.job.local, epochs=0),
        tau=TauSpec(tau=config.taus[0], max_tau=max_tau),
    )
    try:
        check_beside(config, fit)
    except ValueError as exc:
        raise InvalidInput(
            f"the simulator does not model the last job of {fit.model}: {exc}"
        ) from exc

    measured = _profile_last_job(
        site, pair, replace(last, job=fit), config, progress, may_measure=may_measure
    )
    note(*describe_job_profile(measured))

    num_requests = scenario.workload.num_requests
    if fit.data.is_own:
        num_requests = _count_episode_requests(scenario, last, measured)

    objective = scenario.objective
    if not objective.loss_drop:  # the scenario gives the job's loss no weight
        objective = replace(objective, loss_drop=ERRORS_PER_LOSS * objective.error * num_requests)
        note(
            f"objective.loss_drop is ASSUMED to be {objective.loss_drop:g}, beside the cost of"
            f" {num_requests} requests"
        )
    fit = replace(fit, network=NetworkSpec(), facts=None)  # only nodes that really train need these
    beside = replace(
        scenario,
        topology=scenario.topology.keep_usual_nodes(),
        workload=replace(scenario.workload, num_requests=num_requests),
        evaluation=replace(scenario.evaluation, num_requests=num_requests),
        objective=objective,
        fit=fit,
        job=config,
    )
    return ProfiledScenario(beside, replace(profile, job=replace(measured, digest=hash_job(fit))))


def _profile_last_job(
    site: Path,
    pair: ProfiledScenario,
    last: SiteJob,
    config: JobConfig,
    progress: Progress,
    *,
    may_measure: bool,
) -> JobProfile:
    """The profile of a job, which predicts its times and its loss for any tau.

    New short runs give it, if they are allowed and the kept profile does not cover the job.
    Otherwise it is the kept profile. Without one, it is fitted to the rounds of `last` alone.
    """
    fit = last.job
    path = locate_job(site, fit.model).with_name("profile.json")
    measured = None
    if path.exists():
        measured = read_json(path, JobProfile, "the measurements of a job")

    wan_s = make_wan_model(pair.scenario.replace_fit(fit), pair.profile.wan)
    if may_measure and fit.data.is_own and not _covers(measured, fit, config):
        try:
            *fitted, held_out = _record_taus(site, last, config, progress)
            measured = profile_job(fit, fitted, [held_out], wan_s)
            write_json(path, measured)
        except DrlctlError as exc:
            note(f"the devices cannot try other taus now, so earlier rounds are used: {exc}")
    if measured is not None:
        return measured

    recorded = [_make_recording(last)]
    # No run is held out, so the errors are unknown.
    assumed = replace(profile_job(fit, recorded, recorded, wan_s), errors=())
    known_taus = sorted({record.tau for record in last.rounds})
    note(f"the effect of other taus than {known_taus} on the loss is ASSUMED")
    return assumed


def _count_episode_requests(scenario: Scenario, last: SiteJob, measured: JobProfile) -> int:
    """The number of requests that arrive during the job, within the limits of an episode.

    Raises InvalidInput if an episode could not hold two rounds.
    """
    work_s = median(record.compute_s + record.transfer_s for record in last.rounds)
    round_s = work_s + measured.aggregation_s
    per_round = round_s * compute_mean_rate_per_s(scenario.workload)
    if 2 * per_round > EPISODE_REQUESTS[1]:
        raise InvalidInput(
            f"a round lasts {per_round:.0f} requests, too many to simulate; run a job with a"
            " smaller --tau"
        )

    num_rounds = min(last.job.rounds, MAX_EPISODE_ROUNDS)
    return int(np.clip(num_rounds * per_round, *EPISODE_REQUESTS))


def leave_out_slow_taus(config: JobConfig, step_s: float) -> JobConfig:
    """The default taus without those that take too long to measure.

    The two smallest stay. Only the default list is shortened.
    """
    taus = tuple(
        tau for tau in TAUS if tau in TAUS[:2] or MIN_ROUNDS * tau * step_s <= LONGEST_RUN_S
    )
    if config.taus != TAUS or taus == TAUS:
        return config
    note(
        f"a local step takes {step_s:.2g} s, so the policy chooses among taus up to {taus[-1]};"
        " your own job.taus can have larger ones"
    )
    return replace(config, taus=taus)


def _covers(measured: JobProfile | None, fit: FitJob, config: JobConfig) -> bool:
    """Whether the measurements are of this job, and reach its largest tau."""
    if measured is None or measured.digest != hash_job(fit):
        return False
    return any((run.tau or 0) >= config.taus[-1] for run in measured.errors)


def _record_taus(
    site: Path, last: SiteJob, config: JobConfig, progress: Progress
) -> list[Recording]:
    """Short runs of the job on its devices, from the model's present weights.

    The last has `held_out_tau`, and tests the profile.
    """
    fit = last.job
    machines = select_machines(site, last.rounds[-1].clients, needs_cloud=False)
    step_s = measure_step_s(last.rounds)
    transfer_s = median(record.transfer_s for record in last.rounds)

    # Up to `num_recordings` of the taus, evenly spread over their list.
    tau_indices = np.unique(
        np.linspace(0, len(config.taus) - 1, config.num_recordings).round().astype(int)
    )
    rules = [make_fixed_tau(fit, config.taus[index]) for index in tau_indices]
    if can_adapt_tau(fit):
        rules.append(replace(fit.tau, rule="adaptive"))

    rules.append(make_fixed_tau(fit, config.held_out_tau))
    round_s = np.array([rule.tau * step_s + transfer_s for rule in rules])
    num_rounds = (
        np.ceil(config.record_s / round_s).clip(MIN_ROUNDS, MAX_RECORDED_ROUNDS).astype(int)
    )
    note(
        f"the devices now train {len(rules)} short jobs, for about {num_rounds @ round_s / 60:.1f}"
        " minutes"
    )
    recordings = []
    for number, (rule, rounds) in enumerate(zip(rules, num_rounds.tolist(), strict=True)):
        # Or else the held-out run would repeat a fitted one.
        local = replace(fit.local, seed=number * fit.data.num_clients)
        job, start = resolve_for_machines(
            replace(
                fit, tau=rule, local=local, rounds=rounds, target_accuracy=UNREACHABLE_ACCURACY
            ),
            machines,
        )
        so_far: list[SiteJob] = []
        run_on_machines(
            replace(job, folder=""),
            start,
            machines,
            None,
            progress,
            on_clients=None,
            on_round=so_far.append,
        )
        if not so_far:
            raise InvalidInput("no client has measured a loss")
        recordings.append(_make_recording(so_far[-1]))
    return recordings


def can_adapt_tau(fit: FitJob) -> bool:
    """Whether the job may have the adaptive rule of Wang et al.

    That rule needs SGD, and the gradient of each client.
    """
    try:
        replace(fit, tau=replace(fit.tau, rule="adaptive"))
    except ValueError:
        return False
    return True


def _make_recording(job: SiteJob) -> Recording:
    return Recording(initial_loss=job.initial_loss, rounds=job.rounds)
