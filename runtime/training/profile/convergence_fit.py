"""Fit the convergence model to recorded rounds, and measure its error.

Least squares on the logarithm of the loss gives the end of a run, where the target is, the same
weight as its beginning. Every run has equal weight; otherwise runs with a small tau, which have
more rounds, would dominate. The runs should keep each tau for several rounds. If tau is drawn anew
in every round, all runs have about the same steps per round, and the fit cannot tell the effect of
steps from that of rounds.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
from msgspec.structs import replace
from scipy.optimize import least_squares

from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import RoundRecord
from drlctl.runtime.training.profile.convergence import Array, ConvergenceModel, PowerLaw
from drlctl.runtime.training.profile.recording import Recording

MIN_LOSS = 1e-6
"""Lower bound on losses before taking logarithms."""
PRIOR_WEIGHT = 0.05
"""Residual per unit of a parameter's logarithm.

Keeps parameters that the recordings do not determine near their start.
"""
_FITTED = (
    "least_loss",
    "excess",
    "knee_steps",
    "sharpness",
    "decay",
    "half_tau",
    "saturation",
    "excess_power",
    "excess_steps",
)
_RANGES = np.array([6.0, 6.0, 6.0, 1.5, 3.0, 6.0, 1.0, 1.5, 3.0])
"""Largest change of each parameter's logarithm.

Exponents change little, so that no power overflows.
"""


def predict(model: ConvergenceModel, recordings: Sequence[Recording]) -> list[Array]:
    """Predicted loss after each recorded round of each run, [R_i], from the recorded taus alone."""
    # [rounds, runs]. Shorter runs are padded with tau = 1, and the padding is cut off at the end.
    taus = np.ones((max(len(recording.rounds) for recording in recordings), len(recordings)))
    for column, recording in enumerate(recordings):
        taus[: len(recording.rounds), column] = [record.tau for record in recording.rounds]

    # Row r is the state after r rounds.
    useful_steps, excess = np.zeros((2, len(taus) + 1, len(recordings)))
    for row, of_round in enumerate(taus):
        useful_steps[row + 1], excess[row + 1] = model.apply_round(
            useful_steps[row], excess[row], of_round
        )

    losses = model.predict_loss(useful_steps[1:], excess[1:])
    return [losses[: len(recording.rounds), column] for column, recording in enumerate(recordings)]


def fit(recordings: Sequence[Recording]) -> ConvergenceModel:
    """The model with the least error on these runs.

    Raises InvalidInput for fewer rounds than parameters, or runs that diverged.
    """
    num_rounds = sum(len(recording.rounds) for recording in recordings)
    if num_rounds < len(_FITTED):
        raise InvalidInput(
            f"the fit needs at least {len(_FITTED)} recorded rounds, got {num_rounds}; wait for"
            " more, or increase record_s in [job]"
        )
    recorded = _collect_losses(recordings)
    if not np.isfinite(recorded).all():
        raise InvalidInput("a run has losses that are not finite; leave out runs that diverged")
    initial_loss = max(
        float(np.mean([recording.initial_loss for recording in recordings])), MIN_LOSS
    )
    lowest = min(float(recorded.min()), initial_loss)
    first = ConvergenceModel(initial_loss=initial_loss, least_loss=lowest / 2, excess=lowest / 4)
    start = np.log([getattr(first, name) for name in _FITTED])
    weights = _compute_weights(recordings)

    def make_model(logarithms: Array) -> ConvergenceModel:
        values = dict(zip(_FITTED, np.exp(logarithms).tolist(), strict=True))
        values["least_loss"] = min(values["least_loss"], 0.99 * initial_loss)
        return replace(first, **values)

    def compute_residuals(logarithms: Array) -> Array:
        off = np.log(np.concatenate(predict(make_model(logarithms), recordings)) / recorded)
        return np.concatenate([weights * off, PRIOR_WEIGHT * (logarithms - start)])

    model = make_model(
        least_squares(
            compute_residuals, start, bounds=(start - _RANGES, start + _RANGES), max_nfev=60
        ).x
    )
    surface = (
        _fit_power_law(recordings, _make_surface_getter(0)),
        _fit_power_law(recordings, _make_surface_getter(1)),
        _fit_power_law(recordings, _make_surface_getter(2)),
    )
    return replace(
        model, drift_odds=_fit_power_law(recordings, _compute_drift_odds), surface=surface
    )


def compute_relative_errors(model: ConvergenceModel, recordings: Sequence[Recording]) -> Array:
    """The relative error of the predicted loss, in every round of the runs.

    It is |predicted - recorded| / recorded. Prefer runs that the model was not fitted to.
    """
    return np.abs(np.concatenate(predict(model, recordings)) / _collect_losses(recordings) - 1)


def _compute_weights(recordings: Sequence[Recording]) -> Array:
    """Weight of each round's residual.

    The squares sum to the same value in every run, and in total to the number of rounds.
    """
    mean = sum(len(recording.rounds) for recording in recordings) / len(recordings)
    return np.concatenate(
        [
            np.full(len(recording.rounds), np.sqrt(mean / len(recording.rounds)))
            for recording in recordings
        ]
    )


def _collect_losses(recordings: Sequence[Recording]) -> Array:
    return np.maximum(
        np.concatenate([recording.list_losses() for recording in recordings]), MIN_LOSS
    )


def _fit_power_law(
    recordings: Sequence[Recording], value_of: Callable[[RoundRecord], float | None]
) -> PowerLaw:
    """Fit a power law by ridge regression on the logarithms, using the rounds with a value > 0.

    Without any, the law is the constant 1.
    """
    rows = [
        (record.tau, max(loss, MIN_LOSS), value)
        for recording in recordings
        for record, loss in zip(
            recording.rounds, (recording.initial_loss, *recording.list_losses()), strict=False
        )
        if (value := value_of(record))
    ]
    if not rows:
        return PowerLaw()

    # Columns: tau, the loss before the round, and the value to fit.
    logarithms = np.log(rows)
    means = logarithms.mean(axis=0)
    inputs, values = np.split(logarithms - means, [2], axis=1)
    powers = np.linalg.solve(inputs.T @ inputs + np.eye(2), inputs.T @ values[:, 0])
    return PowerLaw(
        scale=float(np.exp(means[2] - powers @ means[:2])),
        of_tau=float(powers[0]),
        of_loss=float(powers[1]),
    )


def _compute_drift_odds(record: RoundRecord) -> float | None:
    if record.drift is not None and record.drift < 1:
        return record.drift / (1 - record.drift)
    return None


def _make_surface_getter(index: int) -> Callable[[RoundRecord], float | None]:
    return lambda record: record.surface[index] if record.surface is not None else None
