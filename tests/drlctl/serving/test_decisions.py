"""Tests of the controller's choice between the learned policy, the queue price and a refusal."""

from __future__ import annotations

import math
from functools import lru_cache

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.envs.cost.catalogue import decisions_digest
from drlctl.envs.cost.training_job import JobTraits
from drlctl.runtime.errors import InvalidBundle, InvalidProfile
from drlctl.runtime.messages import Decided, JobView, LinkView, NodeView, Observation, Refused
from drlctl.serving.decisions import GuardedPolicy, prepare
from drlctl.serving.fallback import DeviceFallback
from tests.drlctl.bundles import make_bundle, make_cost_model
from tests.envs.profiles import make_observation
from tests.runtime.protocol_helpers import tiny_manifest


def test_the_learned_policy_decides() -> None:
    """The learned policy decides recent observations of the bundle's model."""
    observation = make_observation(request_id=7)
    answer = GuardedPolicy(prepare(make_bundle())).answer(observation)
    assert answer.message == Decided(request_id=7, decision=BundlePolicy(make_bundle()).decide(observation), decided_by="controller")
    assert (answer.by, answer.reason) == ("controller", "policy")


def test_an_unknown_model_is_refused() -> None:
    """An observation of a model without a cost model is refused, and the message names the covered model."""
    answer = GuardedPolicy(prepare(make_bundle())).answer(make_observation(model="other"))
    assert isinstance(answer.message, Refused)
    assert "digits-cnn" in answer.message.message
    assert (answer.by, answer.reason) == ("nobody", "unknown_model")


def test_the_queue_price_decides_for_a_model_with_a_cost_model() -> None:
    """Greedy decides for other models that have a cost model."""
    other = make_cost_model("other")
    observation = make_observation(model="other")
    answer = GuardedPolicy(prepare(make_bundle()), [other]).answer(observation)
    assert answer.message == Decided(
        request_id=1, decision=QueuePrice(other).decide(observation), decided_by="fallback", reason="unknown_model"
    )
    assert (answer.by, answer.reason) == ("fallback", "unknown_model")


TRAITS = JobTraits(taus=(1, 5, 20), tau=5, step_s=0.1, up_bytes=300_000.0, initial_loss=2.0)
VIEW = JobView(
    num_rounds=3, tau=5, num_steps=4, since_s=0.6, last_round_s=0.9, loss=1.0, loss_drop=0.25, outstanding_bytes=0.0, tau_due=True
)  # fmt: skip


def test_a_tau_is_decided_with_a_request_where_one_is_due() -> None:
    """The learned policy decides a tau when one is due, the queue price never does, and a bundle for other values of tau is refused."""
    trained_model = msgspec.structs.replace(make_cost_model(), job=TRAITS)
    controller = GuardedPolicy(prepare(make_bundle(cost_model=trained_model)))
    due = controller.answer(make_observation(job=VIEW)).message
    assert isinstance(due, Decided)
    assert due.decision.tau in TRAITS.taus
    for job in (None, msgspec.structs.replace(VIEW, tau_due=False)):
        message = controller.answer(make_observation(job=job)).message
        assert isinstance(message, Decided)
        assert message.decision.tau is None
    others = msgspec.structs.replace(trained_model, job=msgspec.structs.replace(TRAITS, taus=(5, 50)))
    for bundle in (make_bundle(cost_model=others), make_bundle()):
        with pytest.raises(InvalidBundle, match=r"this scenario needs tau among 1, 5, 20"):
            controller.loaded.check_successor(prepare(bundle))


def test_the_policy_decides_with_old_reports() -> None:
    """Behind a full buffer all reports are old, and the policy has learned that in varied episodes."""
    assert GuardedPolicy(prepare(make_bundle())).answer(make_observation(edge__age_s=3.0, cloud__age_s=3.0)).reason == "policy"


def test_the_policy_decides_without_the_tiers_above() -> None:
    """It then decides for the device."""
    observation = make_observation(edge__age_s=1e3, edge__reachable=False, cloud__age_s=1e3, cloud__reachable=False)
    answer = GuardedPolicy(prepare(make_bundle())).answer(observation)
    assert answer.reason == "policy"
    assert isinstance(answer.message, Decided)
    cost_model = make_cost_model()
    assert cost_model.uplink_bytes[cost_model.find(answer.message.decision)] == 0


@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
def test_the_queue_price_decides_if_scores_are_not_finite(value: float) -> None:
    """Greedy decides if the network's scores are not finite."""
    bundle = make_bundle()
    bundle.arrays["output_weight"][:] = value
    answer = GuardedPolicy(prepare(bundle)).answer(make_observation())
    assert (answer.by, answer.reason) == ("fallback", "non_finite")


def test_an_observation_without_reachable_decision_is_refused() -> None:
    """An observation is refused if no decision is reachable."""
    cost_model = make_cost_model()
    leaves = [decision for decision, num_bytes in zip(cost_model.decisions, cost_model.uplink_bytes, strict=True) if num_bytes > 0]
    bundle = make_bundle(cost_model=cost_model.restrict(leaves))
    bundle.arrays["output_weight"][:] = math.nan
    answer = GuardedPolicy(prepare(bundle)).answer(make_observation(edge__reachable=False, cloud__reachable=False))
    assert isinstance(answer.message, Refused)
    assert (answer.by, answer.reason) == ("nobody", "no_decision")


def test_a_bundle_of_another_catalogue_is_refused() -> None:
    """A bundle for another catalogue is refused, and the old one stays in use."""
    controller = GuardedPolicy(prepare(make_bundle()))
    before = controller.loaded
    fewer = make_cost_model().restrict(make_cost_model().decisions[:20])
    assert decisions_digest(fewer.decisions) != decisions_digest(make_cost_model().decisions)
    with pytest.raises(InvalidBundle, match="catalogue"):
        controller.loaded.check_successor(prepare(make_bundle(cost_model=fewer)))
    assert controller.loaded is before


_amount = st.floats(min_value=0.0, allow_nan=False, allow_infinity=False)
_count = st.integers(min_value=-(2**63), max_value=2**64 - 1)
_node = st.builds(NodeView, backlog_s=_amount, num_waiting=_count, num_own=_count, age_s=_amount, reachable=st.booleans())
_link = st.builds(LinkView, rate_bytes_per_s=_amount, delay_s=_amount, outstanding_bytes=_amount, age_s=_amount)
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
def believing_controllers() -> tuple[GuardedPolicy, ...]:
    """Controllers without an age limit for reports, without and with tau."""
    trained_model = msgspec.structs.replace(make_cost_model(), job=TRAITS)
    return tuple(GuardedPolicy(prepare(make_bundle(cost_model=each))) for each in (make_cost_model(), trained_model))


@pytest.mark.slow
@settings(max_examples=200)
@given(observation=_observation)
def test_every_observation_gets_an_answer(observation: Observation) -> None:
    """The reply to any observation has its request id, and is a refusal or a decision of the catalogue."""
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(observation), type=Observation) == observation
    for controller in believing_controllers():
        answer = controller.answer(observation)
        assert answer.message.request_id == observation.request_id
        if isinstance(answer.message, Decided):
            assert msgspec.structs.replace(answer.message.decision, tau=None) in make_cost_model().decisions


def test_a_bundle_is_only_for_its_version_of_the_model() -> None:
    """Commands, the controller and a device's fallback refuse another one.  A bundle that names no version fits all."""
    manifest = tiny_manifest()
    bundle = make_bundle(cost_model=msgspec.structs.replace(make_cost_model(), model_version="trained"))
    with pytest.raises(InvalidBundle, match=f"version trained of 'digits-cnn', got version {manifest.version}; train"):
        bundle.check_built(manifest)
    with pytest.raises(InvalidProfile, match=f"but the device has version {manifest.version}"):
        DeviceFallback(bundle.manifest.cost_model).check_version(manifest)
    for trained, version, by in ((bundle, "trained", "controller"), (bundle, "other", "nobody"), (make_bundle(), "other", "controller")):
        assert GuardedPolicy(prepare(trained)).answer(msgspec.structs.replace(make_observation(), version=version)).by == by
