"""Tests of the demo's scenario, its live episode and its progress."""

from __future__ import annotations

from pathlib import Path
from queue import SimpleQueue

import msgspec
import numpy as np
import pytest

from drlctl.agents.heuristics.greedy import Greedy
from drlctl.agents.tuning.held_out import HeldOut
from drlctl.agents.tuning.rules import simulate_fixed_costs, tune_queue_price
from drlctl.envs.cost.action_set import build_action_set_costs
from drlctl.envs.make import load_shipped_profile, resolve
from drlctl.envs.scenario import load_scenario
from drlctl.envs.stress_episode import write_stress_episode
from drlctl.envs.tasks import TEST_SEEDS
from drlctl.envs.workload import draw_requests
from drlctl.runtime.transport.link_rates import GRID_S, draw_trace
from drlctl.workflows import demo
from drlctl.workflows.demo import make_quick


def test_a_quick_demo_is_shorter_and_nothing_else() -> None:
    """A quick demo has few requests and no repetitions, and otherwise the scenario's settings."""
    scenario = load_scenario("calm")
    scenario = msgspec.structs.replace(
        scenario, evaluation=msgspec.structs.replace(scenario.evaluation, keep_awake=False)
    )
    quick = make_quick(scenario).evaluation
    assert quick.max_repeats == 0
    assert quick.num_requests < scenario.evaluation.num_requests
    assert quick.keep_awake is False


@pytest.mark.slow
def test_the_default_needs_no_profiling_and_offers_all_actions() -> None:
    scenario, profile = resolve("demo", None)
    actions = build_action_set_costs(scenario, profile)
    assert actions.job.step_s == pytest.approx(
        load_shipped_profile("digits-cnn").job.step_s * 0.2 / 0.06
    )
    assert any(0 < each.cuts[0] < actions.exit_ends[each.exit] for each in actions.decisions)
    assert len({(each.variant, each.exit) for each in actions.decisions}) == 6


@pytest.mark.slow
@pytest.mark.long
def test_the_default_has_something_to_learn() -> None:
    """The admission test of the benchmark's tasks, in which a cost includes the job's last loss."""
    scenario, profile = resolve("demo", None)
    actions = build_action_set_costs(scenario, profile)
    episodes = HeldOut(
        scenario,
        profile,
        actions.decisions,
        len(TEST_SEEDS),
        split="test",
        first_seed=TEST_SEEDS[0],
    )
    offset = scenario.objective.loss_drop * actions.job.initial_loss / scenario.num_requests

    reference = episodes.evaluate_policy(tune_queue_price(scenario, profile, actions)).mean()
    greedy = episodes.evaluate_policy(Greedy(actions)).mean()
    constant = simulate_fixed_costs(episodes).mean(axis=1).min()
    assert min(greedy, constant) + offset >= 1.10 * (reference + offset)


@pytest.mark.parametrize("seed", [1, 2])
def test_the_stress_episode_has_its_phases_in_order_for_any_seed(seed: int, tmp_path: Path) -> None:
    # Lengths are then seconds.
    load = [
        "workload.rate_per_s=100",
        "workload.burst_rate_per_s=400",
        "workload.num_requests=3850",
    ]
    scenario = write_stress_episode(load_scenario("calm", settings=load), 32_000, 0, tmp_path)
    counts, _ = np.histogram(draw_requests(scenario.workload, seed, 1).arrival_s, [0, 5, 9, 26.5])
    assert counts == pytest.approx([500, 1600, 1750], rel=0.1)
    rates = draw_trace(scenario.topology.uplink.rate, seed, "uplink", "up")
    assert [rates[round(at_s / GRID_S)] for at_s in (7, 13, 19, 21, 25)] == pytest.approx(
        [32_000, 16_000, 1000, 1, 32_000]
    )


def test_a_silent_step_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    lines: SimpleQueue[str] = SimpleQueue()
    monkeypatch.setattr(demo, "note", lines.put)
    monkeypatch.setattr(demo, "HEARTBEAT_S", 0.01)
    with demo.Steps().step("live", "deploy"):
        assert lines.get() == "[1/5] deploy"
        assert "working" in lines.get(timeout=60)
