"""Tests of the names of policies and tau rules in evaluations."""

from __future__ import annotations

import msgspec
import pytest

from drlctl.agents.heuristics import HEURISTICS
from drlctl.agents.rollout import OnDevice, WithTau
from drlctl.agents.tuning.rules import TUNED
from drlctl.envs.cost.training_job import JobTraits
from drlctl.envs.job_config import make_decided_tau
from drlctl.envs.scenario import load_scenario
from drlctl.experiments.compare.policies import (
    BESIDE_A_JOB,
    BY_DEFAULT,
    attach_tau_rules,
    choose_reference,
    make_learned_rule,
    make_tau_rules,
    strip_tau_rules,
)
from drlctl.experiments.profiles.job_profiling import estimate_transfer_s
from drlctl.runtime.errors import InvalidBundle, InvalidInput
from drlctl.runtime.transport.link_rates import ConstantRate
from tests.support.envs.profiles import make_profile, make_scenario
from tests.support.policies.bundles import make_bundle, make_cost_model

BESIDE, ALONE = (
    load_scenario("train-and-serve").replace_model("digits-cnn"),
    load_scenario("congested"),
)
PROFILE = make_profile(make_scenario())
FIXED = make_tau_rules((), BESIDE, PROFILE)
KNOWN = [*HEURISTICS, "learned"]


def test_the_queue_price_runs_with_every_tuned_rule() -> None:
    """With a training job, the queue price runs with the five tuned rules for tau; without one, the
    usual policies run.
    """
    assert (
        tuple(
            f"queue-price, {rule} tau"
            for rule in ("best fixed", "adaptive", "decreasing", "threshold", "round-time")
        )
        == BESIDE_A_JOB
    )
    assert set(BY_DEFAULT) < {*HEURISTICS, *TUNED}
    assert make_tau_rules(BY_DEFAULT, ALONE, PROFILE) == {}


def test_names_have_a_policy_and_a_tau_rule() -> None:
    """A name consists of the policy for requests and a rule for tau."""
    names = ("greedy, tau 5", "learned", "learned, tau 5", "edge-only")
    assert strip_tau_rules(names, BESIDE, KNOWN) == {"greedy", "learned", "edge-only"}
    remote = OnDevice(name="any")
    policies = attach_tau_rules(
        names, dict.fromkeys(("greedy", "learned", "edge-only"), remote), FIXED
    )
    assert policies["learned"] is remote
    fixed = policies["learned, tau 5"]
    assert isinstance(fixed, WithTau)
    assert (fixed.policy, fixed.tau.rule, fixed.tau.tau) == (remote, "fixed", 5)


def test_a_job_begins_with_the_tau_that_the_learned_policy_was_trained_with() -> None:
    """The learned policy's job starts with its training's tau, unless the name has a rule."""
    remote = OnDevice(name="any")
    deciders = dict.fromkeys(("greedy", "learned"), remote)
    policies = attach_tau_rules(
        ("greedy", "learned", "learned, tau 5"),
        deciders,
        FIXED,
        learned=make_decided_tau(BESIDE.fit, 50),
    )
    learned, fixed = policies["learned"], policies["learned, tau 5"]
    assert policies["greedy"] is remote
    assert isinstance(learned, WithTau)
    assert (learned.policy, learned.tau.rule, learned.tau.tau) == (remote, "decided", 50)
    assert isinstance(fixed, WithTau)
    assert (fixed.tau.rule, fixed.tau.tau) == ("fixed", 5)


def test_a_bundle_sets_the_initial_tau() -> None:
    """A bundle's initial tau applies if it was trained with a job, and other values of tau are
    refused.
    """
    assert BESIDE.job is not None
    traits = JobTraits(taus=BESIDE.job.taus, tau=50, step_s=0.1, up_bytes=1e5, initial_loss=2.3)
    bundle = make_bundle(cost_model=msgspec.structs.replace(make_cost_model(), job=traits))
    assert make_learned_rule(bundle, BESIDE) == make_decided_tau(BESIDE.fit, 50)
    assert make_learned_rule(bundle, ALONE) is make_learned_rule(make_bundle(), BESIDE) is None
    fewer = msgspec.structs.replace(BESIDE, job=msgspec.structs.replace(BESIDE.job, taus=(1, 10)))
    with pytest.raises(InvalidBundle, match="this scenario needs tau among 1, 10"):
        make_learned_rule(bundle, fewer)


def test_a_bundle_of_another_model_is_refused() -> None:
    """The error names both models and the command that trains the right bundle."""
    other = make_bundle(cost_model=msgspec.structs.replace(make_cost_model(), model="rooms"))
    with pytest.raises(
        InvalidBundle,
        match=(
            r"for model 'rooms', the scenario uses model 'digits-cnn':"
            " .*`drlctl train digits-cnn congested`"
        ),
    ):
        make_learned_rule(other, ALONE)


@pytest.mark.parametrize("name", ["guess", "greedy, tau 3", "guess, tau 5"])
def test_unknown_names_are_refused(name: str) -> None:
    """The error for an unknown name lists the known ones."""
    with pytest.raises(InvalidInput, match=r"greedy.*adaptive tau"):
        strip_tau_rules([name], BESIDE, KNOWN)
    with pytest.raises(InvalidInput, match="unknown policy"):
        strip_tau_rules(["greedy, tau 5"], msgspec.structs.replace(BESIDE, job=None), KNOWN)


def test_a_transfer_takes_its_bytes_over_the_rate() -> None:
    """On a link with a constant rate, a transfer takes its bytes divided by the rate."""
    assert estimate_transfer_s(ConstantRate(bytes_per_s=1e5), "up", 2e4) == pytest.approx(0.2)


def test_the_reference_of_the_differences() -> None:
    """It is the chosen policy, else the first preferred one that takes part, else the first."""
    assert choose_reference(("edgent", "learned"), "edgent", ("learned",)) == "edgent"
    assert choose_reference(("edgent", "greedy"), None, ("learned", "greedy")) == "greedy"
    assert choose_reference(("edgent", "dads"), None, ("learned", "greedy")) == "edgent"
    with pytest.raises(InvalidInput, match="unknown reference 'gredy'"):
        choose_reference(("greedy",), "gredy", ())
