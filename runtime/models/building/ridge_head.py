"""A linear head that makes a cheap network imitate the full model, fitted by ridge regression.

The head adds a function of the network's features to a share of the network's own logits. That
function has only the mean and the leading principal components of the samples' features, so no
single sample can be read from it. It fades out for inputs that are unlike the samples.

Cross-validation chooses the share and the penalty. A head learns which classes are frequent, which
can cost the others their agreement. So it is also tested on classes that it was not fitted to.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

MIN_SAMPLES = 30
"""With fewer samples, cross-validation cannot tell a good head from a bad one."""
NUM_FOLDS = 5
OWN_SHARES = (0.15, 0.3, 0.5, 0.75, 1.0)
"""The factors on the network's own logits that are tried. Lower resolutions need smaller ones."""
PENALTIES = (0.05, 0.3, 1.0, 3.0)
"""The penalties that are tried, relative to the total variance of the features."""
MAX_WEIGHT_OF_SAMPLE = 0.5
"""A component is left out if one sample has more of its variance, because it shows that sample."""
MIN_GAIN = 0.02
"""A head must add so much agreement. It takes memory, and the best of many candidates is lucky."""
MAX_LOSS = 0.03
"""The agreement that a head may lose on rare classes, and on classes that it was not fitted to.

It is about the noise of that difference with a hundred samples.
"""
MIN_FADE = 0.02
"""The least range of the novelty over which a head fades out."""


class Samples(NamedTuple):
    """The results of a cheap network and of the full model on N samples."""

    features: np.ndarray
    """[N, F] of the cheap network."""
    own: np.ndarray | None
    """Its logits [N, C]; None if it has other classes than the full model."""
    target: np.ndarray
    """The full model's logits [N, C]."""


class RidgeHead(NamedTuple):
    """logits = own + trust * ((own_share - 1) * own + (features - mean) @ basis @ weight + bias).

    An input's novelty is the share of its squared distance from `mean` that `basis` does not
    explain. The trust falls from 1 to 0 between the novelties in `fade`. Without a share of own
    logits, it is always 1.
    """

    mean: np.ndarray
    basis: np.ndarray
    """[F, K] with orthonormal columns."""
    weight: np.ndarray
    bias: np.ndarray
    own_share: float
    fade: tuple[float, float]

    def predict(self, features: np.ndarray, own: np.ndarray) -> np.ndarray:
        """The logits [N, C]."""
        logits: np.ndarray = (features - self.mean) @ self.basis @ self.weight + self.bias
        if not self.own_share:
            return logits

        start, end = self.fade
        novelty = _measure_novelty(features - self.mean, self.basis)
        trust = np.clip((end - novelty) / (end - start), 0, 1)[:, None]
        change = (self.own_share - 1) * own + logits
        return np.asarray(own + trust * change)


class Agreement(NamedTuple):
    """Shares of the full model's predictions that are kept, each on samples outside the fit."""

    overall: float
    rare: float
    """On the classes that have at most the mean number of samples."""
    lacking: float
    """On classes of which the fit had no sample."""


class FittedHead(NamedTuple):
    """A head, and the cross-validated agreement with and without it."""

    head: RidgeHead
    agreement: Agreement
    before: Agreement | None
    """None for a network with other classes."""
    num_classes: int
    """The number of classes that the samples have."""


def fit_head(samples: Samples, max_rank: int) -> FittedHead | None:
    """Fit the head that agrees most often, among those that keep rare and lacking classes.

    The result is None if the network's own logits are about as good, and for too few samples or a
    single class.
    """
    labels = samples.target.argmax(axis=1)
    classes, numbers = np.unique(labels, return_inverse=True)
    if len(labels) < MIN_SAMPLES or len(classes) < 2:
        return None

    random_folds = _Folds(samples, np.arange(len(labels)) % NUM_FOLDS, max_rank)
    class_folds = _Folds(samples, numbers % NUM_FOLDS, max_rank)
    fade = _choose_fade(random_folds.measure_novelties())
    shares = OWN_SHARES if samples.own is not None else (0.0,)
    results = {
        choice: _summarise(
            random_folds.test(*choice, fade), class_folds.test(*choice, fade), numbers
        )
        for choice in itertools.product(shares, PENALTIES)
    }

    before = None
    if samples.own is not None:
        agrees = samples.own.argmax(axis=1) == labels
        before = _summarise(agrees, agrees, numbers)
        lacks_classes = len(classes) < samples.target.shape[1]
        results = {
            choice: result
            for choice, result in results.items()
            if _is_better(result, before, lacks_classes=lacks_classes)
        }
    if not results:
        return None

    regression = _Regression(samples, np.ones(len(labels), bool), max_rank)
    if not regression.basis.size:  # the features do not vary
        return None
    best = max(results, key=lambda choice: results[choice].overall)
    return FittedHead(regression.solve(*best, fade), results[best], before, len(classes))


def _is_better(found: Agreement, before: Agreement, *, lacks_classes: bool) -> bool:
    keeps_rare = found.rare >= before.rare - MAX_LOSS
    keeps_lacking = not lacks_classes or found.lacking >= before.lacking - MAX_LOSS
    return found.overall >= before.overall + MIN_GAIN and keeps_rare and keeps_lacking


def _summarise(agrees: np.ndarray, agrees_lacking: np.ndarray, numbers: np.ndarray) -> Agreement:
    """`numbers`: each sample's class, counted without gaps."""
    counts = np.bincount(numbers)
    is_rare = counts[numbers] <= counts.mean()
    return Agreement(*(float(each.mean()) for each in (agrees, agrees[is_rare], agrees_lacking)))


def _measure_novelty(centred: np.ndarray, basis: np.ndarray) -> np.ndarray:
    explained = np.square(centred @ basis).sum(axis=1)
    novelty: np.ndarray = 1 - explained / np.maximum(np.square(centred).sum(axis=1), 1e-20)
    return novelty


def _choose_fade(novelties: np.ndarray) -> tuple[float, float]:
    """A range that leaves three quarters of the inputs like the samples their full trust.

    It cost such inputs half a point of agreement, and gave other scenes up to 24 points.
    """
    median, high = np.quantile(novelties, [0.5, 0.9]).tolist()
    return (median + high) / 2, high + max(MIN_FADE, high - median)


class _Regression:
    """The principal components of some samples, from which each head for them follows quickly."""

    def __init__(self, samples: Samples, rows: np.ndarray, max_rank: int) -> None:
        features = samples.features[rows]
        self.mean = features.mean(axis=0)
        left, lengths, right = np.linalg.svd(features - self.mean, full_matrices=False)
        is_shared = np.square(left).max(axis=0) <= MAX_WEIGHT_OF_SAMPLE
        is_real = lengths > 1e-4 * lengths[0]
        # With as many components as samples, an input could be tested for being one of them.
        kept = np.flatnonzero(is_shared & is_real)[: min(max_rank, len(features) // 2)]

        self.basis = right[kept].T
        self._left = left[:, kept]
        self._lengths = lengths[kept]
        self._variance = np.square(lengths).sum() / len(features)
        self._target = samples.target[rows]
        self._own = 0.0 if samples.own is None else samples.own[rows]

    def solve(self, own_share: float, penalty: float, fade: tuple[float, float]) -> RidgeHead:
        residual = self._target - own_share * self._own
        gains = self._lengths / (np.square(self._lengths) + penalty * self._variance)
        bias = residual.mean(axis=0)
        weight = gains[:, None] * (self._left.T @ (residual - bias))
        return RidgeHead(self.mean, self.basis, weight, bias, own_share, fade)


class _Folds:
    """A cross-validation. Each sample is predicted by a head that was fitted to the other folds."""

    def __init__(self, samples: Samples, folds: np.ndarray, max_rank: int) -> None:
        self._samples = samples
        self._held = [folds == fold for fold in np.unique(folds)]
        self._regressions = [_Regression(samples, ~held, max_rank) for held in self._held]

    def measure_novelties(self) -> np.ndarray:
        return np.concatenate(
            [
                _measure_novelty(self._samples.features[held] - fitted.mean, fitted.basis)
                for held, fitted in self._pair()
            ]
        )

    def test(self, own_share: float, penalty: float, fade: tuple[float, float]) -> np.ndarray:
        """bool [N]: whether each prediction is the full model's."""
        features, own, target = self._samples
        if own is None:
            own = np.zeros_like(target)

        agrees = np.zeros(len(target), bool)
        for held, fitted in self._pair():
            logits = fitted.solve(own_share, penalty, fade).predict(features[held], own[held])
            agrees[held] = logits.argmax(axis=1) == target[held].argmax(axis=1)
        return agrees

    def _pair(self) -> Iterator[tuple[np.ndarray, _Regression]]:
        return zip(self._held, self._regressions, strict=True)
