"""Configuration of a training job that runs beside the requests of a scenario."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec.structs import replace

from drlctl.runtime.config.parsing import Config
from drlctl.runtime.core.topology import require
from drlctl.runtime.messages import FitJob, TauSpec
from drlctl.runtime.messages.common import AtLeastOne

TAUS = (1, 2, 5, 10, 20, 50, 100)
"""Default choices of tau.

Source: a selection of the fixed taus in Wang et al., JSAC 2019, figure 4.
"""
ENDLESS = 1_000_000
"""Nominal number of rounds of a training job beside requests.

The job really ends with the episode.
"""


class JobConfig(Config, kw_only=True):
    """The `[job]` table.

    If a scenario has it, the training job in `[fit]` starts anew with each episode, on the same
    nodes.

    Network, data, number of clients and the first tau are in `[fit]`.
    """

    taus: tuple[AtLeastOne, ...] = TAUS
    """Aggregation frequencies (tau local steps per round) to choose from, ascending.

    `drlctl evaluate` also runs each as a fixed tau.
    """
    num_recordings: Annotated[int, msgspec.Meta(ge=1, le=100)] = 8
    """Runs with changing taus to which `drlctl profile` fits the convergence model.

    They are recorded without emulation.
    """
    held_out_tau: AtLeastOne = 10
    """Tau of a run on the scenario's nodes that validates the convergence model.

    A second such run has changing taus.
    """
    record_s: Annotated[float, msgspec.Meta(gt=0, le=3600)] = 40.0
    """Length of these two runs, which also give the times of a round.

    The other runs take at most as long.
    """

    def __post_init__(self) -> None:
        super().__post_init__()
        require(
            len(self.taus) > 0 and list(self.taus) == sorted(set(self.taus)) and self.taus[0] >= 1,
            f"job.taus must rise from at least 1, got {list(self.taus)}",
        )


def check_beside(job: JobConfig, fit: FitJob) -> None:
    """Check that a job can train beside requests, and that the convergence model covers it.

    Raises ValueError otherwise.
    """
    require(
        fit.architecture == "federated",
        f"with [job], fit.architecture must be 'federated', got {fit.architecture!r}",
    )
    require(
        fit.evaluate_every == 1,
        "with [job], fit.evaluate_every must be 1, because rewards need every loss; got"
        f" {fit.evaluate_every}",
    )
    require(
        fit.sample_fraction == 1.0 and fit.privacy is None,
        "with [job], every client takes part in every round: set fit.sample_fraction to 1 and"
        " remove fit.privacy",
    )
    require(
        fit.tau.tau in job.taus,
        f"fit.tau.tau must be one of job.taus, got {fit.tau.tau} and {list(job.taus)}",
    )
    highest = max(*job.taus, job.held_out_tau)
    require(
        highest <= fit.tau.max_tau,
        f"fit.tau.max_tau must be at least {highest}, got {fit.tau.max_tau}",
    )


def make_endless(fit: FitJob) -> FitJob:
    """Return the job as it runs beside requests.

    It has no end, saves no weights, and its taus are decided by the policy.
    """
    rule = replace(fit.tau, rule="decided")
    return replace(fit, rounds=ENDLESS, target_accuracy=None, folder="", tau=rule)


def make_fixed_tau(fit: FitJob, tau: int) -> TauSpec:
    """The rule with the same tau in every round."""
    return replace(fit.tau, rule="fixed", tau=tau)


def make_decided_tau(fit: FitJob, first_tau: int) -> TauSpec:
    """The rule in which the policy decides the tau of each round after the first."""
    return replace(fit.tau, rule="decided", tau=first_tau)


def make_adaptive_tau(fit: FitJob) -> TauSpec:
    """The adaptive rule with the job's budget and phi.

    Source: Wang et al., JSAC 2019, Algorithm 2.
    """
    return replace(fit.tau, rule="adaptive")
