"""Tests of goals in the simulators, in training and in an evaluation."""

from __future__ import annotations

from pathlib import Path

import gymnasium
import numpy as np
import pytest

from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.training.train import train
from drlctl.agents.tuning import goal_prices
from drlctl.envs.cost.action_set import build_action_set_costs, sample_states
from drlctl.envs.features.encoder import Encoder
from drlctl.envs.make import resolve
from drlctl.envs.scenario import USUAL_QUEUE_FACTORS, load_scenario, override_settings
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.envs.simulation.event_driven.batch import EventSim
from drlctl.runtime.core.accounts import view_goals
from tests.support.live.cli import invoke_cli

pytestmark = pytest.mark.slow

MONTHLY = ["goals.in_time=0.97", "goals.traffic_bytes=2.6e10"]
NO_TUNING = f"queue_factors={list(USUAL_QUEUE_FACTORS)}"


@pytest.fixture(autouse=True)
def _episodes_are_short(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(goal_prices, "NUM_REQUESTS", 600)
    monkeypatch.setattr(goal_prices, "NUM_EPISODES", 4)


def test_a_policy_sees_prices_as_it_sees_weights_in_any_unit() -> None:
    """A miss costs 3.8 in this scenario."""
    scenario, profile = resolve("congested", None)
    model = build_action_set_costs(scenario, profile)
    weights = {
        "latency_per_s": 400,
        "miss": 100 + 2 * 380,
        "error": 200,
        "energy_per_joule": 20 + 0.5 * 380,
    }
    dearer = override_settings(
        scenario, [f"objective.{name}={weight}" for name, weight in weights.items()]
    )
    raw = sample_states(model, 50, np.random.default_rng(0))
    expected = Encoder(build_action_set_costs(dearer, profile, decisions=model.decisions)).encode(
        raw
    )
    raw.prices = np.tile([[2.0], [0.0], [0.5]], 50)
    for found, wanted in zip(Encoder(model).encode(raw)[:3], expected, strict=False):
        np.testing.assert_allclose(found, wanted, atol=1e-3)


@pytest.mark.parametrize(
    ("budget", "num_requests"),
    [
        ("traffic_bytes=1.3e11", 600),
        pytest.param("energy_joules=3e6", 2400, marks=pytest.mark.long),
    ],
)
def test_both_simulators_use_a_budget_and_keep_it(budget: str, num_requests: int) -> None:
    """An episode is one period.

    It must be so long that the reserve of 2 % covers the requests in flight, of up to 0.3 J each.
    """
    scenario, profile = resolve(
        load_scenario(
            "congested", settings=[f"goals.{budget}", f"workload.num_requests={num_requests}"]
        ),
        None,
    )
    used = []
    for sim in (VectorSim(scenario, profile, 1, pool_size=1), EventSim(scenario, profile, 1)):
        rule, raw = QueuePrice(sim.cost_model), sim.reset([1])
        for _ in range(num_requests - 1):
            raw = sim.step(rule.choose(raw)).raw
        (view,) = view_goals(*sim.list_accounts())
        assert view.price > 0
        used.append(view.value / view.limit)

    assert 0.7 < min(used) <= max(used) < 1
    assert used[0] == pytest.approx(used[1], abs=0.05)


def test_an_environment_tells_the_costs_of_the_constraints() -> None:
    with gymnasium.make("drlctl/OffloadSim-v2", scenario="congested") as env:
        env.reset(seed=0)
        steps = [
            (env.step(action)[4], env.unwrapped.outcomes) for action in range(env.action_space.n)
        ]

    outcomes = [outcome for _, ended in steps for outcome in ended]
    assert (
        sum(info["costs"]["uplink_bytes"] for info, _ in steps)
        == sum(outcome.link_bytes[0] for outcome in outcomes)
        > 0
    )


@pytest.mark.long
def test_a_training_uses_the_prices_and_its_bundle_leaves_them_to_the_device(
    tmp_path: Path,
) -> None:
    scenario, profile = resolve(load_scenario("congested", settings=MONTHLY), None)
    assert goal_prices.fix_prices(scenario, profile).objective.uplink_per_byte > 0
    trained = train(
        scenario, profile, timesteps=2000, out_dir=tmp_path, num_evaluations=1, num_held_out=4
    )
    assert trained.bundle.manifest.cost_model.objective == scenario.objective


@pytest.mark.long
def test_an_evaluation_says_that_a_goal_is_out_of_reach(tmp_path: Path) -> None:
    settings = [
        "--set",
        "goals.in_time=0.99",
        "--set",
        "goals.energy_joules=1e5",
        "--set",
        NO_TUNING,
    ]
    done = invoke_cli(
        "evaluate",
        "--simulated",
        "--policy",
        "greedy",
        "--episodes",
        "2",
        "--out",
        str(tmp_path),
        *settings,
    )
    assert "in_time is violated on 4 of 4 simulated devices" in done.output, done.exception
    assert list(tmp_path.glob("*/plots/goals.png"))
    assert list(tmp_path.glob("*/plots/timeline.png"))
