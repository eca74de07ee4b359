"""Trains the scorer on the lessons of many scenarios, to the least expected regret.

Source: Ross and Bagnell, "Reinforcement and imitation learning via interactive no-regret learning",
arXiv 1406.5979.
"""

from __future__ import annotations

import numpy as np
import torch

from drlctl.agents.learned.network import NetworkShape, Weights
from drlctl.agents.training.configs import NetworkConfig
from drlctl.agents.training.scoring import CandidateScorer, standardise
from drlctl.envs.features.encoder import CANDIDATE, STATE
from drlctl.envs.features.names import FeatureNames
from drlctl.experiments.pretraining.lessons import Lesson
from drlctl.experiments.pretraining.teachers import COST_PRICE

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
BATCH_SIZE, LEARNING_RATE, WEIGHT_DECAY = 512, 4e-3, 0.1
ENTROPY_COEFFICIENT = 0.06
"""It keeps other candidates than the favourite likely enough to get a gradient."""
STATE_NOISE = 0.2
"""Noise on the state, in standard deviations, so that the scorer cannot recognise a scenario."""


def make_first_scorer() -> CandidateScorer:
    """A scorer that mostly takes the cheapest candidate, whatever its hidden layers say."""
    scorer = CandidateScorer(SHAPE)
    with torch.no_grad():
        scorer.output.weight *= 0.05
        scorer.output.bias[:] = 0.0
        scorer.output.bias[CANDIDATE["extra_cost"]] = np.log(COST_PRICE)
    return scorer


def distil(lesson: Lesson, num_updates: int) -> Weights:
    """Train a new scorer. The result depends on torch's seed."""
    state, candidates, mask, regrets = map(torch.from_numpy, lesson)
    scorer = make_first_scorer()
    standardise(scorer, {"state": state, "candidates": candidates, "mask": mask})
    scorer.of_state.gain[[name in IGNORED for name in STATE]] = 0.0
    noise = STATE_NOISE * state.std(dim=0)

    matrices = [each for each in scorer.parameters() if each.ndim > 1]
    biases = [each for each in scorer.parameters() if each.ndim == 1]
    groups = [{"params": matrices, "weight_decay": WEIGHT_DECAY}, {"params": biases}]
    optimiser = torch.optim.AdamW(groups, weight_decay=0.0, fused=True)
    schedule = torch.optim.lr_scheduler.OneCycleLR(
        optimiser, LEARNING_RATE, num_updates, pct_start=0.1
    )
    for rows in torch.randint(len(state), (num_updates, BATCH_SIZE)):
        noisy_state = state[rows] + noise * torch.randn(BATCH_SIZE, len(STATE))
        scores = scorer({"state": noisy_state, "candidates": candidates[rows], "mask": mask[rows]})
        loss = compute_expected_regret(scores, regrets[rows], ENTROPY_COEFFICIENT)
        optimiser.zero_grad()
        loss.backward()  # type: ignore[no-untyped-call]  # torch does not type it
        torch.nn.utils.clip_grad_norm_(scorer.parameters(), 1.0)
        optimiser.step()
        schedule.step()
    return Weights(SHAPE, scorer.arrays())


def compute_expected_regret(
    scores: torch.Tensor, regrets: torch.Tensor, entropy_coefficient: float
) -> torch.Tensor:
    """The mean regret of choices by the softmax of `scores` [N, K], less a bonus for entropy."""
    log_probabilities = scores.log_softmax(dim=1)
    costs = regrets + entropy_coefficient * log_probabilities
    return (log_probabilities.exp() * costs).sum(dim=1).mean()
