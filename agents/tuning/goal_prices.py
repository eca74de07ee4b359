"""Simulates long episodes under goals, to find the prices at which devices' accounts settle.

A device keeps an account for each goal. The goal's price rises while the device misses or spends
more than the goal allows, and falls otherwise. A price is in multiples of the cost of a miss.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.policy import BatchPolicy
from drlctl.envs.cost.action_set import build_action_set_costs
from drlctl.envs.cost.model import remove_tuning
from drlctl.envs.objective import price_miss
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.choose import choose_simulator
from drlctl.envs.simulation.supported import list_event_driven_features
from drlctl.runtime.core.accounts import view_goals
from drlctl.runtime.messages import Decision
from drlctl.runtime.messages.goals import GoalViews
from drlctl.runtime.profiling.profile import Profile

NUM_REQUESTS = 3000
"""Requests per episode if there is one device. Prices need some hundred requests to settle."""
NUM_EPISODES = 24
NUM_EPISODES_SLOW = 2
"""Number of episodes in the event-driven simulator."""
FIRST_SEED = 850_000
_WEIGHT_OF_GOAL = {
    "in_time": "miss",
    "traffic_bytes": "uplink_per_byte",
    "energy_joules": "energy_per_joule",
}
"""The weight of the objective to which the price of each goal is added."""


class GoalRun(NamedTuple):
    """The result of simulated episodes, each of which was one period of the goals."""

    devices: list[GoalViews]
    """For each device of each episode, the state and the price of each goal at the end."""
    latency_s: float
    """Mean latency of the answered requests."""
    in_time: float
    """Share of the requests that were answered by their deadline."""


def run_goals(
    scenario: Scenario, profile: Profile, policy: BatchPolicy, first_seed: int = FIRST_SEED
) -> GoalRun:
    """Simulate a policy under the scenario's goals.

    An episode shorter than their period gets a proportional share of the budgets.
    """
    num_requests = max(scenario.workload.num_requests, scenario.scale_episodes(NUM_REQUESTS))
    scenario = replace(scenario, workload=replace(scenario.workload, num_requests=num_requests))
    is_slow = bool(list_event_driven_features(scenario))
    num_episodes = scenario.scale_episodes(NUM_EPISODES_SLOW if is_slow else NUM_EPISODES)
    sim = choose_simulator(scenario)(
        scenario, profile, num_episodes, decisions=policy.decisions, pool_size=1
    )

    raw = sim.reset(range(first_seed, first_seed + num_episodes))
    num_ended = 0
    num_answered = 0
    total_s = 0.0
    # The last step would start the next episode, with new accounts.
    for _ in range(sim.num_requests - 1):
        step = sim.step(policy.choose(raw))
        num_ended += len(step.ended.env)
        num_answered += int(step.ended.answered.sum())
        total_s += float(step.ended.latency_s @ step.ended.answered)
        raw = step.raw

    return GoalRun(
        devices=[tuple(view_goals(each)) for each in sim.list_accounts()],
        latency_s=total_s / max(num_answered, 1),
        in_time=num_answered / num_ended,
    )


def fix_prices(
    scenario: Scenario, profile: Profile, decisions: Sequence[Decision] | None = None
) -> Scenario:
    """Return the scenario with weights in place of its goals.

    The weights grow by the median prices of devices that decide by the queue price. Tuning and
    training minimise this Lagrangian. A policy sees weights and prices alike, so it follows a
    device's own prices later.
    """
    if not scenario.goals.has_prices:
        return scenario

    action_set = build_action_set_costs(scenario, profile, decisions=decisions)
    run = run_goals(scenario, profile, QueuePrice(remove_tuning(action_set)))

    weights = scenario.objective
    miss_cost = price_miss(weights, scenario.workload.deadline_s)
    for views in zip(*run.devices, strict=True):  # one goal, on all devices
        name = _WEIGHT_OF_GOAL[views[0].name]
        median_price = float(np.median([view.price for view in views]))
        weights = replace(weights, **{name: getattr(weights, name) + miss_cost * median_price})

    no_goals = replace(scenario.goals, in_time=None, traffic_bytes=None, energy_joules=None)
    return replace(scenario, objective=weights, goals=no_goals)
