"""Tests that every policy must pass, heuristic or learned."""

from __future__ import annotations

from collections.abc import Callable
from itertools import compress

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from drlctl.agents.heuristics import HEURISTICS
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.policy import Policy
from drlctl.envs.features.encoder import Encoder
from drlctl.runtime.messages import Decision, LinkView, NodeView, Observation
from tests.support.envs.profiles import make_observation
from tests.support.policies.random_bundles import cost_models, make_bundle, record_observations

STATIC = {"cloud-only", "device-only", "edge-only"}
"""Policies whose decision does not depend on the observation."""

MAKERS: dict[str, Callable[[], Policy]] = {
    **{
        name: lambda factory=factory: factory(*cost_models())
        for name, factory in HEURISTICS.items()
    },  # type: ignore[misc]
    "learned": lambda: BundlePolicy(make_bundle()),
}

_seconds = st.floats(0, 1e3, allow_nan=False) | st.sampled_from([0.0, 1e-9, 0.05, 1e300])
_counts = st.integers(0, 10_000)


def _nodes(*, reachable: st.SearchStrategy[bool]) -> st.SearchStrategy[NodeView]:
    return st.builds(
        NodeView,
        backlog_s=_seconds,
        num_waiting=_counts,
        num_own=_counts,
        age_s=_seconds,
        reachable=reachable,
    )


_links = st.builds(
    LinkView,
    rate_bytes_per_s=st.floats(0, 1e12) | st.sampled_from([0.0, 1e-300, 1e300]),
    delay_s=_seconds,
    outstanding_bytes=st.floats(0, 1e12),
    age_s=_seconds,
)
OBSERVATIONS = st.builds(
    Observation,
    request_id=st.integers(0, 2**40),
    model=st.just("digits-cnn"),
    at_s=_seconds,
    deadline_s=_seconds,
    num_in_flight=_counts,
    arrival_rate_per_s=st.floats(0, 1e6),
    nodes=st.tuples(
        _nodes(reachable=st.just(value=True)),
        _nodes(reachable=st.booleans()),
        _nodes(reachable=st.booleans()),
    ),
    links=st.tuples(_links, _links),
)
"""A strategy for arbitrary observations."""


@pytest.fixture(params=sorted(MAKERS))
def policy(request: pytest.FixtureRequest) -> Policy:
    """Each policy in turn."""
    return MAKERS[request.param]()


@pytest.fixture(scope="module")
def observations() -> list[Observation]:
    """Observations of simulated devices."""
    return record_observations(100, num_envs=16)


def _needs(decision: Decision) -> tuple[bool, bool]:
    """Whether a decision needs the edge, at least as a relay, and the cloud."""
    everything, _ = cost_models()
    p, q = decision.cuts
    end = everything.exit_ends[decision.exit]
    return p < end, q < end


@pytest.mark.slow
@given(observation=OBSERVATIONS)
@settings(max_examples=80, suppress_health_check=[HealthCheck.function_scoped_fixture])
def test_every_observation_gets_a_valid_decision(policy: Policy, observation: Observation) -> None:
    """A policy returns a valid decision for any observation.

    Policies that are not static use no unreachable tier.
    """
    everything, _ = cost_models()
    decision = policy.decide(observation)
    everything.find(decision)
    if policy.name in STATIC:
        return
    needs_edge, needs_cloud = _needs(decision)
    _, edge, cloud = observation.nodes
    assert edge.reachable or not needs_edge
    assert (edge.reachable and cloud.reachable) or not needs_cloud


@pytest.mark.slow
def test_decisions_depend_on_the_seed_and_the_observations_alone(
    policy: Policy, observations: list[Observation]
) -> None:
    """The same seed and observations give the same decisions, also from another instance."""
    policy.reset(7)
    first = [policy.decide(observation) for observation in observations]
    policy.reset(7)
    assert [policy.decide(observation) for observation in observations] == first
    other = MAKERS[policy.name]()
    other.reset(7)
    assert [other.decide(observation) for observation in observations] == first


def test_a_policy_is_registered_under_its_name(policy: Policy) -> None:
    """A policy's key in the registry is its name."""
    assert MAKERS[policy.name]().name == policy.name


def test_the_registry_is_sorted() -> None:
    """The registry is sorted."""
    assert list(HEURISTICS) == sorted(HEURISTICS)


def test_random_draws_differ_between_seeds() -> None:
    """Another seed gives other random decisions, and all unmasked candidates are drawn."""
    policy = MAKERS["random"]()
    _, action_set = cost_models()
    policy.reset(1)
    first = [policy.decide(make_observation()) for _ in range(500)]
    policy.reset(2)
    assert [policy.decide(make_observation()) for _ in range(500)] != first
    assert set(first) == set(
        compress(action_set.decisions, Encoder(action_set).encode_one(make_observation()).mask[0])
    )
