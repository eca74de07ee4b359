"""Scores an agent, and the baselines, on the test episodes of a benchmark task (envs/tasks.py)."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from operator import attrgetter
from typing import Any, NamedTuple, cast

import numpy as np

from drlctl.agents.heuristics.greedy import Greedy
from drlctl.agents.tuning.held_out import HeldOut
from drlctl.agents.tuning.rules import tune_queue_price
from drlctl.agents.tuning.tau_rules import TauTuner
from drlctl.envs.cost.model import CostModel, build_cost_model
from drlctl.envs.observation_batch import FloatArray
from drlctl.envs.tasks import TEST_SEEDS, get_task
from drlctl.envs.vector_env import OffloadVectorEnv
from drlctl.workflows.environments import load_task, make_task_vec


class TaskScore(NamedTuple):
    """The result of an agent on a task's test episodes."""

    cost: float
    """The mean cost per request. With a training job, it includes the weighted final loss."""
    gap_percent: float
    """How much that is above the reference's cost. It is negative if the agent is better."""
    episode_costs: FloatArray
    """The cost per request in each of the 200 episodes, for paired comparisons."""


class TaskBaselines(NamedTuple):
    """The cost per request of each baseline in each test episode."""

    reference: FloatArray
    greedy: FloatArray
    constant: FloatArray
    """The single action that costs least in these very episodes."""


def score_task(task_id: str, act: Callable[[Any], Any]) -> TaskScore:
    """Score an agent on the test episodes of a [benchmark task](../train/benchmark.md), in the
    compiled simulator.

    `act` maps the observations of all episodes, float32 [200, S], to their actions, int [200]. It
    is called once for each step.
    Raises InvalidInput for an unknown task, and InvalidDecision for invalid actions.
    """
    env = make_task_vec(len(TEST_SEEDS), task_id=task_id, split="test", shaping=False, pool_size=1)
    inner = cast(OffloadVectorEnv, env.unwrapped)
    num_requests = inner.scenario.num_requests

    observations, _ = env.reset(seed=TEST_SEEDS[0])
    returns = np.zeros(len(TEST_SEEDS))
    for _ in range(num_requests):
        observations, rewards, *_ = env.step(act(observations))
        returns += rewards

    costs = (_price_initial_loss(inner.cost_model) - returns) / num_requests
    cost = float(costs.mean())
    return TaskScore(cost, 100 * (cost / get_task(task_id).reference_cost - 1), costs)


def score_baselines(task_id: str) -> TaskBaselines:
    """Score the baselines with the task's actions.

    The reference is tuned on other episodes, which takes some seconds.

    For requests, it is `queue-price-tuned`. For tau, it is the best of the tuned rules, and greedy
    keeps the first tau.
    """
    scenario, profile, decisions = load_task(task_id)
    episodes = HeldOut(
        scenario, profile, decisions, len(TEST_SEEDS), split="test", first_seed=TEST_SEEDS[0]
    )
    known = build_cost_model(profile, scenario, decisions)  # from the validation split
    greedy = episodes.evaluate_policy(Greedy(known))

    if known.job is None:
        reference = episodes.evaluate_policy(tune_queue_price(scenario, profile, known))
    else:
        reference = episodes.evaluate_policy(
            Greedy(known), tau=TauTuner(scenario, profile).tune_best_reactive()
        )

    offset = _price_initial_loss(known) / scenario.num_requests
    constants = [
        score_task(task_id, partial(_repeat, action))
        for action in range(get_task(task_id).num_actions)
    ]
    return TaskBaselines(
        reference + offset, greedy + offset, min(constants, key=attrgetter("cost")).episode_costs
    )


def _repeat(action: int, observations: FloatArray) -> Any:
    return np.full(len(observations), action)


def _price_initial_loss(cost_model: CostModel) -> float:
    """A return has the drop of a job's loss.

    With this added, a cost has the final loss instead, so that percentages make sense.
    """
    if cost_model.job is None:
        return 0.0
    return cost_model.objective.loss_drop * cost_model.job.initial_loss
