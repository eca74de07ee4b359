"""The rows of the scorecard that play scenarios. Nothing here measures the host."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import numpy as np

from drlctl.agents.heuristics.pretrained import make_pretrained_policy
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.policy import BatchPolicy
from drlctl.envs.make import resolve
from drlctl.envs.scenario import load_scenario
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.envs.simulation.event_driven.batch import EventSim
from drlctl.envs.simulation.supported import list_event_driven_features
from tests.scorecard.scores import Score

FIRST_SEED = 60_000
NUM_GROUPS = 4
"""Groups of episodes in a row. On the nodes' state machines, a group is one episode."""
NUM_COMPILED_EPISODES = 8 * NUM_GROUPS


def set_rate(table: str, rate_per_s: float) -> tuple[str, ...]:
    """The settings for Poisson arrivals."""
    return f"{table}.rate_per_s={rate_per_s}", f"{table}.burst_rate_per_s={rate_per_s}"


RESNET = str(Path(__file__).with_name("resnet50.toml"))
EXACT = "lossy.under_pressure=[]"
DEGRADE = 'lossy.under_pressure=["all"]'
SOFT = "workload.soft_slo=true"
SHORT = "workload.num_requests=80"
NO_NEIGHBOURS = set_rate("background", 0)
OVERLOAD = set_rate("workload", 50)
SLOW_LINK = ("topology.uplink.rate.bytes_per_s=100_000", *set_rate("workload", 8), SHORT)
FLEET = ("topology.num_devices=8", "workload.num_requests=15")
BUDGET = ("goals.in_time=0.99", "goals.period_s=1.5", *NO_NEIGHBOURS, SHORT)

ROWS = {
    "congested": ("congested", SHORT),
    "outages, exact": ("outages", EXACT, *NO_NEIGHBOURS, *set_rate("workload", 12), SHORT),
    "private": ("grocery-private", *NO_NEIGHBOURS, SHORT),
    "traffic budget": ("congested", *BUDGET, "goals.traffic_bytes=150_000"),
    "energy budget": ("congested", *BUDGET, "goals.energy_joules=5"),
    "resnet, bursts, exact": (RESNET, EXACT),
    "resnet, bursts, exact, soft": (RESNET, EXACT, SOFT),
    "resnet, overload, degrade": (RESNET, DEGRADE, *OVERLOAD, SHORT),
    "resnet, slow link, exact": (RESNET, EXACT, *SLOW_LINK),
    "resnet, slow link, degrade, soft": (RESNET, DEGRADE, SOFT, *SLOW_LINK),
    "resnet, congested fleet": (RESNET, EXACT, *FLEET, *set_rate("workload", 5)),
}
"""Name -> a scenario, followed by its changed settings."""


def score_episodes() -> Iterator[tuple[str, Score]]:
    """Play each row with both policies, in each simulator that models it."""
    for row, (source, *settings) in ROWS.items():
        scenario, profile = resolve(load_scenario(source, settings=settings), None)
        simulators: dict[str, EventSim | VectorSim] = {}
        simulators["nodes"] = EventSim(scenario, profile, NUM_GROUPS, expected_error=True)
        if not list_event_driven_features(scenario):
            simulators["compiled"] = VectorSim(
                scenario,
                profile,
                NUM_COMPILED_EPISODES,
                expected_error=True,
                pool_size=1,
            )

        for kind, simulator in simulators.items():
            costs = simulator.cost_model
            yield f"{row} / {kind} / pretrained", play(simulator, make_pretrained_policy(costs))
            yield f"{row} / {kind} / queue-price", play(simulator, QueuePrice(costs))


def play(simulator: EventSim | VectorSim, policy: BatchPolicy) -> Score:
    """Play one episode in each environment."""
    num_episodes = simulator.num_envs
    costs = np.zeros(num_episodes)
    num_on_time = 0

    observation = simulator.reset(range(FIRST_SEED, FIRST_SEED + num_episodes))
    for _ in range(simulator.num_requests):
        step = simulator.step(policy.choose(observation))
        costs -= step.reward
        num_on_time += int(step.ended.answered.sum())
        observation = step.raw

    on_time_percent = 100 * num_on_time / (num_episodes * simulator.num_requests)
    group_costs = costs.reshape(NUM_GROUPS, -1).mean(axis=1) / simulator.num_requests
    return Score(on_time_percent, tuple(group_costs.tolist()))
