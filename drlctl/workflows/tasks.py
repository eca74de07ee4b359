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
from drlctl.agents.wrappers.replay import History, add_rows, copy_wrappers
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.model import CostModel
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


def score_task(task_id: str, act: Callable[[Any], Any], env: Any = None) -> TaskScore:
    """Score an agent on the test episodes of a [benchmark task](../train/own-algorithm.md).

    All 200 episodes run side by side in the compiled simulator.

    Args:
        task_id: The task's id, such as "drlctl/EarlyExit-v0".
        act: Maps the observations of all episodes, float32 [200, S], to their actions, int [200].
            It is called once for each step, and a row always belongs to the same episode.
        env: The environment of the training, if it has wrappers. `act` then gets the observations
            through copies of them, as with `as_policy`. Each episode has its own frame stack.

    Returns:
        The score. It has the mean `cost` per request, its `gap_percent` above the reference's
        cost, and the `episode_costs`.

    Raises:
        InvalidInput: The task is unknown, or a wrapper cannot be reproduced.
        InvalidDecision: `act` has returned invalid actions.

    Example:
        >>> import numpy as np
        >>> def always_first(observations):
        ...     return np.zeros(len(observations), int)
        >>> score = drlctl.score_task("drlctl/EarlyExit-v0", always_first)
        >>> score.gap_percent > 0  # worse than the reference
        True
    """
    transforms = [] if env is None else copy_wrappers(env)[1]
    histories = [History(transforms) for _ in TEST_SEEDS]
    tests = make_task_vec(
        len(TEST_SEEDS), task_id=task_id, split="test", shaping=False, pool_size=1
    )
    inner = cast(OffloadVectorEnv, tests.unwrapped)
    num_requests = inner.scenario.num_requests

    observations, _ = tests.reset(seed=TEST_SEEDS[0])
    returns = np.zeros(len(TEST_SEEDS))
    for _ in range(num_requests):
        seen = add_rows(histories, observations) if transforms else observations
        observations, rewards, *_ = tests.step(act(seen))
        returns += rewards

    costs = (_price_initial_loss(inner.cost_model) - returns) / num_requests
    cost = float(costs.mean())
    gap_percent = 100 * (cost / get_task(task_id).reference_cost - 1)
    return TaskScore(cost, gap_percent, costs)


def score_baselines(task_id: str) -> TaskBaselines:
    """Score the baselines with the task's actions.

    If the actions decide requests, the reference is `queue-price-tuned`. If they choose tau, it is
    the best of the tuned heuristics, and greedy keeps the first tau. The reference is tuned on
    other episodes, which takes some seconds.
    """
    scenario, profile, decisions = load_task(task_id)
    episodes = HeldOut(
        scenario, profile, decisions, len(TEST_SEEDS), split="test", first_seed=TEST_SEEDS[0]
    )
    cost_model = build_cost_model(profile, scenario, decisions)  # from the validation split
    greedy = episodes.evaluate_policy(Greedy(cost_model))

    if cost_model.job is None:
        reference = episodes.evaluate_policy(tune_queue_price(scenario, profile, cost_model))
    else:
        tuned_tau = TauTuner(scenario, profile).tune_best_reactive()
        reference = episodes.evaluate_policy(Greedy(cost_model), tau=tuned_tau)

    constant_scores = [
        score_task(task_id, partial(_repeat_action, action))
        for action in range(get_task(task_id).num_actions)
    ]
    best_constant = min(constant_scores, key=attrgetter("cost"))

    offset = _price_initial_loss(cost_model) / scenario.num_requests
    return TaskBaselines(reference + offset, greedy + offset, best_constant.episode_costs)


def _repeat_action(action: int, observations: FloatArray) -> Any:
    """Take the same action in every episode."""
    return np.full(len(observations), action)


def _price_initial_loss(cost_model: CostModel) -> float:
    """The weighted initial loss of the training job, or 0 without a job.

    An episode's return includes the drop of the loss. With this price added, a cost includes the
    final loss instead, so that percentages make sense.
    """
    if cost_model.job is None:
        return 0.0
    return cost_model.objective.loss_drop * cost_model.job.initial_loss
