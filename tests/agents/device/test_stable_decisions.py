"""Tests of the reuse of a network's decisions."""

from __future__ import annotations

import random
from collections.abc import Callable
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from drlctl.agents.device.stable_decisions import MIN_STREAK, StableDecisions
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.runtime.messages import Observation
from drlctl.runtime.messages.common import LossLevel
from drlctl.runtime.messages.offers import CodecOffer
from tests.support.envs.profiles import make_observation
from tests.support.policies.bundles import make_bundle, make_cost_model

FAST = {"uplink__rate_bytes_per_s": 1e8, "uplink__delay_s": 0.001, "device__backlog_s": 1.0}
"""A site on which offloading is clearly best."""


def settle(network: BundlePolicy, usual: Observation) -> tuple[StableDecisions, Mock]:
    """A policy that has seen a streak of this observation, and its later calls of the network."""
    stable = StableDecisions(network)
    for _ in range(10 * MIN_STREAK):
        stable.decide(usual)
        stable.test_boxes()
    stable.network = Mock(wraps=network, decisions=network.decisions)
    return stable, stable.network.decide


@pytest.mark.parametrize("offers", [(), (CodecOffer("compact", "edge", 500.0, 0.001, 0.001),)])
def test_a_stable_decision_needs_no_network(offers: tuple[CodecOffer, ...]) -> None:
    network = BundlePolicy(make_bundle())
    stable, asked = settle(network, replace(make_observation(**FAST), offers=offers))

    larger = tuple(replace(offer, num_bytes=550.0) for offer in offers)
    similar = make_observation(**FAST, request_id=7, at_s=9.0, edge__age_s=0.1)
    similar = replace(similar, offers=larger)
    assert stable.decide(similar) == network.decide(similar)
    asked.assert_not_called()


@pytest.mark.parametrize(
    "change",
    [
        {"max_similarity": 0.99},
        {"max_loss": LossLevel.EXACT},
        {"edge__reachable": False},
        {"edge__backlog_s": 0.1},
        {"uplink__overdue_s": 0.1},
        {"uplink__rate_bytes_per_s": 1e6},
        {"deadline_s": 0.01},
        {"prices": (0.0, 1e-9, 0.0)},
        {"file_bytes": 1},
        {"is_late": True},
    ],
    ids=lambda change: next(iter(change)),
)
def test_the_network_decides_after_a_change(change: dict[str, object]) -> None:
    stable, asked = settle(BundlePolicy(make_bundle()), make_observation(**FAST))
    nested = {name: value for name, value in change.items() if "__" in name}
    stable.decide(replace(make_observation(**FAST | nested), **({} if nested else change)))
    asked.assert_called_once()


def test_a_box_outlasts_a_new_cost_model_only_if_it_still_holds() -> None:
    bundle = make_bundle()
    usual = make_observation(**FAST)
    old, _ = settle(BundlePolicy(bundle), usual)
    before = old.decide(usual)

    for factor, is_kept in ((1.01, True), (1e4, False)):
        slower = bundle.manifest.cost_model.slowed({"device": 1, "edge": factor, "cloud": factor})
        network = Mock(wraps=BundlePolicy(bundle.replace_cost_model(slower)))
        network.configure_mock(bundle=bundle, decisions=slower.decisions)
        assert (StableDecisions(network, old).decide(usual) == before) == is_kept
        assert network.decide.called != is_kept


def test_a_degraded_decision_is_never_reused() -> None:
    model = make_cost_model()
    degraded = replace(model, loss_levels=(LossLevel.DEGRADED,) * model.num_decisions)
    stable, asked = settle(BundlePolicy(make_bundle(cost_model=degraded)), make_observation(**FAST))
    stable.decide(make_observation(**FAST))
    asked.assert_called_once()


@pytest.mark.parametrize(
    "observe",
    [
        lambda x: make_observation(**FAST | {"edge__backlog_s": 0.5 * x, "device__backlog_s": 0.1}),
        lambda x: make_observation(uplink__rate_bytes_per_s=1e7 * 1e-4**x, uplink__delay_s=0.001),
    ],
    ids=["backlog", "bandwidth"],
)
def test_a_slow_drift_changes_the_decision_when_the_network_does(
    observe: Callable[[float], Observation],
) -> None:
    network = BundlePolicy(make_bundle())
    stable, asked = settle(network, observe(0.0))
    noise = random.Random(0)
    decisions = set()
    for step in range(400):
        observation = observe(step / 400 + noise.uniform(0.0, 0.005))
        decisions.add(expected := network.decide(observation))
        assert stable.decide(observation) == expected
        stable.test_boxes()

    assert len(decisions) > 1
    assert asked.call_count < 400
