"""Tests of the modelled over-the-air aggregation."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest

from drlctl.runtime.messages import AirSpec, DataSpec, FitJob, UpdateHeader
from drlctl.runtime.training.aggregation.over_the_air import compute_upload_cost, fade, receive
from drlctl.runtime.training.aggregation.rules import sort_updates, weighted_mean
from drlctl.runtime.training.aggregation.update import Update
from drlctl.runtime.training.federated.aggregation import Aggregation
from drlctl.runtime.training.federated.tasks import Aggregate

SIZE = 2000


def make_updates(num_clients: int = 8) -> list[Update]:
    """Random updates of clients with different numbers of examples."""
    values = np.random.default_rng(3).standard_normal((num_clients, SIZE)).astype(np.float32)
    return [
        Update(
            header=UpdateHeader(client=f"c{client}", round=1, num_examples=10 + client), delta=value
        )
        for client, value in enumerate(values)
    ]


def error(snr_db: float) -> float:
    """Mean squared distance from the mean of the clients that sent, for the same channels."""
    updates = make_updates()
    _, sends = fade(len(updates), np.random.default_rng(1))
    expected = weighted_mean(
        [update for update, is_sent in zip(sort_updates(updates), sends, strict=True) if is_sent]
    )
    total, cost = receive(updates, AirSpec(snr_db=snr_db), np.random.default_rng(1), SIZE)
    assert cost.num_silent == (~sends).sum()
    return float(np.square(total.delta - expected).mean())


def test_noise_follows_the_signal_to_noise_ratio() -> None:
    """Ten decibels are a tenth of the noise power, and without noise the sum is the mean."""
    assert error(0.0) / error(10.0) == pytest.approx(10.0, rel=1e-2)
    assert error(120.0) < 1e-10


def test_running_statistics_have_no_noise() -> None:
    """Only values with gradients are analog."""
    updates = [
        msgspec.structs.replace(update, delta=np.ones(SIZE, np.float32))
        for update in make_updates()
    ]
    total, _ = receive(updates, AirSpec(snr_db=0.0), np.random.default_rng(1), SIZE - 5)
    np.testing.assert_allclose(total.delta[-5:], 1.0, rtol=1e-6)
    assert np.abs(total.delta[:-5] - 1.0).max() > 1e-3


def test_the_time_of_a_round_does_not_grow_with_the_clients() -> None:
    """Over the air it stays the same; ordinary uploads take turns."""
    few, many = (
        compute_upload_cost(AirSpec(), SIZE, np.ones(count), np.ones(count, bool))
        for count in (2, 20)
    )
    assert few.upload_s == many.upload_s == SIZE / 2e6
    assert many.ordinary_s == pytest.approx(10 * few.ordinary_s)


def test_the_server_aggregates_only_the_sum() -> None:
    """There is no drift, which would need single updates, and the modelled cost is reported."""
    job = FitJob(data=DataSpec(num_clients=8), air=AirSpec(snr_db=30.0))
    task = Aggregate(weights=np.zeros(SIZE, np.float32), updates=tuple(make_updates()))
    combined = Aggregation(job, SIZE).combine(task)
    assert combined.drift is None
    assert combined.air is not None
    assert 0.0 < np.abs(combined.weights).mean() < 1.0
