"""The rules for a training job's tau, and their tuning."""

from __future__ import annotations

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.heuristics.tau_rules import DecreasingTau, RoundTimeTau, TauControl, ThresholdTau
from drlctl.agents.tuning import tau_rules
from drlctl.agents.tuning.cross_entropy import FIRST_SEED
from drlctl.agents.tuning.held_out import HeldOut
from drlctl.agents.tuning.tau_rules import TUNED_TAUS, TauTuner, coordinate_search
from drlctl.envs.job_config import make_fixed_tau
from drlctl.envs.observation_batch import JOB_ROW, RawState
from tests.support.policies.short_scenarios import scenario_and_profile


def after_round(number: int, loss: float) -> RawState:
    """The view after so many rounds of 4 s."""
    raw = RawState.empty(1)
    raw.job = np.zeros((len(JOB_ROW), 1))
    raw.job[[JOB_ROW["num_rounds"], JOB_ROW["last_round_s"], JOB_ROW["loss"]], 0] = (
        number,
        4.0,
        loss,
    )
    return raw


def test_adacomm_follows_the_root_of_the_loss_and_halves_when_it_stalls() -> None:
    """Only when an interval is over, however often it is asked, and anew in each episode."""
    rule = DecreasingTau((5, 10, 20, 40), first_tau=40, initial_loss=2.0, interval_s=8.0)
    seen = [(0, 2.0), (1, 0.5), (1, 0.5), (2, 0.5), (3, 0.5), (4, 0.5), (6, 0.5)]
    for _ in range(2):
        rule.reset(0)
        assert [int(rule.choose_taus(after_round(*one))[0]) for one in seen] == [
            40,
            40,
            40,
            20,
            20,
            10,
            5,
        ]


def test_the_threshold_has_a_tau_for_each_case() -> None:
    raw = RawState.empty(4)
    raw.arrival_rate_per_s = [1, 1, 20, 20]
    raw.uplink_rate_bytes_per_s = [1e6, 1e3, 1e6, 1e3]
    assert ThresholdTau((1, 2, 5, 10), slow_bytes_per_s=1e5, busy_per_s=10.0).choose_taus(
        raw
    ).tolist() == [1, 2, 5, 10]


def test_the_search_follows_a_valley_and_tries_nothing_twice() -> None:
    tried = []

    def cost_of(x: int, y: int) -> float:
        tried.append((x, y))
        return (x - 7) ** 2 + 0.3 * (x - y - 4) ** 2

    assert coordinate_search(cost_of, [range(10), range(10)], [0, 9]) == [7, 3]
    assert len(tried) == len(set(tried))


def test_the_round_time_rule_by_hand() -> None:
    """Rounds of 4, 100 and 400 steps give 2 * root = 4, 20 and 40.

    The third round is still running.
    """
    raw = RawState.empty(3)
    raw.job = np.zeros((len(JOB_ROW), 3))
    raw.job[JOB_ROW["last_round_s"]] = 0.04, 1.0, 1.0
    raw.job[JOB_ROW["since_s"]] = 0.0, 0.5, 4.0
    assert RoundTimeTau((2, 5, 20, 50), step_s=0.01, factor=2.0, power=0.5).choose_taus(
        raw
    ).tolist() == [5, 20, 50]


@pytest.mark.slow
def test_tuned_rules_are_as_good_as_their_start(monkeypatch: pytest.MonkeyPatch) -> None:
    """On the episodes of the tuning, no fixed tau beats the best one, nor the threshold.

    Every rule makes the loss fall.
    """
    monkeypatch.setattr(tau_rules, "NUM_EPISODES", 4)
    scenario, profile = scenario_and_profile()
    # So that rounds pay.
    scenario = replace(
        scenario,
        objective=replace(scenario.objective, loss_drop=100 * scenario.objective.loss_drop),
    )
    assert scenario.job is not None
    episodes = HeldOut(scenario, profile, None, 4, first_seed=FIRST_SEED)

    def cost_of(control: TauControl, *, with_job: bool = True) -> float:
        return float(
            episodes.evaluate_policy(
                QueuePrice(episodes.cost_model), tau=control, with_job=with_job
            ).mean()
        )

    tuner = TauTuner(scenario, profile)
    tuned = {name: tune(tuner) for name, tune in TUNED_TAUS.items()}
    least = min(cost_of(TauControl(make_fixed_tau(scenario.fit, tau))) for tau in scenario.job.taus)
    assert cost_of(tuned["threshold tau"]) <= cost_of(tuned["best fixed tau"]) == least
    assert all(cost_of(control) < cost_of(control, with_job=False) for control in tuned.values())
