"""Calibration of a cascade: which of a cheap classifier's predictions are safe enough to deliver.

The margin of a prediction is the difference between its two largest logits. A check is the margin
of a prediction that has been compared with the full model's, and is negative if the two disagree. A
logistic curve through the checks turns any margin into a risk of disagreement.

Requests are checked because of their margin or by chance, so the checks need no weights.
Source: Platt, "Probabilistic outputs for support vector machines", 1999.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np

from drlctl.runtime.artifacts.examples import sample_indices
from drlctl.runtime.artifacts.reading import Reading, sigmoid

WINDOW = 400
"""The number of recent margins and checks that count.

A longer window would follow new classes too slowly.
"""
MIN_CHECKS = 20
"""With fewer checks, every request escalates."""
REFRESH_AFTER = 25
"""The number of new margins and checks after which a threshold is calibrated again."""
PRIOR_WEIGHT = 0.3
"""Pulls the curve towards a risk of one half, so that a few lucky checks prove little."""
MARGIN_POWER = 0.75
"""The power of the margin in which the curve is logistic.

The full model can disagree even with a very confident prediction. For a target of 99 % on the
Grocery Store data set, a power of 1 reached 98.7 to 99.0 %, and this one 99.0 to 99.2 %.
"""
NEWTON_STEPS = 12
LOGIT_RANGE = 30.0
"""Logits are raised to this distance from the largest.

Probabilities of 0 would otherwise give huge ones.
"""
MIN_MARGIN = 1e-6
"""Keeps the sign of a check for a tie."""
TOLERANCE = 1e-6
"""The share by which a threshold is lowered.

Rounding to float32 could otherwise stop the very margin that has set the threshold.
"""

FirstStep = tuple[str, int]
"""The variant and the exit with which a cascade begins."""
EscalationRates = tuple[tuple[FirstStep, float], ...]
"""The share of a device's recent requests that escalate after each first step."""


class Threshold(NamedTuple):
    """The test that a cheap prediction must pass, and its expected effect on recent requests."""

    min_margin: float = math.inf
    escalation_rate: float = 1.0


def read_logits(reading: Reading, scores: np.ndarray) -> np.ndarray:
    """Convert a classifier's scores [..., C] to logits, float64 [..., C].

    No logit is more than LOGIT_RANGE below the largest.
    """
    logits = reading.to_logits(scores)
    return np.maximum(logits, logits.max(axis=-1, keepdims=True) - LOGIT_RANGE)


def compute_margins(logits: np.ndarray) -> np.ndarray:
    """Logits [..., C] with C >= 2 -> positive margins [...]."""
    ranked = np.partition(logits, -2, axis=-1)
    return np.maximum(ranked[..., -1] - ranked[..., -2], MIN_MARGIN)


def compute_checks(logits: np.ndarray, exact_logits: np.ndarray) -> np.ndarray:
    """Logits of a cheap classifier and of the full model, [..., C] each -> checks [...]."""
    agrees = logits.argmax(axis=-1) == exact_logits.argmax(axis=-1)
    return np.where(agrees, 1.0, -1.0) * compute_margins(logits)


def calibrate(
    checks: Sequence[float] | np.ndarray, target: float, margins: Sequence[float] | None = None
) -> Threshold:
    """Find the most lenient threshold that is expected to meet a target for agreement.

    Args:
        checks: The comparisons with the full model.
        target: The share of all responses that should agree with the full model.
        margins: The margins of a random sample of the requests. By default, the checks are such a
            sample.
    """
    if len(checks) < MIN_CHECKS:
        return Threshold()
    curve = _fit_curve(np.asarray(checks, np.float64))

    descending = np.sort(np.abs(checks if margins is None else margins))[::-1]
    risks = _compute_risks(curve, descending)
    num_passed = int(np.searchsorted(np.cumsum(risks), (1 - target) * len(risks), side="right"))
    if 0 < num_passed < len(risks):  # equal margins pass together, or not at all
        num_passed = int(np.count_nonzero(descending > descending[num_passed]))

    if not num_passed:
        return Threshold()
    min_margin = (1 - TOLERANCE) * float(descending[num_passed - 1])
    return Threshold(min_margin, escalation_rate=1 - num_passed / len(risks))


def thin_checks(checks: Sequence[float] | np.ndarray) -> tuple[float, ...]:
    """The checks of a build that a calibration starts from: evenly spread, and with four digits."""
    return tuple(float(f"{checks[index]:.4g}") for index in sample_indices(len(checks), WINDOW))


def _compute_risks(curve: tuple[float, float], margins: np.ndarray) -> np.ndarray:
    offset, slope = curve
    return sigmoid(offset + slope * margins**MARGIN_POWER)


def _fit_curve(checks: np.ndarray) -> tuple[float, float]:
    """Logistic regression of the disagreements on the margins, by Newton's method."""
    margins = np.abs(checks) ** MARGIN_POWER
    scale = max(float(margins.std()), 0.1 * float(margins.mean()), MIN_MARGIN)
    inputs = np.column_stack([np.ones(len(checks)), margins / scale])

    weights = np.zeros(2)
    for _ in range(NEWTON_STEPS):
        risks = sigmoid(inputs @ weights)
        gradient = inputs.T @ (risks - (checks < 0)) + PRIOR_WEIGHT * weights
        curvature = (inputs.T * risks * (1 - risks)) @ inputs + PRIOR_WEIGHT * np.eye(2)
        weights -= np.linalg.solve(curvature, gradient)
    return float(weights[0]), float(weights[1] / scale)


class Calibration:
    """The recent margins and checks of one cheap classifier."""

    def __init__(self, checks: Iterable[float]) -> None:
        """`checks`: those of a random sample of inputs."""
        self.checks = deque(checks, maxlen=WINDOW)
        self.margins = deque(map(abs, self.checks), maxlen=WINDOW)
        self._num_new = 0
        self._target = math.nan
        self._threshold = Threshold()

    def add_margin(self, margin: float) -> None:
        """Record the margin of a request. Whether it is recorded must not depend on the request."""
        self.margins.append(margin)
        self._num_new += 1

    def add_check(self, check: float) -> None:
        """Record a comparison with the full model."""
        self.checks.append(check)
        self._num_new += 1

    def find_threshold(self, target: float) -> Threshold:
        """The threshold for this target agreement."""
        if self.margins and (target != self._target or self._num_new >= REFRESH_AFTER):
            self._threshold = calibrate(list(self.checks), target, list(self.margins))
            self._target = target
            self._num_new = 0
        return self._threshold
