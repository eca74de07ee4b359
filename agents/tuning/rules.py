"""Heuristics whose constants are tuned for a scenario in the simulator.

Tuning uses other episodes than evaluations do. The heuristics in agents/heuristics/ need only cost
models.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.heuristics.selection import Static
from drlctl.agents.policy import BatchPolicy
from drlctl.agents.tuning.cross_entropy import FIRST_SEED
from drlctl.agents.tuning.held_out import HeldOut
from drlctl.agents.tuning.queue_factors import add_queue_factors
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.model import CostModel
from drlctl.envs.observation_batch import FloatArray
from drlctl.envs.scenario import Scenario
from drlctl.runtime.profiling.profile import Profile

TunedFactory = Callable[[Scenario, Profile, CostModel], BatchPolicy]
"""Makes a policy from a scenario, a profile that fits it, and the cost model of the action set."""

NUM_EPISODES = 64
"""Number of episodes on which the best fixed decision is chosen."""


def find_best_fixed(scenario: Scenario, profile: Profile, action_set: CostModel) -> BatchPolicy:
    """The candidate that costs least if it is taken for every request."""
    num_episodes = scenario.scale_episodes(NUM_EPISODES)
    held_out = HeldOut(scenario, profile, action_set.decisions, num_episodes, first_seed=FIRST_SEED)
    costs = simulate_fixed_costs(held_out)
    return Static("best-fixed", action_set.decisions[int(costs.mean(axis=1).argmin())])


def simulate_fixed_costs(held_out: HeldOut) -> FloatArray:
    """[D, episodes] mean cost per request if each candidate is taken for every request.

    The row with the least mean is the best fixed decision in hindsight, which no policy can know in
    advance.
    """
    return np.array(
        [
            held_out.evaluate_policy(Static("fixed", decision))
            for decision in held_out.cost_model.decisions
        ]
    )


def tune_queue_price(scenario: Scenario, profile: Profile, action_set: CostModel) -> BatchPolicy:
    """The queue price with the scenario's factors, which are tuned if it has none."""
    tuned = add_queue_factors(scenario, profile, action_set.decisions)
    cost_model = build_cost_model(profile, tuned, action_set.decisions, action_set.split)
    return QueuePrice(cost_model, "queue-price-tuned")


TUNED: dict[str, TunedFactory] = {
    "best-fixed": find_best_fixed,
    "queue-price-tuned": tune_queue_price,
}
"""Name -> factory."""
