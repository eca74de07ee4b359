"""Recorded rounds of a training job, which are the input of convergence_fit.py."""

from __future__ import annotations

import math

import msgspec

from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import RoundRecord


class Recording(msgspec.Struct, frozen=True, kw_only=True):
    """One run of a federated job.

    Raises InvalidInput if a round was not evaluated, because its `loss` is the mean over
    minibatches, a different quantity.
    """

    initial_loss: float
    """Loss on the test split before the first round."""
    rounds: tuple[RoundRecord, ...]
    """The records of the run's rounds, in order."""

    def __post_init__(self) -> None:
        if not math.isfinite(self.initial_loss):
            raise InvalidInput(f"a recording needs a finite initial_loss, got {self.initial_loss}")
        skipped = [record.round for record in self.rounds if record.test_loss is None]
        if skipped:
            raise InvalidInput(
                f"rounds {skipped[:5]} have no test loss; set the job's evaluate_every to 1"
            )

    def list_losses(self) -> list[float]:
        """Loss on the test split after each round; not finite if the run diverged."""
        return [record.test_loss for record in self.rounds if record.test_loss is not None]
