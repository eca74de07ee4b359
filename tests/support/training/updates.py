"""Updates, estimates and records for tests."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import numpy as np

from drlctl.runtime.messages import RoundRecord, UpdateHeader
from drlctl.runtime.training.aggregation.update import Update


def update_of(
    delta: Sequence[float] | np.ndarray, client: str = "a", num_examples: int = 1, round_: int = 0
) -> Update:
    """One client's update."""
    return Update(
        header=UpdateHeader(
            client=client, round=round_, num_examples=num_examples, metrics={"loss": 1.0}
        ),
        delta=np.asarray(delta, np.float32),
    )


def updates_of(deltas: np.ndarray, num_examples: Sequence[int] | None = None) -> list[Update]:
    """One update per row, with clients named by row."""
    counts = [1] * len(deltas) if num_examples is None else num_examples
    return [
        update_of(row, f"client-{index:03d}", count)
        for index, (row, count) in enumerate(zip(deltas, counts, strict=True))
    ]


def estimate_of(
    num_examples: int, rho: float, beta: float, gradient: Sequence[float] | np.ndarray
) -> Update:
    """An update with a client's estimates for adaptive tau."""
    return msgspec.structs.replace(
        update_of([0.0], num_examples=num_examples), estimate=(rho, beta, np.asarray(gradient))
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
