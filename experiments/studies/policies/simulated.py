"""Evaluation on hundreds of simulated episodes, without nodes.

Policies that decide many requests at once run in the vectorised simulator, if it models the whole scenario.  All others run in the
event-driven one, which takes a tenth of a second for each episode.  The two place the runtime's overheads differently, which changes the
mean cost by 1 or 2 %.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any, cast

import msgspec
import numpy as np

from drlctl.agents.policy import BatchPolicy, NoDecision, Policy
from drlctl.agents.tuning.clairvoyant import clairvoyant_actions
from drlctl.agents.tuning.queue_factors import with_queue_factors
from drlctl.envs.objective import JobProgress, Objective, OutcomeQuantities, Quantities, job_price, price
from drlctl.envs.observation_batch import RawState
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.envs.simulation.supported import is_vectorised
from drlctl.envs.simulation.vectorised.simulator import VectorSim
from drlctl.experiments.results.difference import Difference
from drlctl.experiments.results.stats import Estimate, mean_interval, saving_interval
from drlctl.experiments.running.rollout import EvaluatedPolicy, run_episode
from drlctl.runtime.messages import Decision
from drlctl.runtime.profiling.profile import Profile

logger = logging.getLogger(__name__)

SPLIT = "test"
"""The split with pictures on which neither the model nor the policy was trained."""
FIRST_SEED = 700_000
"""Seed of the first episode.  Neither training's own evaluation nor the live evaluations of the shipped scenarios use these seeds."""
NUM_TOGETHER = 256
"""Episodes that the vectorised simulator runs at the same time."""
QUANTITIES = ("latency_s", "miss", "error", "energy_joules", "uplink_bytes")
_Choose = Callable[[RawState], np.ndarray]


class Outcomes:
    """Cost and quantities (envs/objective.py) of every request of a policy, float64 [episodes, requests]."""

    def __init__(self, num_episodes: int, num_requests: int, *, together: bool) -> None:
        """`together`: whether the vectorised simulator ran them."""
        self.together = together
        self.cost = np.zeros((num_episodes, num_requests))
        self.quantities = {name: np.zeros((num_episodes, num_requests)) for name in QUANTITIES}

    def add(self, episodes: Any, requests: Any, objective: Objective, quantities: Quantities[Any]) -> None:
        """Enter requests that have ended, given by indices."""
        self.cost[episodes, requests] = price(objective, quantities)
        for name, values in self.quantities.items():
            values[episodes, requests] = getattr(quantities, name)


class SimulatedPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """One policy over all episodes, and over all its training seeds."""

    requests: int
    trainings: int
    """Number of training seeds; 1 for a heuristic."""
    together: bool
    """Whether the vectorised simulator ran it."""
    cost: Estimate
    difference: Difference | None
    """To the reference; None for the reference."""
    latency_p50_s: float
    latency_p95_s: float
    miss_fraction: float
    accuracy: float
    energy_joules_mean: float
    uplink_bytes_mean: float


class SimulatedSummary(msgspec.Struct, frozen=True, kw_only=True):
    """All policies in one scenario."""

    scenario: str
    episodes: int
    requests_per_episode: int
    first_seed: int
    reference: str
    not_modelled: tuple[str, ...]
    policies: dict[str, SimulatedPolicy]
    """Cheapest first."""


def simulate(scenario: Scenario, profile: Profile, policy: EvaluatedPolicy, seeds: Sequence[int], fallback: Policy) -> Outcomes:
    """Run a policy on one episode per seed.  `scenario` comes from `for_evaluation`; `fallback` decides when the policy cannot."""
    if scenario.job is None and is_vectorised(scenario) and hasattr(policy, "choose"):
        try:
            return _run_together(scenario, profile, cast(BatchPolicy, policy), seeds)
        except NoDecision:
            logger.info("%s cannot decide every request, so the event-driven simulator runs it with its fallback", policy.name)
    outcomes = Outcomes(len(seeds), scenario.workload.num_requests, together=False)
    system = EventSystem(scenario, profile, split=SPLIT)
    for index, seed in enumerate(seeds):
        episode = run_episode(system, policy, seed, num_requests=scenario.workload.num_requests, fallback=fallback)
        for outcome in episode.outcomes:
            outcomes.add(index, outcome.request_id, scenario.objective, OutcomeQuantities(outcome))
        if episode.job is not None:
            outcomes.cost[index] += job_price(scenario.objective, JobProgress(episode.job.loss_drop)) / len(episode.outcomes)
    return outcomes


def simulate_clairvoyant(scenario: Scenario, profile: Profile, decisions: Sequence[Decision], seeds: Sequence[int]) -> Outcomes:
    """The same for the clairvoyant bound over `decisions`.  Raises what `clairvoyant_actions` raises."""
    tuned = with_queue_factors(scenario, profile, decisions)

    def begin(some: Sequence[int]) -> _Choose:
        actions = iter(clairvoyant_actions(tuned, profile, some, decisions=decisions, split=SPLIT).T)
        return lambda _: next(actions)

    return _run_blocks(scenario, profile, decisions, begin, seeds)


def _run_together(scenario: Scenario, profile: Profile, batch: BatchPolicy, seeds: Sequence[int]) -> Outcomes:
    def begin(some: Sequence[int]) -> _Choose:
        batch.reset(some[0])
        return batch.choose

    return _run_blocks(scenario, profile, batch.decisions, begin, seeds)


def _run_blocks(
    scenario: Scenario, profile: Profile, decisions: Sequence[Decision], begin: Callable[[Sequence[int]], _Choose], seeds: Sequence[int]
) -> Outcomes:
    """`begin` gets the seeds of episodes that run together, and returns what decides them."""
    outcomes = Outcomes(len(seeds), scenario.workload.num_requests, together=True)
    for first in range(0, len(seeds), NUM_TOGETHER):
        some = seeds[first : first + NUM_TOGETHER]
        choose = begin(some)
        sim = VectorSim(scenario, profile, len(some), split=SPLIT, decisions=decisions, pool_size=len(some))
        raw = sim.reset(some)
        for _ in range(sim.num_requests):
            step = sim.step(choose(raw))
            assert step.ended.quantities is not None
            outcomes.add(first + step.ended.env, step.ended.request, scenario.objective, step.ended.quantities)
            raw = step.raw
    return outcomes


def join(parts: Sequence[Outcomes]) -> Outcomes:
    """The outcomes of the same policy on several groups of episodes, in their order."""
    if len(parts) == 1:
        return parts[0]
    joined = Outcomes(sum(len(part.cost) for part in parts), parts[0].cost.shape[1], together=all(part.together for part in parts))
    np.concatenate([part.cost for part in parts], out=joined.cost)
    for name, values in joined.quantities.items():
        np.concatenate([part.quantities[name] for part in parts], out=values)
    return joined


def summarise_simulated(
    scenario: Scenario, seeds: Sequence[int], found: Mapping[str, Sequence[Outcomes]], reference: str, not_modelled: tuple[str, ...] = ()
) -> SimulatedSummary:
    """The summary of `found`: policy -> its outcomes, for each training seed."""
    policies = {name: _policy(trainings, found[reference] if name != reference else None) for name, trainings in found.items()}
    return SimulatedSummary(
        scenario=scenario.name,
        episodes=len(seeds),
        requests_per_episode=scenario.workload.num_requests,
        first_seed=seeds[0],
        reference=reference,
        not_modelled=not_modelled,
        policies=dict(sorted(policies.items(), key=lambda item: item[1].cost.mean)),
    )


def _policy(trainings: Sequence[Outcomes], reference: Sequence[Outcomes] | None) -> SimulatedPolicy:
    costs = _costs(trainings)
    quantities = {name: np.concatenate([each.quantities[name] for each in trainings]) for name in QUANTITIES}
    p50_s, p95_s = np.percentile(quantities["latency_s"], [50, 95])
    return SimulatedPolicy(
        requests=quantities["latency_s"].size,
        trainings=len(trainings),
        together=all(each.together for each in trainings),
        cost=mean_interval(list(costs.T), [costs.mean(axis=1)]),
        difference=_difference(costs, _costs(reference)) if reference is not None else None,
        latency_p50_s=float(p50_s),
        latency_p95_s=float(p95_s),
        miss_fraction=float(quantities["miss"].mean()),
        accuracy=1 - float(quantities["error"].mean()),
        energy_joules_mean=float(quantities["energy_joules"].mean()),
        uplink_bytes_mean=float(quantities["uplink_bytes"].mean()),
    )


def _costs(trainings: Sequence[Outcomes]) -> np.ndarray:
    """Mean cost per request, float64 [training seeds, episodes]."""
    return np.array([each.cost.mean(axis=1) for each in trainings])


def _difference(costs: np.ndarray, others: np.ndarray) -> Difference:
    """The difference between two policies, [training seeds, episodes] each, on the same episodes."""
    own, other = costs.mean(axis=0)[:, None], others.mean(axis=0)[:, None]
    trainings = [costs.mean(axis=1), others.mean(axis=1)]
    saving = saving_interval(own, other, trainings)
    return Difference(absolute=mean_interval(own - other, trainings), relative=-saving if saving is not None else None)
