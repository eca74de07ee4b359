"""Tests of a bundle on a device: what it decides, when the fallback does, and which ones the device
accepts.
"""

from __future__ import annotations

import math
from functools import lru_cache

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from drlctl.agents.device.device_policy import PolicyLoader, RunningPolicy
from drlctl.agents.device.model_policy import ModelPolicy
from drlctl.agents.learned.bundle import Bundle, pack_bundle
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.runtime.errors import InvalidBundle, InvalidProfile
from drlctl.runtime.messages import JobView, LinkView, NodeView, Observation
from tests.support.envs.profiles import make_observation
from tests.support.policies.bundles import make_bundle, make_cost_model
from tests.support.policies.device_traits import DEVICE, MANIFEST, TRAITS


def start(bundle: Bundle) -> RunningPolicy:
    return RunningPolicy(ModelPolicy(bundle))


def test_the_device_decides_as_the_bundle_does() -> None:
    bundle = pack_bundle(make_bundle(scale=1.0))
    loader = PolicyLoader(DEVICE)
    policy = loader.load("", bundle.files, MANIFEST, 3.0)
    for rate in (1e3, 1e5, 1e7):
        seen = make_observation(uplink__rate_bytes_per_s=rate)
        assert policy.decide(seen)[:2] == (BundlePolicy(bundle).decide(seen), "policy")
    assert loader.load("", bundle.files, MANIFEST, 3.0) is policy, (
        "a later release with the same policy keeps its state"
    )
    assert loader.load("", bundle.files, MANIFEST, 2.0) is not policy


def test_damaged_policies_and_those_of_other_models_are_refused() -> None:
    good = pack_bundle(make_bundle()).files
    for policy_spec, files, reason in (
        ("", good[:1], "files of a policy, got 1"),
        ("", good._replace(weights=good.weights[:-1]), "corrupt"),
        ("greedy", [*good, b"[]"], "no cost model"),
        (
            "",
            pack_bundle(make_bundle(cost_model=make_cost_model("other"))).files,
            "for model 'other'",
        ),
        (
            "",
            pack_bundle(
                make_bundle(cost_model=replace(make_cost_model(), model_version="old"))
            ).files,
            "for version old",
        ),
    ):
        with pytest.raises(InvalidBundle, match=reason):
            PolicyLoader(DEVICE).load(policy_spec, files, MANIFEST, 2.0)


VIEW = JobView(
    num_rounds=3,
    tau=5,
    num_steps=4,
    since_s=0.6,
    last_round_s=0.9,
    loss=1.0,
    loss_drop=0.25,
    outstanding_bytes=0.0,
    tau_due=True,
)


def test_a_tau_is_decided_with_a_request_where_one_is_due() -> None:
    policy = start(make_bundle(cost_model=replace(make_cost_model(), job=TRAITS)))
    assert policy.decide(make_observation(job=VIEW)).decision.tau in TRAITS.taus
    for job in (None, replace(VIEW, tau_due=False)):
        assert policy.decide(make_observation(job=job)).decision.tau is None


def test_the_policy_decides_with_old_reports() -> None:
    """Behind a full buffer all reports are old, as the policy has learned in varied episodes."""
    assert (
        start(make_bundle()).decide(make_observation(edge__age_s=3.0, cloud__age_s=3.0)).reason
        == "policy"
    )


def test_without_the_upstream_tiers_the_policy_decides_for_the_device() -> None:
    observation = make_observation(
        edge__age_s=1e3, edge__reachable=False, cloud__age_s=1e3, cloud__reachable=False
    )
    decision, reason, _ = start(make_bundle()).decide(observation)
    cost_model = make_cost_model()
    assert (reason, cost_model.uplink_bytes[cost_model.find(decision)]) == ("policy", 0)


@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
def test_the_fallback_decides_if_scores_are_not_finite(value: float) -> None:
    bundle = make_bundle()
    bundle.arrays["output_weight"][:] = value
    assert start(bundle).decide(make_observation())[:2] == (None, "no_decision")


def test_a_policy_needs_a_decision_for_the_device_alone() -> None:
    cost_model = make_cost_model()
    leaves = [
        decision
        for decision, num_bytes in zip(cost_model.decisions, cost_model.uplink_bytes, strict=True)
        if num_bytes > 0
    ]
    with pytest.raises(InvalidProfile, match="if the edge is down"):
        start(make_bundle(cost_model=cost_model.restrict(leaves)))


_amount = st.floats(min_value=0.0, allow_nan=False, allow_infinity=False)
_count = st.integers(min_value=-(2**63), max_value=2**64 - 1)
_node = st.builds(
    NodeView,
    backlog_s=_amount,
    num_waiting=_count,
    num_own=_count,
    age_s=_amount,
    reachable=st.booleans(),
)
_link = st.builds(
    LinkView, rate_bytes_per_s=_amount, delay_s=_amount, outstanding_bytes=_amount, age_s=_amount
)
_real = st.floats(allow_nan=False, allow_infinity=False)
_job = st.builds(
    JobView,
    num_rounds=st.integers(min_value=0, max_value=2**63),
    tau=st.integers(min_value=1, max_value=2**63),
    num_steps=st.just(0),
    since_s=_amount,
    last_round_s=_amount,
    loss=_real,
    loss_drop=_real,
    outstanding_bytes=_amount,
    tau_due=st.booleans(),
)
_observation = st.builds(
    Observation,
    request_id=_count,
    model=st.sampled_from(["digits-cnn", "other", ""]),
    at_s=_amount,
    deadline_s=_amount,
    num_in_flight=_count,
    arrival_rate_per_s=_amount,
    nodes=st.tuples(_node, _node, _node),
    links=st.tuples(_link, _link),
    job=st.none() | _job,
)


@lru_cache
def start_both() -> tuple[RunningPolicy, ...]:
    """Policies without and with tau."""
    return tuple(
        start(make_bundle(cost_model=each))
        for each in (make_cost_model(), replace(make_cost_model(), job=TRAITS))
    )


@pytest.mark.slow
@settings(max_examples=200)
@given(observation=_observation)
def test_every_observation_gets_a_decision_of_the_action_set_or_none(
    observation: Observation,
) -> None:
    assert (
        msgspec.msgpack.decode(msgspec.msgpack.encode(observation), type=Observation) == observation
    )
    for policy in start_both():
        decision = policy.decide(observation).decision
        assert decision is None or decision.to_candidate() in make_cost_model()
