"""A model of the convergence of federated averaging.

It gives the expected loss after rounds with any numbers of local steps (tau).

    useful steps   s <- s + tau / (1 + (tau / half_tau) ^ saturation)
    excess loss    e <- k e + (1 - k) excess (tau / REFERENCE_TAU) ^ excess_power,
                   where k = exp(-tau / excess_steps)
    loss           least_loss + e
                   + (initial_loss - least_loss) / (1 + (s / knee_steps) ^ sharpness) ^ decay

Clients with unequal data drift apart, which has two effects. The late steps of a long round help
little. And long rounds leave an excess loss, which shorter ones remove again. The loss falls as a
power law of the useful steps, after a flat beginning.

The model is empirical, and holds for the job that it was fitted to (convergence_fit.py).
Sources: diminishing local steps and the error floor of a large tau: Wang, Joshi, "Adaptive
communication strategies to achieve the best error-runtime trade-off in local-update SGD", MLSys
2019, theorem 1; the power law with a knee: Caballero et al., "Broken neural scaling laws", ICLR
2023, equation 1. The combination is our own.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple, Protocol

import msgspec
import numpy as np
import numpy.typing as npt

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.training.tau.adaptive import LossSurface

Array = npt.NDArray[np.float64]
REFERENCE_TAU = 100


class PowerLaw(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A power law for a quantity of each round: scale * tau ^ of_tau * loss ^ of_loss.

    The loss is that before the round.
    """

    scale: float = 1.0
    of_tau: float = 0.0
    of_loss: float = 0.0

    def __post_init__(self) -> None:
        if not (
            0 < self.scale < math.inf and math.isfinite(self.of_tau) and math.isfinite(self.of_loss)
        ):
            raise InvalidConfig(f"a power law needs a scale > 0 and finite numbers, got {self}")

    def at(self, tau: Any, loss: Any) -> Any:
        """Evaluate the power law for numbers or arrays."""
        return self.scale * tau**self.of_tau * loss**self.of_loss


class RoundResults(NamedTuple):
    """The server's measurements of one round in each of n runs, other than the loss."""

    drift: Array
    """[n] client drift, 0..1 (runtime/training/aggregation/drift.py)."""
    surfaces: list[LossSurface | None]
    """The estimates for adaptive tau; empty unless they were asked for."""


class TrainingRuns(Protocol):
    """N runs of one training job. They model the loss, and not the duration of rounds."""

    loss: Array
    """[N] loss of the global weights."""

    def advance(
        self, runs: npt.NDArray[np.int64], taus: npt.NDArray[np.int64], *, compare: bool = False
    ) -> RoundResults:
        """One more round of `taus` [n] local steps in the runs with these indices.

        `compare`: with the estimates for adaptive tau.
        """


class ConvergenceModel(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Parameters of the convergence model, whose formulas are in the module's docstring.

    Raises InvalidConfig for impossible values.
    """

    initial_loss: float
    least_loss: float = 0.0
    knee_steps: float = 30.0
    sharpness: float = 1.0
    decay: float = 1.0
    half_tau: float = 50.0
    """The tau at which half of a round's local steps are useful."""
    saturation: float = 1.0
    excess: float = 0.0
    """Excess loss after many rounds of REFERENCE_TAU steps."""
    excess_power: float = 0.5
    excess_steps: float = 10.0
    drift_odds: PowerLaw = PowerLaw()
    """drift / (1 - drift)"""
    surface: tuple[PowerLaw, PowerLaw, PowerLaw] = (PowerLaw(), PowerLaw(), PowerLaw())
    """rho, beta and delta, as clients estimate them for adaptive tau."""

    def __post_init__(self) -> None:
        positive = (
            self.knee_steps,
            self.sharpness,
            self.decay,
            self.half_tau,
            self.saturation,
            self.excess_power,
            self.excess_steps,
        )
        if not (all(0 < value < math.inf for value in positive) and 0 <= self.excess < math.inf):
            raise InvalidConfig(
                f"a convergence model needs finite parameters > 0, and excess >= 0, got {self}"
            )
        if not 0 <= self.least_loss < self.initial_loss < math.inf:
            raise InvalidConfig(
                f"a convergence model needs 0 <= least_loss < initial_loss, got {self.least_loss}"
                f" and {self.initial_loss}"
            )

    def start(self, num_runs: int) -> TrainingRuns:
        """N runs before their first round."""
        return ModelledRuns(self, num_runs)

    def apply_round(
        self, useful_steps: Array, excess: Array, taus: npt.NDArray[Any]
    ) -> tuple[Array, Array]:
        """Useful steps and excess loss after one more round. All arrays are [n]."""
        kept = np.exp(-taus / self.excess_steps)
        floor = self.excess * (taus / REFERENCE_TAU) ** self.excess_power
        gained_steps = taus / (1 + (taus / self.half_tau) ** self.saturation)
        return useful_steps + gained_steps, kept * excess + (1 - kept) * floor

    def predict_loss(self, useful_steps: Array, excess: Array) -> Array:
        """Expected loss of the global weights."""
        left: Array = (1 + (useful_steps / self.knee_steps) ** self.sharpness) ** -self.decay
        return self.least_loss + (self.initial_loss - self.least_loss) * left + excess


class ModelledRuns:
    """TrainingRuns that follow a convergence model."""

    def __init__(self, model: ConvergenceModel, num_runs: int) -> None:
        self._model = model
        self._useful_steps, self._excess = np.zeros((2, num_runs))
        self.loss: Array = np.full(num_runs, model.initial_loss)

    def advance(
        self, runs: npt.NDArray[np.int64], taus: npt.NDArray[np.int64], *, compare: bool = False
    ) -> RoundResults:
        """Run one more round of `taus` [n] local steps in the runs with these indices.

        `compare` adds the estimates for adaptive tau.
        """
        model = self._model
        before = self.loss[runs]
        state = model.apply_round(self._useful_steps[runs], self._excess[runs], taus)
        self._useful_steps[runs], self._excess[runs] = state
        self.loss[runs] = model.predict_loss(*state)
        odds = model.drift_odds.at(taus, before)
        estimates = (
            zip(*(law.at(taus, before).tolist() for law in model.surface), strict=True)
            if compare
            else ()
        )
        return RoundResults(
            odds / (1 + odds),
            [
                LossSurface(lipschitz=rho, smoothness=beta, divergence=delta)
                for rho, beta, delta in estimates
            ],
        )
