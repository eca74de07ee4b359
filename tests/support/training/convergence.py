"""A training run that follows a known convergence model."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import numpy as np

from drlctl.runtime.training.profile.convergence import ConvergenceModel, PowerLaw
from drlctl.runtime.training.profile.recording import Recording
from tests.support.training.updates import record_of

CONVERGENCE = ConvergenceModel(
    initial_loss=2.3,
    least_loss=0.1,
    knee_steps=25.0,
    sharpness=2.0,
    decay=0.5,
    half_tau=30.0,
    excess=0.1,
    excess_steps=8.0,
    drift_odds=PowerLaw(scale=2.0, of_tau=0.3, of_loss=-0.5),
    surface=(PowerLaw(scale=3.0, of_loss=1.0), PowerLaw(), PowerLaw(of_tau=0.2)),
)


def modelled_run(taus: Sequence[int]) -> Recording:
    """Rounds that follow CONVERGENCE."""
    runs, records = CONVERGENCE.start(1), []
    for number, tau in enumerate(taus, start=1):
        drift, (surface,) = runs.advance(np.array([0]), np.array([tau]), compare=True)
        assert surface is not None
        records.append(
            record_of(
                number,
                tau,
                float(runs.loss[0]),
                drift=float(drift[0]),
                surface=msgspec.structs.astuple(surface),
            )
        )
    return Recording(initial_loss=CONVERGENCE.initial_loss, rounds=tuple(records))
