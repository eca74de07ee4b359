"""The lesson of one scenario: observations, with the regret of each candidate.

Many teachers (teachers.py) play the same episodes. Their costs include all that a decision does to
later requests and to other devices, which a single step's reward would lose in noise. If some of
them clearly beat the network, the best ones and their mutations play more episodes. So hard
scenarios get most of the time.

A candidate's regret is that of the best teacher who would choose it. Where all teachers do equally
well, the lesson therefore demands nothing.

In shapes, C is the number of teachers, N that of observations, and K that of candidates.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from drlctl.agents.learned.network import Float32, ScoringNetwork
from drlctl.envs.features.encoder import CANDIDATE, USUAL_COST, Encoder, Features
from drlctl.envs.simulation.choose import choose_simulator
from drlctl.envs.simulation.supported import list_event_driven_features
from drlctl.experiments.pretraining.scenarios import SampledScenario
from drlctl.experiments.pretraining.teachers import Teachers, add_mutations, draw_teachers

USUAL_STEPS, USUAL_STEPS_SLOW = 600, 40
"""A scenario with longer episodes is played only with the probability USUAL_STEPS / steps.

Otherwise large fleets and the event-driven simulator would take most of the time.
"""
NUM_TEACHERS, NUM_TEACHERS_SLOW = 48, 8
"""The teachers of the first match, in the compiled and in the event-driven simulator."""
FIRST_STEPS, SECOND_STEPS = 240, 720
"""The requests of each teacher in the two matches, unless one episode has more."""
CLEAR_LEAD = 0.02
"""A second match follows if the network costs this share more than the best teacher."""
NUM_PARENTS, NUM_MUTATIONS = 7, 3
NUM_OBSERVATIONS = 200
"""The size of a lesson. Its observations share their noise, so more would teach little."""
NUM_KEPT = 8
"""The candidates of an observation that a lesson keeps. More would only slow the training down."""
LEAST_SHARE = 0.25
"""It is added to the share of the decisions in which a teacher differs from the best one.

Their difference in cost is divided by that sum. It is mostly chance if they hardly ever differ.
"""
UNTRIED_REGRET, MAX_REGRET = 0.1, 10.0
"""A candidate that no teacher chooses is this much worse than all others, plus its extra cost."""


class Lesson(NamedTuple):
    """N observations with NUM_KEPT candidates each."""

    state: Float32
    candidates: Float32
    mask: np.ndarray
    regrets: Float32
    """[N, NUM_KEPT] in units of the mean cost of a request; 0 where the mask is."""


class Match(NamedTuple):
    """The result of teachers in the same episodes."""

    teachers: Teachers
    costs: np.ndarray
    """[C] the mean cost of a request."""
    seen: Features
    """Random observations from the episodes of all teachers."""


def make_lesson(
    problem: SampledScenario, network: ScoringNetwork, rng: np.random.Generator
) -> Lesson | None:
    """Search for a good teacher of the network. None if the scenario is skipped, or has no cost."""
    is_slow = bool(list_event_driven_features(problem.scenario))
    usual_steps = USUAL_STEPS_SLOW if is_slow else USUAL_STEPS
    if rng.random() > usual_steps / problem.scenario.num_requests:
        return None

    if is_slow:
        match = play_match(problem, network, draw_teachers(NUM_TEACHERS_SLOW, rng), 1, rng)
    else:
        match = search_teachers(problem, network, rng)
    return label_observations(match, network, rng) if match.costs.min() > 0 else None


def search_teachers(
    problem: SampledScenario, network: ScoringNetwork, rng: np.random.Generator
) -> Match:
    """Play one or two matches, and return the last. Its first teacher is the network."""
    first = play_match(problem, network, draw_teachers(NUM_TEACHERS, rng), FIRST_STEPS, rng)
    if first.costs[0] <= (1 + CLEAR_LEAD) * first.costs.min():
        return first

    best_others = 1 + first.costs[1:].argsort()[: NUM_PARENTS - 1]
    parents = first.teachers.take(np.append(0, best_others))
    teachers = add_mutations(parents, NUM_MUTATIONS, rng)
    return play_match(problem, network, teachers, SECOND_STEPS, rng)


def play_match(
    problem: SampledScenario,
    network: ScoringNetwork,
    teachers: Teachers,
    num_steps: int,
    rng: np.random.Generator,
) -> Match:
    """Let all teachers play the same new episodes, as many as fit into `num_steps`, or one."""
    scenario, profile, decisions = problem
    num_episodes = max(1, num_steps // scenario.num_requests)
    num_teachers = len(teachers.factors)
    num_envs = num_teachers * num_episodes
    sim = choose_simulator(scenario)(
        scenario, profile, num_envs, decisions=decisions, expected_error=True, pool_size=1
    )
    encoder = Encoder(sim.cost_model)
    by_env = teachers.take(np.arange(num_teachers).repeat(num_episodes))
    kept_share = NUM_OBSERVATIONS / (num_envs * sim.num_requests)

    raw = sim.reset(np.tile(rng.integers(2**31, size=num_episodes), num_teachers))
    totals = np.zeros(num_envs)
    kept = []
    for _ in range(sim.num_requests):
        seen = encoder.encode(raw)
        is_kept = rng.random(num_envs) < kept_share
        kept.append((seen.state[is_kept], seen.candidates[is_kept], seen.mask[is_kept]))

        step = sim.step(by_env.choose(network, seen))
        totals -= step.reward
        raw = step.raw

    costs = totals.reshape(num_teachers, -1).mean(axis=1) / sim.num_requests
    return Match(teachers, costs, Features(*_join(kept)))


def label_observations(match: Match, network: ScoringNetwork, rng: np.random.Generator) -> Lesson:
    """The lesson of a match, without the observations that leave no choice."""
    state, candidates, mask, _, _ = match.seen
    choices = match.teachers.choose_all(network, match.seen)
    is_chosen = choices[:, None, :] == np.arange(mask.shape[1])[:, None]  # [N, K, C]

    best = match.costs.argmin()
    differing_shares = (choices != choices[:, [best]]).mean(axis=0)
    of_teachers = (match.costs / match.costs[best] - 1) / (differing_shares + LEAST_SHARE)
    regrets = np.where(is_chosen, of_teachers, np.inf).min(axis=2)

    is_tried = is_chosen.any(axis=2)
    worst = regrets.max(axis=1, where=is_tried, initial=0.0, keepdims=True)
    extra_costs = candidates[:, :, CANDIDATE["extra_cost"]] / USUAL_COST
    regrets = np.where(is_tried, regrets, worst + UNTRIED_REGRET + extra_costs)
    regrets = (np.minimum(regrets, MAX_REGRET) * mask).astype(np.float32)

    # Keep the choices of the best teacher and of the network, then popular ones, then any.
    votes = is_chosen.mean(axis=2) + is_chosen[:, :, best] + is_chosen[:, :, 0]
    priorities = np.where(is_tried, votes, -rng.random(mask.shape))
    order = np.argsort(-np.where(mask, priorities, -np.inf), axis=1)
    columns = order.take(range(NUM_KEPT), axis=1, mode="clip")
    rows = np.arange(len(state))[:, None]
    is_real = np.arange(NUM_KEPT) < mask.sum(axis=1, keepdims=True)

    lesson = state, candidates[rows, columns], is_real, regrets[rows, columns] * is_real
    return Lesson(*(each[mask.sum(axis=1) > 1] for each in lesson))


def join_lessons(lessons: Sequence[Lesson]) -> Lesson:
    """One lesson with the observations of all."""
    return Lesson(*_join(lessons))


def _join(parts: Sequence[tuple[np.ndarray, ...]]) -> list[np.ndarray]:
    return [np.concatenate(arrays) for arrays in zip(*parts, strict=True)]
