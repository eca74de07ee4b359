"""Trains the scorer on the lessons of many scenarios, to the least expected regret.

A candidate's regret is that of the best teacher who would choose it. Where all teachers do equally
well, a lesson therefore demands nothing. The scorer begins as the untuned queue price, and is not
told the scenario. So it learns to leave that heuristic where its observations call for it.

The best of many teachers is often just lucky, so that minimum favours popular candidates. Keep this
bias: it holds the scorer near the heuristic, and a soft minimum fails badly in more scenarios.

In shapes, L is the number of lessons, N that of their observations, K that of candidates, and C
that of teachers.

Source: Ross and Bagnell, "Reinforcement and imitation learning via interactive no-regret learning",
arXiv 1406.5979.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy as np
import torch

from drlctl.agents.learned.network import Float32, NetworkShape, Weights
from drlctl.agents.training.configs import NetworkConfig
from drlctl.agents.training.scoring import CandidateScorer, ObsTensors, standardise
from drlctl.envs.features.encoder import CANDIDATE, STATE, USUAL_COST
from drlctl.envs.features.names import FeatureNames
from drlctl.experiments.pretraining.lessons import Lesson
from drlctl.runtime.host.progress import Progress, ignore_progress

FEATURES = FeatureNames(state=tuple(STATE), candidates=tuple(CANDIDATE))
SHAPE = NetworkShape(
    state_size=len(STATE), candidate_size=len(CANDIDATE), hidden_size=NetworkConfig().hidden_size
)
IGNORED = (
    "uplink_log_rate", "wan_log_rate", "uplink_age", "wan_queue", "wan_delay", "cloud_backlog",
    "cloud_age", "cloud_reachable",
)  # fmt: skip
"""State features that get no weight.

Their units are absolute, or real systems leave the range that they have in the random scenarios.
"""
FIRST_PRICES = {"queue_regret": 8.0, "pruned": 3.0}
"""With these, an untrained scorer decides almost like the heuristic."""

# These constants were chosen on a hundred generated scenarios, from the seed 90,000 on.
LOSS_WEIGHT = 2.0
"""A teacher's loss against the untuned heuristic counts this many times as much as a gain."""
LEAST_SHARE = 0.07
"""It is added to the share of the decisions in which a teacher differs from the best one.

Their difference in cost is divided by that sum. It is mostly chance if they hardly ever differ.
"""
UNTRIED_REGRET, MAX_REGRET = 0.1, 10.0
"""A candidate that no teacher chooses is this much worse than all others, plus its extra cost."""
NUM_UPDATES, BATCH_SIZE, LEARNING_RATE, WEIGHT_DECAY = 7000, 1024, 8e-3, 0.1
FIRST_ENTROPY, LAST_ENTROPY, COOLING_SHARE = 0.3, 0.02, 0.7
"""The bonus for entropy falls during this share of the updates.

It keeps other candidates than the favourite likely enough to get a gradient.
"""
STATE_NOISE = 0.3
"""Noise on the state, in standard deviations, so that the scorer cannot recognise a scenario."""
NUM_STANDARDISED = 50_000
"""The observations from which the means and the deviations of the features are taken."""
UPDATES_PER_REPORT = 100


def compute_regrets(lesson: Lesson) -> Float32:
    """[N, K] for one lesson, in units of the mean cost of a request; 0 for a masked candidate."""
    costs, choices = lesson.costs, lesson.choices
    usual_cost = np.sort(costs)[: len(costs) // 2].mean()
    losses = (costs - costs[0]) / usual_cost
    losses = np.where(losses > 0, LOSS_WEIGHT * losses, losses).clip(-MAX_REGRET, MAX_REGRET)

    best = losses.argmin()
    differing_shares = (choices != choices[:, [best]]).mean(axis=0)
    of_teachers = (losses - losses[best]) / (differing_shares + LEAST_SHARE)
    is_chosen = choices[:, None, :] == np.arange(lesson.mask.shape[1])[:, None]  # [N, K, C]
    regrets = np.where(is_chosen, of_teachers, np.inf).min(axis=2)

    is_tried = is_chosen.any(axis=2)
    worst = regrets.max(axis=1, where=is_tried, initial=0.0, keepdims=True)
    extra_costs = lesson.candidates[:, :, CANDIDATE["extra_cost"]] / USUAL_COST
    regrets = np.where(is_tried, regrets, worst + UNTRIED_REGRET + extra_costs)
    return np.asarray(np.minimum(regrets, MAX_REGRET) * lesson.mask, np.float32)


class Batch(NamedTuple):
    """The observations of one update."""

    seen: ObsTensors
    """With noise on the state."""
    rows: torch.Tensor
    """Their indices among the observations of all lessons."""
    trained_share: float
    """The share of the updates that is done."""


def distil(
    lessons: Lesson, seed: int, num_updates: int = NUM_UPDATES, progress: Progress = ignore_progress
) -> Weights:
    """Train a new scorer on joined lessons, whose arrays have a first axis L."""
    by_lesson = np.stack([compute_regrets(Lesson(*each)) for each in zip(*lessons, strict=True)])
    regrets = torch.from_numpy(by_lesson).flatten(end_dim=1)

    def compute_loss(scores: torch.Tensor, batch: Batch) -> torch.Tensor:
        bonus = np.interp(batch.trained_share, [0, COOLING_SHARE], [FIRST_ENTROPY, LAST_ENTROPY])
        return compute_expected_regret(scores, regrets[batch.rows], float(bonus))

    return fit_scorer(lessons, compute_loss, seed, num_updates, WEIGHT_DECAY, progress=progress)


@contextmanager
def _flush_denormals() -> Iterator[None]:
    """The gradients of unlikely candidates are denormal, and slow. The mode affects NumPy too."""
    torch.set_flush_denormal(True)
    try:
        yield
    finally:
        torch.set_flush_denormal(False)


@_flush_denormals()
def fit_scorer(
    lessons: Lesson,
    compute_loss: Callable[[torch.Tensor, Batch], torch.Tensor],
    seed: int,
    num_updates: int,
    weight_decay: float,
    *,
    progress: Progress,
) -> Weights:
    """Train a new scorer on the lessons' observations, to the least loss of its scores [N, K]."""
    torch.set_num_threads(1)
    torch.manual_seed(seed)
    state, candidates, mask = (torch.from_numpy(each).flatten(end_dim=1) for each in lessons[:3])

    scorer = _make_first_scorer()
    rows = torch.randint(len(state), (NUM_STANDARDISED,))
    standardise(scorer, {"state": state[rows], "candidates": candidates[rows], "mask": mask[rows]})
    scorer.of_state.gain[[name in IGNORED for name in STATE]] = 0.0
    noise = STATE_NOISE * state.std(dim=0)

    optimiser = _make_optimiser(scorer, weight_decay)
    schedule = torch.optim.lr_scheduler.OneCycleLR(
        optimiser, LEARNING_RATE, num_updates, pct_start=0.1
    )
    for update in range(num_updates):
        rows = torch.randint(len(state), (BATCH_SIZE,))
        noisy_state = state[rows] + noise * torch.randn(BATCH_SIZE, len(STATE))
        seen = {"state": noisy_state, "candidates": candidates[rows], "mask": mask[rows]}
        loss = compute_loss(scorer(seen), Batch(seen, rows, update / num_updates))

        optimiser.zero_grad()
        loss.backward()  # type: ignore[no-untyped-call]  # torch does not type it
        torch.nn.utils.clip_grad_norm_(scorer.parameters(), 1.0)
        optimiser.step()
        schedule.step()
        if not update % UPDATES_PER_REPORT:
            progress("training", update / num_updates)
    return Weights(SHAPE, scorer.arrays())


def _make_first_scorer() -> CandidateScorer:
    scorer = CandidateScorer(SHAPE)
    with torch.no_grad():
        scorer.output.weight *= 0.05
        for name, price in FIRST_PRICES.items():
            scorer.output.bias[CANDIDATE[name]] = np.log(price)
    return scorer


def _make_optimiser(scorer: CandidateScorer, weight_decay: float) -> torch.optim.Optimizer:
    """Only the matrices decay, so that the usual prices stay free."""
    matrices = [each for each in scorer.parameters() if each.ndim > 1]
    biases = [each for each in scorer.parameters() if each.ndim == 1]
    groups: list[dict[str, Any]] = [
        {"params": matrices, "weight_decay": weight_decay},
        {"params": biases},
    ]
    return torch.optim.AdamW(groups, weight_decay=0.0, fused=True)


def compute_expected_regret(
    scores: torch.Tensor, regrets: torch.Tensor, entropy_coefficient: float
) -> torch.Tensor:
    """The mean regret of choices by the softmax of `scores` [N, K], less a bonus for entropy."""
    log_probabilities = scores.log_softmax(dim=1)
    costs = regrets + entropy_coefficient * log_probabilities
    return (log_probabilities.exp() * costs).sum(dim=1).mean()
