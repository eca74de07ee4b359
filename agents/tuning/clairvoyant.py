"""Clairvoyant: an estimate of what it would save to know future arrivals and link rates.

For every request it tries the candidates that the queue price likes best, each in a copy of the
running episode. In these rollouts the queue price decides the next requests, with the arrivals and
rates that will really come. The candidate with the least total cost is executed. This improves on
the queue price, but it is not the optimum, so a policy can cost less. Reports still call it a
"bound".

Source: the rollout algorithm, Bertsekas, Tsitsiklis, Wu, "Rollout algorithms for combinatorial
optimization", 1997.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.envs.cost.action_set import build_action_set_costs
from drlctl.envs.observation_batch import FloatArray
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.compiled.episode_batch import EpisodeBatch
from drlctl.envs.simulation.compiled.episodes import Pool
from drlctl.envs.simulation.compiled.setup import Setup, check_no_cascades
from drlctl.envs.simulation.supported import list_event_driven_features
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.messages import Decision
from drlctl.runtime.profiling.profile import Profile

NUM_LATER = 15
"""Number of later requests in each rollout.

More of them change the cost by less than its standard error.
"""
NUM_TRIED = 8
"""Number of candidates that are tried for each request."""
_BLOCK = 128
"""Number of episodes that are simulated at once."""


class ClairvoyantPlan(NamedTuple):
    """The clairvoyant actions, [seeds, requests] each.

    The two orders differ, because a device may ask about a later request first.
    """

    by_step: NDArray[np.int64]
    by_request: NDArray[np.int64]


def find_clairvoyant_actions(
    scenario: Scenario,
    profile: Profile,
    seeds: Sequence[int],
    *,
    decisions: Sequence[Decision] | None = None,
    split: str = "validation",
) -> ClairvoyantPlan:
    """Find the clairvoyant choice for each request, as indices into `decisions`.

    `decisions` default to the action set. The search does not know which predictions will be wrong,
    only how likely that is. `scenario` should have tuned `queue_factors`
    (agents/tuning/queue_factors.py).

    Raises InvalidConfig for a scenario that only the event-driven simulator models, or with a
    training job or several devices.
    """
    reasons = list(list_event_driven_features(scenario))
    if scenario.job is not None:
        reasons.append("a training job")
    if scenario.topology.num_devices > 1:
        reasons.append("several devices")
    if reasons:
        raise InvalidConfig(
            f"the clairvoyant bound needs one device in the compiled simulator, but {scenario.name}"
            f" has {reasons[0]}"
        )

    cost_model = build_action_set_costs(scenario, profile, split, decisions)
    check_no_cascades(cost_model)
    setup = Setup(scenario, profile, cost_model, split, expected_error=True)
    heuristic = QueuePrice(cost_model)

    blocks = [seeds[start : start + _BLOCK] for start in range(0, len(seeds), _BLOCK)]
    plans = [_plan_block(setup, heuristic, block) for block in blocks]
    return ClairvoyantPlan(*np.concatenate(plans, axis=1))


def _plan_block(setup: Setup, heuristic: QueuePrice, seeds: Sequence[int]) -> ClairvoyantPlan:
    """Plan these episodes at once.

    Each runs in several equal environments, and copy c tries the c-th best candidate.
    """
    num_tried = min(NUM_TRIED, len(heuristic.decisions))
    envs = np.arange(len(seeds) * num_tried)  # [N]; the copies of an episode are adjacent
    # [N] each: the episode of an environment, and which copy of it that is.
    episode, rank = np.divmod(envs, num_tried)
    batch = EpisodeBatch(setup, len(envs))
    plan = ClairvoyantPlan(*np.zeros((2, len(seeds), batch.num_requests), np.int64))

    # Both the workload and the links are those of the episode.
    batch.start(Pool(setup, seeds), episode, episode)
    while not batch.over:
        raw = batch.observe()
        allowed = heuristic.predictor.find_allowed(raw).T
        values = np.where(allowed, heuristic.values(raw), np.inf)  # [decisions, N]
        cheapest_first = values.argsort(axis=0, kind="stable")
        tried = cheapest_first[rank, envs]  # [N] the decision that each environment tries

        # Fewer than `num_tried` decisions may be allowed.
        is_usable = np.isfinite(values[tried, envs])
        costs = np.where(is_usable, _run_rollout(batch.copy(), heuristic, tried), np.inf)
        best_rank = costs.reshape(len(seeds), num_tried).argmin(axis=1)  # [seeds]

        # [seeds] the decision of each episode's cheapest copy.
        winners = tried[rank == best_rank[episode]]
        plan.by_step[:, batch.index] = winners
        plan.by_request[episode, batch.asked["id"]] = winners[episode]
        batch.decide(winners[episode])  # all copies take it, so they stay equal
    return plan


def _run_rollout(batch: EpisodeBatch, heuristic: QueuePrice, first: np.ndarray) -> FloatArray:
    """Take the decisions `first` [N], and let the heuristic decide NUM_LATER more requests.

    Returns the cost [N] of all these requests, and of those that were unfinished before.
    """
    cost = np.zeros(len(first))
    actions = first
    for index in range(NUM_LATER + 1):
        ended = batch.decide(actions)
        cost += np.bincount(ended.env, ended.cost, len(first))  # the sum for each environment
        if batch.over:
            return cost
        if index < NUM_LATER:
            actions = heuristic.choose(batch.observe())
    return cost + batch.compute_pending_cost()
