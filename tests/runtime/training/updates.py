"""Updates, estimates and records for tests."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import numpy as np

from drlctl.runtime.messages import RoundRecord, UpdateHeader
from drlctl.runtime.training.aggregation.update import Update
from drlctl.runtime.training.tau.adaptive import ClientEstimate


def update_of(delta: Sequence[float] | np.ndarray, client: str = "a", num_examples: int = 1, round_: int = 0) -> Update:
    """One client's update."""
    return Update(
        header=UpdateHeader(client=client, round=round_, num_examples=num_examples, metrics={"loss": 1.0}),
        delta=np.asarray(delta, np.float32),
    )


def updates_of(deltas: np.ndarray, num_examples: Sequence[int] | None = None) -> list[Update]:
    """One update per row, with clients named by row."""
    counts = [1] * len(deltas) if num_examples is None else num_examples
    return [update_of(row, f"client-{index:03d}", count) for index, (row, count) in enumerate(zip(deltas, counts, strict=True))]


def estimate_of(
    num_examples: int, weights: tuple[np.ndarray, np.ndarray], losses: tuple[float, float], gradients: tuple[np.ndarray, np.ndarray]
) -> ClientEstimate:
    """rho_i and beta_i from a client's losses and gradients at its own and at the global weights (Wang et al., JSAC 2019, algorithm 3)."""
    distance = float(np.linalg.norm(np.subtract(*weights)))
    return ClientEstimate(
        num_examples=num_examples,
        lipschitz=abs(losses[0] - losses[1]) / distance,
        smoothness=float(np.linalg.norm(np.subtract(*gradients))) / distance,
    )


def record_of(number: int, tau: int, test_loss: float, **changes: object) -> RoundRecord:
    """A round of eight clients with zero duration."""
    record = RoundRecord(
        round=number,
        tau=tau,
        at_s=0.0,
        clients=tuple("abcdefgh"),
        loss=1.0,
        test_loss=test_loss,
        compute_s=0.0,
        transfer_s=0.0,
        waiting_s=0.0,
    )
    return msgspec.structs.replace(record, **changes)
