"""Tests of rules and learners for devices that share servers."""

from __future__ import annotations

import math
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from benchmarks.policies.fleets import IgnoresOthers
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.training.configs import Algorithm, DQNConfig
from drlctl.agents.training.train import train
from drlctl.agents.tuning.held_out import HeldOut
from drlctl.envs.cost.action_set import build_action_set_costs
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.features.encoder import CANDIDATE, Encoder
from drlctl.envs.make import resolve
from drlctl.envs.observation_batch import RawState
from drlctl.envs.pairing import ProfiledScenario
from drlctl.envs.scenario import FleetFactors, load_scenario
from drlctl.experiments.results.columns import Results
from drlctl.experiments.results.metrics import find_worst_device_cost


def fleet(name: str, num_devices: int, num_requests: int) -> ProfiledScenario:
    return resolve(
        load_scenario(
            name,
            settings=[
                f"topology.num_devices={num_devices}",
                f"workload.num_requests={num_requests}",
            ],
        ),
        None,
    )


def price_of_second(model: CostModel) -> float:
    """A third of the latency's price, and a worse prediction for each 0.75 s.

    A miss costs 3, and a slow, wrong prediction about 3.09.
    """
    latency_per_s = model.objective.latency_per_s
    return latency_per_s / 3 + 0.2 * math.sqrt(3 * (0.75 * latency_per_s + 2.09)) / 0.75


def test_a_decision_pays_for_the_time_that_others_lose() -> None:
    model = replace(
        build_action_set_costs(*resolve("grocery", None)),
        fleet_factors=FleetFactors(edge=2.0, wan=3.0, cloud=5.0),
    )
    raw = RawState.empty(1)
    raw.deadline_s = 0.75
    raw.uplink_rate_bytes_per_s = raw.wan_rate_bytes_per_s = 1e6
    predictor = Predictor(model)
    alone = predictor.compute_queue_cost(predictor.run(raw))
    raw.contention = np.array([[7.0], [11.0], [13.0], [0.0], [1.0]])
    lost_s = (
        2 * 7 * model.mean("edge_s")
        + 3 * 11 * model.mean("wan_bytes") / 1e6
        + 5 * 13 * model.mean("cloud_s")
    )
    np.testing.assert_allclose(
        (predictor.compute_queue_cost(predictor.run(raw)) - alone)[:, 0],
        price_of_second(model) * lost_s,
    )


def test_a_crowd_is_priced_before_it_has_sent_a_job() -> None:
    """100 others have 300 requests in a deadline, so the crowd counts half.

    At the 11th request the margin is 0.1625 + 0.15 / 4 + (e - 1 + 1) / e deadlines. The edge's
    queue costs 450 % more.
    """
    model = replace(
        build_action_set_costs(*resolve("grocery", None)),
        fleet_factors=FleetFactors(margin=0.1625, first_margin=np.e - 1),
    )
    raw = RawState.empty(1)
    raw.deadline_s = 0.75
    raw.arrival_rate_per_s = 3.0
    raw.recent_gap_s = 0.25
    raw.uplink_rate_bytes_per_s = raw.wan_rate_bytes_per_s = 1e6
    predictor = Predictor(model)
    alone = predictor.compute_queue_cost(predictor.run(raw))
    raw.contention = np.array([[0.0], [0.0], [0.0], [100.0], [11.0]])
    timeline = predictor.run(raw)
    device, uplink, edge = model.queue_factors
    crowded = Predictor(replace(model, queue_factors=(device, uplink, 5.5 * edge)))
    queues = crowded.compute_queue_cost(crowded.run(RawState(raw.matrix))) - alone
    chance = (
        (1 - timeline.miss) * np.exp(-np.maximum(0.75 - timeline.latency_s, 0) / (1.2 * 0.75)) / 2
    )
    risk = 3 * chance * (model.mean("uplink_bytes")[:, None] > 0)
    np.testing.assert_allclose(
        predictor.compute_queue_cost(timeline) - alone, queues + risk, atol=1e-8
    )
    raw.contention[0] = 2.0
    lost_s = (
        2 * FleetFactors().edge * model.mean("edge_s")[:, None] * model.cores("edge").load_factor
    )
    others = price_of_second(model) * lost_s
    np.testing.assert_allclose(
        predictor.compute_queue_cost(predictor.run(raw)) - alone, queues + risk + others, atol=1e-8
    )
    seen = Encoder(model).encode(raw).candidates.T

    # Features do not depend on the heuristic's tuning.
    usual_margin = FleetFactors().margin + 0.15 / 4 + 1 / np.e
    usual_chance = (
        (1 - timeline.miss)
        * np.exp(-np.maximum(0.75 - timeline.latency_s, 0) / (usual_margin * 0.75))
        / 2
    )
    np.testing.assert_allclose(
        seen[CANDIDATE["contention_miss"]], usual_chance * (risk > 0), atol=1e-5
    )
    np.testing.assert_allclose(
        seen[CANDIDATE["others_imposed"]], lost_s / FleetFactors().edge / 0.75, atol=1e-5
    )


@pytest.mark.long
def test_the_usual_factors_keep_64_devices_from_rushing_to_one_server() -> None:
    held_out = HeldOut(*fleet("grocery", 64, 40), None, num_episodes=3)
    usual, alone = (
        held_out.evaluate_policy(rule(held_out.cost_model)).mean()
        for rule in (QueuePrice, IgnoresOthers)
    )
    assert usual < 0.85 * alone


@pytest.mark.long
@pytest.mark.parametrize("algo", ["ppo", "dqn"])
def test_a_fleet_trains_one_policy_and_resumes(algo: Algorithm, tmp_path: Path) -> None:
    scenario, profile = fleet("congested", 3, 20)
    options = {
        "algo": algo,
        "timesteps": 4000,
        "num_envs": 12,
        "num_held_out": 2,
        "num_evaluations": 2,
        "out_dir": tmp_path,
    }
    options["config"] = (
        DQNConfig(learning_starts=500, batch_size=64, learning_rate=1e-3) if algo == "dqn" else None
    )

    def interrupt(text: str, done: float) -> None:
        if done > 0:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        train(scenario, profile, progress=interrupt, **options)
    first, _, last = train(scenario, profile, resume=True, **options).curve
    assert last.timesteps >= 4000
    assert last.learned_cost < first.learned_cost


def test_the_worst_device_is_found_in_each_episode() -> None:
    costs = np.array([[[1.0, 3.0, 1.0, np.nan], [0.0, 0.0, 4.0, 6.0]]])
    devices = np.where(np.isnan(costs), np.nan, [0, 0, 1, 1])
    assert (
        find_worst_device_cost(Results(seeds=(1, 2), columns={"cost": costs, "device": devices}))
        == (2 + 5) / 2
    )
    assert (
        find_worst_device_cost(
            Results(seeds=(1, 2), columns={"cost": costs, "device": 0 * devices})
        )
        is None
    )
