"""The lesson of one scenario: what many teachers cost there, and how they decide.

All teachers (teachers.py) play the same episodes. Their costs include all that a decision does to
later requests and to other devices, which a single step's reward would lose in noise. Then each
teacher decides the same observations, from the episodes of the better ones.

In shapes, C is the number of teachers, N that of observations, and K that of candidates.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from drlctl.agents.learned.network import Float32
from drlctl.agents.tuning.episodes import play_episodes
from drlctl.envs.features.encoder import Encoder
from drlctl.envs.observation_batch import RawState
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.envs.simulation.supported import list_event_driven_features
from drlctl.experiments.pretraining.scenarios import SampledScenario
from drlctl.experiments.pretraining.teachers import TeacherPolicy, Teachers, draw_teachers

NUM_TEACHERS = 48
USUAL_STEPS = 480
"""The requests of each teacher.

A scenario with longer episodes is played only with the probability USUAL_STEPS / steps. Otherwise
large fleets would take most of the time.
"""
NUM_STEPS_SEEN, NUM_ENVS_SEEN = 32, 4
"""The observations are drawn from this many steps, and this many environments at each."""
NUM_OBSERVATIONS = 64
"""The observations of a lesson.

They share the noise of the costs, so more would teach little.
"""
NUM_KEPT = 8
"""The candidates of an observation that a lesson keeps. More would only slow the training down."""


class Lesson(NamedTuple):
    """N observations with NUM_KEPT candidates each. Joined lessons have a further, first axis."""

    state: Float32
    candidates: Float32
    mask: np.ndarray
    choices: np.ndarray
    """int8 [N, C] each teacher's candidate; NUM_KEPT if that is not kept."""
    costs: Float32
    """[C] each teacher's mean cost of a request."""


def make_lesson(problem: SampledScenario, rng: np.random.Generator) -> Lesson | None:
    """None if the scenario is skipped, or if it leaves no choice."""
    scenario, profile, decisions = problem
    if list_event_driven_features(scenario) or rng.random() > USUAL_STEPS / scenario.num_requests:
        return None

    num_episodes = max(1, round(USUAL_STEPS / scenario.num_requests))
    teachers = draw_teachers(NUM_TEACHERS, rng)
    by_env = np.arange(NUM_TEACHERS).repeat(num_episodes)
    sim = VectorSim(
        scenario, profile, len(by_env), decisions=decisions, expected_error=True, pool_size=1
    )
    policy = TeacherPolicy(sim.cost_model)
    seeds = np.tile(rng.integers(2**31, size=num_episodes), NUM_TEACHERS)
    steps = rng.choice(sim.num_requests, min(NUM_STEPS_SEEN, sim.num_requests), replace=False)
    playing = teachers.take(by_env)
    are_seen = iter(np.isin(np.arange(sim.num_requests), steps))
    seen: list[RawState] = []

    def act(raw: RawState) -> np.ndarray:
        if next(are_seen):
            seen.append(raw.part(np.arange(len(seeds))))  # a copy
        return policy.choose(playing, raw)

    costs = play_episodes(sim, seeds, act).reshape(NUM_TEACHERS, -1).mean(axis=1)
    is_better = costs <= max(np.median(costs), costs[0])
    envs = rng.choice(np.flatnonzero(is_better[by_env]), (len(seen), NUM_ENVS_SEEN))
    observed = _ask_teachers(policy, teachers, Encoder(sim.cost_model), seen, envs)

    rows = np.flatnonzero(observed[2].sum(axis=1) > 1)
    if not len(rows) or costs.min() <= 0:
        return None
    rows = np.resize(rng.permutation(rows), NUM_OBSERVATIONS)
    state, candidates, mask, choices = (each[rows] for each in observed)
    kept = _keep_candidates(candidates, mask, choices, costs, rng)
    return Lesson(state, *kept, costs.astype(np.float32))


def _ask_teachers(
    policy: TeacherPolicy,
    teachers: Teachers,
    encoder: Encoder,
    seen: Sequence[RawState],
    envs: np.ndarray,
) -> list[np.ndarray]:
    """The state, candidates and mask of some environments at each step, and all choices there."""
    tiled = teachers.take(np.tile(np.arange(NUM_TEACHERS), envs.shape[1]))
    parts = []
    for raw, chosen in zip(seen, envs, strict=True):
        choices = policy.choose(tiled, raw.part(chosen.repeat(NUM_TEACHERS)))
        parts.append((*encoder.encode(raw.part(chosen))[:3], choices.reshape(-1, NUM_TEACHERS)))
    return [np.concatenate(arrays) for arrays in zip(*parts, strict=True)]


def _keep_candidates(
    candidates: Float32,
    mask: np.ndarray,
    choices: np.ndarray,
    costs: np.ndarray,
    rng: np.random.Generator,
) -> tuple[Float32, np.ndarray, np.ndarray]:
    """Keep the choices of the first and the best teacher, then popular ones, then any."""
    is_chosen = choices[:, None, :] == np.arange(mask.shape[1])[:, None]  # [N, K, C]
    votes = is_chosen.mean(axis=2) + is_chosen[:, :, 0] + is_chosen[:, :, costs.argmin()]
    priorities = np.where(votes > 0, votes, -rng.random(mask.shape))
    order = np.argsort(-np.where(mask, priorities, -np.inf), axis=1)

    rows = np.arange(len(mask))[:, None]
    columns = order.take(range(NUM_KEPT), axis=1, mode="clip")
    is_real = np.arange(NUM_KEPT) < mask.sum(axis=1, keepdims=True)
    places = np.minimum(order.argsort(axis=1)[rows, choices], NUM_KEPT)
    return candidates[rows, columns], is_real, places.astype(np.int8)
