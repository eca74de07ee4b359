"""Fit the convergence model to recorded rounds, and measure its error.

Least squares on the logarithm of the loss gives the end of a run, where the target is, the same weight as its beginning. Every run has
equal weight; otherwise runs with a small tau, which have more rounds, would dominate.
Curvatures form a geometric series, and only the first is fitted, because a sum of exponentials on a fixed grid can describe any convex
decay. If all recordings have the same learning rate and number of clients, noise and irreducible loss are not identifiable separately.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt
from scipy.optimize import least_squares

from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.training.profile.convergence import Array, ConvergenceModel, RoundMaps
from drlctl.runtime.training.profile.recording import Recording

NUM_CLASSES = 5
CURVATURE_RATIO = 5.0
MIN_LOSS = 1e-6
"""Lower bound on losses before taking logarithms."""
PRIOR_WEIGHT = 0.05
"""Residual per unit of a parameter's logarithm. Keeps parameters that the recordings do not determine near their start."""
_SPREAD, _NOISE, _IRREDUCIBLE, _FASTEST = range(4)
_NUM_SHAPE = 4


def predict(model: ConvergenceModel, recordings: Sequence[Recording]) -> list[Array]:
    """Predicted loss after each recorded round of each run, [R_i], from the initial state and the recorded tau and number of clients."""
    longest = max(len(recording.rounds) for recording in recordings)
    taus, clients = (np.ones((len(recordings), longest)) for _ in range(2))
    for row, recording in enumerate(recordings):
        taus[row, : len(recording.rounds)] = [record.tau for record in recording.rounds]
        clients[row, : len(recording.rounds)] = [len(record.clients) for record in recording.rounds]
    rates = np.array([recording.learning_rate for recording in recordings])
    every = model.rounds(taus.T.ravel(), np.tile(rates, longest), clients.T.ravel(), longest * len(recordings))
    progress = model.start(len(recordings))
    losses = np.empty((longest, len(recordings)))
    for index in range(longest):
        columns = slice(index * len(recordings), (index + 1) * len(recordings))
        progress = RoundMaps(*(part[:, columns] for part in every)).apply(progress)
        losses[index] = model.loss(progress)
    return [losses[: len(recording.rounds), row] for row, recording in enumerate(recordings)]


def fit(recordings: Sequence[Recording]) -> ConvergenceModel:
    """The model with the least error on these runs.

    Raises InvalidInput for fewer rounds than parameters, or runs that diverged.
    """
    num_rounds = sum(len(recording.rounds) for recording in recordings)
    num_parameters = _NUM_SHAPE + 2 * NUM_CLASSES
    if num_rounds < num_parameters:
        raise InvalidInput(f"the fit needs at least {num_parameters} recorded rounds, got {num_rounds}; increase record_s in [job]")
    recorded = np.concatenate([_recorded(recording) for recording in recordings])
    if not np.isfinite(recorded).all():
        raise InvalidInput("a run has losses that are not finite; leave out runs that diverged")
    start = _start(recordings)
    weights = _weights(recordings)

    def residuals(parameters: npt.NDArray[np.float64]) -> npt.NDArray[np.float64]:
        model = _model(parameters, recordings)
        predicted = np.concatenate(predict(model, recordings))
        off = np.log(np.clip(predicted, MIN_LOSS, 1e6)) - np.log(np.maximum(recorded, MIN_LOSS))
        return np.concatenate([weights * off, PRIOR_WEIGHT * (parameters - start)])

    return _model(least_squares(residuals, start, bounds=(start - 12.0, start + 12.0), max_nfev=60).x, recordings)


def relative_errors(model: ConvergenceModel, recordings: Sequence[Recording]) -> Array:
    """|predicted - recorded| / recorded loss of every round of the runs, preferably ones that the model was not fitted to."""
    predicted = np.concatenate(predict(model, recordings))
    recorded = np.concatenate([_recorded(recording) for recording in recordings])
    return np.abs(predicted - recorded) / np.maximum(recorded, MIN_LOSS)


def _weights(recordings: Sequence[Recording]) -> Array:
    """Weight of each round's residual. The squares sum to the same value in every run, and in total to the number of rounds."""
    mean = sum(len(recording.rounds) for recording in recordings) / len(recordings)
    return np.concatenate([np.full(len(recording.rounds), np.sqrt(mean / len(recording.rounds))) for recording in recordings])


def _recorded(recording: Recording) -> Array:
    return np.array(recording.losses())


def _start(recordings: Sequence[Recording]) -> npt.NDArray[np.float64]:
    """Initial unbounded parameters. The fastest class halves in one step; each slower one takes five times as long."""
    rate = recordings[0].learning_rate
    lowest = max(min(float(_recorded(recording).min()) for recording in recordings), MIN_LOSS)
    shape = np.zeros(_NUM_SHAPE)
    shape[_SPREAD] = 0.0
    shape[_NOISE] = np.log(0.01)
    shape[_IRREDUCIBLE] = np.log(lowest / 2)
    shape[_FASTEST] = np.log(0.5 / rate)
    return np.concatenate([shape, np.zeros(NUM_CLASSES), np.full(NUM_CLASSES, np.log(0.1))])


def _model(parameters: npt.NDArray[np.float64], recordings: Sequence[Recording]) -> ConvergenceModel:
    """Convert logarithms and a logit to a model. The gaps share the runs' initial loss above the irreducible one."""
    shape, weights, heterogeneity = np.split(parameters, [_NUM_SHAPE, _NUM_SHAPE + NUM_CLASSES])
    weights = np.exp(weights)
    initial = float(np.mean([recording.initial_loss for recording in recordings]))
    irreducible = min(float(np.exp(shape[_IRREDUCIBLE])), 0.99 * initial)
    gaps = (initial - irreducible) * weights / weights.sum()
    return ConvergenceModel(
        curvatures=tuple((np.exp(shape[_FASTEST]) * CURVATURE_RATIO ** -np.arange(NUM_CLASSES)).tolist()),
        initial_gaps=tuple(gaps.tolist()),
        irreducible_loss=irreducible,
        noise=float(np.exp(shape[_NOISE])),
        spread=float(0.99 / (1.0 + np.exp(-shape[_SPREAD]))),
        heterogeneity=tuple(np.exp(heterogeneity).tolist()),
    )
