"""The price of the time that later requests wait, computed by hand."""

from __future__ import annotations

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.delay_price import price_delay
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.objective import Objective
from drlctl.envs.observation_batch import RawState
from tests.support.envs.profiles import make_fixed_scenario, make_observation, make_profile

WEIGHTS = Objective(latency_per_s=3.0, miss=99.0, error=1.0)
MODEL = replace(
    build_cost_model(make_profile(), make_fixed_scenario()),
    objective=WEIGHTS,
    queue_factors=(2.0, 0.0, 0.0),
)
IS_LOCAL = MODEL.mean("uplink_bytes") == 0
DEVICE_S = MODEL.mean("device_s")


def price_queues(model: CostModel, raw: RawState) -> np.ndarray:
    predictor = Predictor(model)
    timeline = predictor.run(raw)
    prices: np.ndarray = (predictor.compute_queue_cost(timeline) - timeline.cost)[:, 0]
    return prices


def observe(rate_per_s: float, backlog_s: float, deadline_s: float) -> RawState:
    raw = RawState.from_observation(make_observation(arrival_rate_per_s=rate_per_s))
    raw.mean_gap_s = 1 / rate_per_s
    raw.device_backlog_s = backlog_s
    raw.deadline_s = deadline_s
    return raw


def test_a_second_costs_a_third_of_the_latency_and_a_share_of_a_worse_answer() -> None:
    """A miss costs 100, and a slow, wrong prediction 3 * 4 + 1 + 3 = 16.

    Their geometric mean is 40.
    """
    deadline_s = np.array([4.0])
    assert price_delay(WEIGHTS, 100.0, deadline_s) == pytest.approx(1 + 0.2 * 40 / 4)
    assert price_delay(WEIGHTS, 100.0, deadline_s, num_arriving=10.0) == pytest.approx(
        1 + 8 * 0.2 * 40 / 4
    )


def test_the_device_also_charges_misses_as_its_backlog_nears_the_deadline() -> None:
    """With a backlog of 2 s, one request arrives meanwhile."""
    imposed_s = 0.5 * DEVICE_S * (2 + DEVICE_S / 2)
    per_s = 1 + 1.7 * 0.2 * 40 / 4 + 0.3 * 100 / 4 * ((2 + DEVICE_S) / 4) ** 2
    np.testing.assert_allclose(price_queues(MODEL, observe(0.5, 2.0, 4.0)), 2 * per_s * imposed_s)


def test_an_overloaded_device_still_computes_what_would_otherwise_be_missed() -> None:
    saved_per_s = (
        (3 * MODEL.deadline_s + 100 - MODEL.mean("expected_error"))[IS_LOCAL] / DEVICE_S[IS_LOCAL]
    ).max()
    prices = price_queues(MODEL, observe(5000.0, 0.05, 0.2))
    np.testing.assert_allclose(prices, 0.45 * saved_per_s * DEVICE_S)
    assert prices[IS_LOCAL].min() < 50


@pytest.mark.parametrize("rate_per_s", [0.5, 5000.0])
def test_the_price_of_a_goal_acts_like_the_weight_of_a_miss(rate_per_s: float) -> None:
    raw = observe(rate_per_s, 0.05, 0.2)
    by_weight = price_queues(
        replace(MODEL, objective=replace(WEIGHTS, miss=99.0 + 2 * (3 * MODEL.deadline_s + 100))),
        raw,
    )
    raw.prices = np.array([[2.0], [0.0], [0.0]])
    np.testing.assert_allclose(price_queues(MODEL, raw), by_weight)


def test_under_a_privacy_limit_the_device_is_worth_the_offloads_that_it_enables() -> None:
    private = MODEL.restrict([each for each in MODEL.decisions if each.cuts[0] > 0])
    device_s = private.mean("device_s")
    saved = 100 + 3 * private.deadline_s - private.mean("expected_error")
    np.testing.assert_allclose(
        price_queues(private, observe(1000.0, 3.0, 4.0)), 0.45 * max(saved / device_s) * device_s
    )
