"""Finds the factors of the queue price that cost least in simulated episodes.

That heuristic (agents/heuristics/queue_price.py) adds to a request's cost the delay that it causes
in the queues of device, uplink and edge. Each of the three has a factor. The cross-entropy method
(cross_entropy.py) searches for them. At the end the result is compared on other episodes with the
usual factors, with factors 1 and 0, and with high prices of the edge. So the tuned heuristic is not
worse than any of them, up to the error of the simulation. Few rounds can stop far from the best
factors, so single factors are then changed in large steps, as long as that saves cost.

With several devices, the search includes the factors for fleets, and its result is compared with
the usual factors.

A second search then tunes the extended heuristic: the three factors again, and the seven
LoadFactors. It is kept if it costs less.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import msgspec
import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.tuning.cross_entropy import Effort, search_factors
from drlctl.agents.tuning.episodes import FactorTrial
from drlctl.agents.tuning.goal_prices import fix_prices
from drlctl.envs.cost.action_set import build_action_set_costs
from drlctl.envs.observation_batch import FloatArray, RawState
from drlctl.envs.scenario import USUAL_QUEUE_FACTORS, FleetFactors, QueueFactors, Scenario
from drlctl.envs.simulation.supported import list_event_driven_features
from drlctl.runtime.messages import Decision
from drlctl.runtime.profiling.profile import Profile

_SPREAD = 1.0
"""Standard deviation of the first round's logarithms."""

_AVOID_EDGE = ((3.0, 0.5, 40.0), (1.0, 0.3, 400.0))
"""For an edge whose queue may grow before a request gets there.

Its best price is then far from where the search starts.
"""
_LEAST_SAVING = 0.001
"""Share of the cost that a step must save."""
_STEPS = np.array(
    [(1, 1, 1), (2, 1, 1), (1 / 2, 1, 1), (1, 3, 1), (1, 1 / 3, 1), (1, 1, 3), (1, 1, 1 / 3)]
)
"""Multipliers of the factors in a step. The first changes nothing."""

_FAST = Effort(num_rounds=3, num_factors=24, num_episodes=16, num_final=72, max_steps=5)
"""The search's effort in the compiled simulator."""
_SLOW = Effort(num_rounds=2, num_factors=8, num_episodes=2, num_final=6, max_steps=0)
"""The search's effort in the event-driven simulator."""
_FLEET_ROUNDS = 5
"""Rounds of the search for a fleet, which has eight factors in place of three."""
_FLEET_SPREAD = 0.8
_FIRST_MARGIN = 0.3
"""Initial `FleetFactors.first_margin` of the search.

Its default is 0, from which a search in logarithms cannot start.
"""
_EXTENDED = Effort(num_rounds=6, num_factors=32, num_episodes=8, num_final=72, max_steps=0)
_LOAD_START = (0.03, 0.03, 0.03, 0.01, 0.01, 0.01, 1.0)
_LOAD_SPREAD = (1.8, 1.8, 1.8, 1.8, 1.8, 1.8, 0.5)
"""With _LOAD_START, the first distribution of LoadFactors.

Their best values differ by orders of magnitude between scenarios.
"""
_LEAST_FACTOR = 0.05
"""A search in logarithms cannot start from 0."""


def add_queue_factors(
    scenario: Scenario, profile: Profile, decisions: Sequence[Decision] | None = None
) -> Scenario:
    """Return the scenario with tuned factors for `decisions`, by default the action set.

    A scenario that already has factors is returned unchanged.
    """
    given = (scenario.queue_factors, scenario.fleet_factors, scenario.load_factors)
    if any(factors is not None for factors in given):
        return scenario

    decisions = decisions or build_action_set_costs(scenario, profile).decisions
    priced = fix_prices(scenario, profile, decisions)
    tuned = tune_plain_heuristic(priced, profile, decisions)
    if not list_event_driven_features(scenario):
        tuned = extend_heuristic(tuned, profile, decisions)

    return replace(
        scenario,
        queue_factors=tuned.queue_factors,
        fleet_factors=tuned.fleet_factors,
        load_factors=tuned.load_factors,
    )


def tune_plain_heuristic(
    scenario: Scenario, profile: Profile, decisions: Sequence[Decision]
) -> Scenario:
    """The scenario with the best factors found for the plain heuristic, which prunes."""
    if scenario.topology.num_devices == 1:
        return replace(scenario, queue_factors=tune_factors(scenario, profile, decisions))
    queue_factors, fleet_factors = tune_fleet_factors(scenario, profile, decisions)
    return replace(scenario, queue_factors=queue_factors, fleet_factors=fleet_factors)


def extend_heuristic(tuned: Scenario, profile: Profile, decisions: Sequence[Decision]) -> Scenario:
    """Add the constants of the extended heuristic to a result of `tune_plain_heuristic`.

    The scenario is returned unchanged if the extended heuristic costs no less.
    """
    assert tuned.queue_factors is not None

    def simulate(rows: FloatArray, seeds: range) -> FloatArray:
        return simulate_mean_costs(
            tuned, profile, decisions, rows[:, :3], seeds, load_factors=rows[:, 3:]
        )

    start = (*np.maximum(tuned.queue_factors, _LEAST_FACTOR), *_LOAD_START)
    spread = (_SPREAD,) * 3 + _LOAD_SPREAD
    centre, seeds = search_factors(simulate, start, spread, _scale_effort(_EXTENDED, tuned))

    extended_cost = simulate(centre[None], seeds)
    plain_factors = np.array([tuned.queue_factors])
    plain_cost = simulate_mean_costs(tuned, profile, decisions, plain_factors, seeds)
    if extended_cost >= plain_cost:
        return tuned

    rounded = tuple(_round_factors(centre))
    return replace(tuned, queue_factors=rounded[:3], load_factors=rounded[3:])


def tune_factors(
    scenario: Scenario, profile: Profile, decisions: Sequence[Decision]
) -> QueueFactors:
    """The best factors found for device, uplink and edge.

    The same arguments give the same factors.
    """
    effort = _SLOW if list_event_driven_features(scenario) else _FAST
    simulate = partial(simulate_mean_costs, scenario, profile, decisions)
    centre, seeds = search_factors(simulate, USUAL_QUEUE_FACTORS, _SPREAD, effort)

    rivals = np.array([USUAL_QUEUE_FACTORS, centre, np.ones(3), np.zeros(3), *_AVOID_EDGE])
    found = rivals[simulate(rivals, seeds).argmin()]

    # Change one factor at a time, as long as that saves cost.
    for _ in range(effort.max_steps):
        costs = simulate(found * _STEPS, seeds)
        if costs.min() >= costs[0] - _LEAST_SAVING * abs(costs[0]):
            break
        found = found * _STEPS[costs.argmin()]

    device, uplink, edge = _round_factors(found)
    return device, uplink, edge


def tune_fleet_factors(
    scenario: Scenario, profile: Profile, decisions: Sequence[Decision]
) -> tuple[QueueFactors, FleetFactors]:
    """The best queue factors and fleet factors found for a scenario with several devices."""
    if list_event_driven_features(scenario):
        effort = _SLOW
    else:
        effort = replace(_FAST, num_rounds=_FLEET_ROUNDS)
    effort = _scale_effort(effort, scenario)
    simulate = partial(simulate_mean_costs, scenario, profile, decisions)

    # A row has the three queue factors, then the five of FleetFactors. The last two of those are
    # safety margins before the deadline.
    usual = (*USUAL_QUEUE_FACTORS, *msgspec.structs.astuple(FleetFactors()))
    start = (*usual[:-1], _FIRST_MARGIN)
    centre, seeds = search_factors(simulate, start, _FLEET_SPREAD, effort)

    without_margins = (*centre[:-2], 0.0, 0.0)
    rivals = np.array([usual, centre, without_margins])
    best = rivals[simulate(rivals, seeds).argmin()]
    device, uplink, edge, *of_fleet = _round_factors(best)
    return (device, uplink, edge), FleetFactors(*of_fleet)


def _scale_effort(effort: Effort, scenario: Scenario) -> Effort:
    """The effort with fewer episodes for a fleet, whose episodes take longer."""
    return replace(
        effort,
        num_episodes=scenario.scale_episodes(effort.num_episodes),
        num_final=scenario.scale_episodes(effort.num_final),
    )


def _round_factors(factors: FloatArray) -> list[float]:
    return [float(f"{factor:.3g}") for factor in factors]


def simulate_mean_costs(
    scenario: Scenario,
    profile: Profile,
    decisions: Sequence[Decision],
    factors: FloatArray,
    seeds: Sequence[int],
    *,
    load_factors: FloatArray | None = None,
) -> FloatArray:
    """Simulate the queue price with C sets of factors, and return their mean costs per request.

    Args:
        scenario: The scenario to simulate.
        profile: A profile that fits it.
        decisions: The candidates of the queue price.
        factors: A row for each set, with the factors of `Predictor.compute_queue_cost`.
        seeds: The episodes, which are the same for all sets.
        load_factors: [C, 7] the further factors of the extended heuristic.
    """
    trial = FactorTrial(scenario, profile, decisions, len(factors), seeds)
    heuristic = QueuePrice(trial.cost_model, dtype=np.float32)
    by_env = trial.repeat_by_env(factors).T
    loads_by_env = None if load_factors is None else trial.repeat_by_env(load_factors).T

    def choose_cheapest(raw: RawState) -> NDArray[np.int64]:
        return heuristic.compute_values(raw, by_env, loads_by_env).argmin(axis=0)

    return trial.play(choose_cheapest)
