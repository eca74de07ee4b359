"""Keep the last training job of each model of a site, and let its policy decide a new job's tau.

A running job saves its rounds as a `SiteJob`. `drlctl train --site` simulates that job to learn tau
(job_scenario.py). When `drlctl fit` prepares the next job on the site, it calls
`hand_tau_to_policy`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path

import msgspec
from msgspec.structs import replace

from drlctl.agents.own_policies import find_heuristic
from drlctl.runtime.console.output import note
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.messages import FitJob, RoundRecord
from drlctl.runtime.storage.files import read_json, write_json
from drlctl.site.releases import ReleaseFolder

MAX_ROUNDS = 200
"""Number of a job's first rounds that are kept."""
NOBODY_DECIDES = (
    "fit.tau.rule is 'decided', but no policy decides this job's tau: give --tau, or run a"
    " federated job without privacy on a site whose policy is a network"
)


class SiteJob(msgspec.Struct, frozen=True, kw_only=True):
    """A job that runs or has run on a site."""

    job: FitJob
    initial_loss: float
    rounds: tuple[RoundRecord, ...]
    """The rounds so far.

    Their tau is the number of local steps of the largest client, even if the job counts epochs.
    """
    epoch_steps: int = 1
    """Local steps in which the largest client sees all of its examples."""

    def save(self, site: Path) -> None:
        """Save this job as the last one of its model.

        A failure is only printed, because the job can go on.
        """
        try:
            if len(self.rounds) <= MAX_ROUNDS:
                write_json(locate_job(site, self.job.model), self)
        except OSError as exc:
            note(f"the job's rounds are not kept for `drlctl train --site`: {exc}")


def locate_job(site: Path, model: str) -> Path:
    """The file with a model's last job."""
    return site / "jobs" / model / "last.json"


def read_site_job(site: Path, model: str) -> SiteJob | None:
    """The last job of a model; None if it has had none. Raises InvalidInput for a damaged file."""
    path = locate_job(site, model)
    if path.exists():
        return read_json(path, SiteJob, "the last job of a site")
    return None


def hand_tau_to_policy(
    site: Path, job: FitJob, given: Sequence[str], *, saves_traffic: bool = False
) -> FitJob:
    """Let the released network decide the job's tau, unless the owner has set the work of a round.

    One that was not trained for tau leaves it to the pretrained network, which may add rounds. So
    that does not decide by default if the site `saves_traffic`.

    `given`: the keys that the owner has set. Raises InvalidConfig for a decided tau that no policy
    would decide, and InvalidRelease.
    """
    demands_policy = job.tau.rule == "decided"
    keys_of_work = {"fit.tau", "fit.tau.rule", "fit.tau.tau", "fit.local.epochs"}
    if not demands_policy and keys_of_work.intersection(given):
        return job

    releases = ReleaseFolder(site)
    if not releases.find_present():  # a trainer's host
        if demands_policy:
            raise InvalidConfig(
                "fit.tau.rule is 'decided', which needs the site's releases: give --tau, or run"
                " this on its first machine"
            )
        note("only a job from the site's first machine uses a learned tau")
        return job

    release = releases.read(releases.find_present()).release
    if job.model in release.policies and job.architecture == "federated" and job.privacy is None:
        policy = releases.policy(release, job.model)
        if not policy.policy_spec and policy.cost_model.job is not None:
            return _begin_with_tau(site, job, policy.cost_model.job.tau, given)
        if not policy.policy_spec:
            return _free_epochs(job, saves_traffic=saves_traffic)
        if find_heuristic(policy.policy_spec) is None:  # an own class may decide tau
            return job
    if demands_policy:
        raise InvalidConfig(NOBODY_DECIDES)
    return job


def _free_epochs(job: FitJob, *, saves_traffic: bool) -> FitJob:
    """Let the pretrained network change the epochs of a job that has some."""
    if saves_traffic or not job.local.epochs:
        return job
    note(
        f"while {job.model} serves requests, its policy may shorten or lengthen the rounds; the job"
        " takes the same time, and --tau or --epochs overrides it"
    )
    return replace(job, tau=replace(job.tau, rule="decided"))


def _begin_with_tau(site: Path, job: FitJob, tau: int, given: Sequence[str]) -> FitJob:
    """Hand tau to the policy, starting at `tau`.

    By default, a job whose rounds are now shorter than an epoch gets more of them.
    """
    if "fit.tau.tau" in given:
        tau = job.tau.tau
    rule = replace(job.tau, rule="decided", tau=min(tau, job.tau.max_tau))
    rounds = job.rounds
    if "fit.rounds" not in given and (last := read_site_job(site, job.model)) is not None:
        rounds = max(rounds, math.ceil(rounds * last.epoch_steps / rule.tau))

    note(
        f"the released policy decides tau: {rule.tau} at first, and again at requests to"
        f" {job.model}; --tau or --epochs overrides it"
    )
    return replace(job, tau=rule, rounds=rounds, local=replace(job.local, epochs=0))
