"""Trains several scorers on the same lessons, and then one that scores like their mean.

Each scorer alone fails badly in a few scenarios, but in other ones than the rest. In their mean, a
high price of any member counts against a candidate. So the mean seldom leaves the heuristic unless
the members agree.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

from drlctl.agents.learned.network import Weights
from drlctl.agents.training.scoring import CandidateScorer
from drlctl.experiments.pretraining.distillation import NUM_UPDATES, Batch, distil, fit_scorer
from drlctl.experiments.pretraining.lessons import Lesson
from drlctl.experiments.spread import Part, spread
from drlctl.runtime.host.progress import Progress, ignore_progress, scale_progress

NUM_MEMBERS = 4
MEMBERS_SHARE = 0.5
"""The members' share of the progress line. The merge gets the rest."""
GAP_WEIGHT = 1.0
"""The weight of the errors in all candidates' scores, beside the cross-entropy of the choice.

With the choice alone, the scorer would not learn by how much the mean rules a candidate out.
"""
WEIGHT_DECAY = 0.01
"""It is low, because the mean's scores have no noise that the scorer could learn."""


def train_network(
    lessons: Lesson,
    seed: int,
    num_updates: int = NUM_UPDATES,
    *,
    ray: str = "",
    progress: Progress = ignore_progress,
) -> Weights:
    """The scorer for joined lessons. `ray` says where its members train, as in `spread`."""
    seeds = range(seed * NUM_MEMBERS, (seed + 1) * NUM_MEMBERS)
    parts = [Part(f"member {each}", (lessons, each, num_updates)) for each in seeds]
    of_members = scale_progress(progress, 0.0, MEMBERS_SHARE)
    trained = spread(train_member, parts, ray=ray, progress=of_members)
    members = {part.name: weights for part, weights in trained}

    of_merge = scale_progress(progress, MEMBERS_SHARE, 1.0)
    return merge([members[part.name] for part in parts], lessons, seed, num_updates, of_merge)


def train_member(part: Part, progress: Progress) -> Weights:
    """Call `distil` with the part's arguments."""
    lessons, seed, num_updates = part.argument
    return distil(lessons, seed, num_updates, progress)


def merge(
    members: Sequence[Weights],
    lessons: Lesson,
    seed: int,
    num_updates: int,
    progress: Progress = ignore_progress,
) -> Weights:
    """Train a scorer to give the members' mean scores, in and near the lessons' observations."""
    scorers = [
        CandidateScorer(member.shape).requires_grad_(requires_grad=False) for member in members
    ]
    for scorer, member in zip(scorers, members, strict=True):
        scorer.load(member.arrays)

    def compute_loss(scores: torch.Tensor, batch: Batch) -> torch.Tensor:
        targets = torch.stack([scorer(batch.seen) for scorer in scorers]).mean(dim=0)
        errors = (_compress_gaps(scores) - _compress_gaps(targets))[batch.seen["mask"]]
        of_choice = torch.nn.functional.cross_entropy(scores, targets.softmax(dim=1))
        return of_choice + GAP_WEIGHT * errors.square().mean()

    return fit_scorer(lessons, compute_loss, seed, num_updates, WEIGHT_DECAY, progress=progress)


def _compress_gaps(scores: torch.Tensor) -> torch.Tensor:
    """[N, K] each score's distance from the best one, on a scale that ends in a logarithm."""
    return (scores.amax(dim=1, keepdim=True) - scores).log1p()
