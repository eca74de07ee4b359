"""Differential privacy at the aggregating node: secret noise, and accounting for every release."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from drlctl.runtime.errors import InvalidCheckpoint
from drlctl.runtime.messages import FitJob, PrivacyConfig
from drlctl.runtime.training.aggregation.differential_privacy import account
from drlctl.runtime.training.common.checkpoint import RECORDS_NAME, read_trained
from drlctl.runtime.training.common.tasks import Save
from drlctl.runtime.training.federated.aggregation import RELEASES_NAME, Aggregation
from drlctl.runtime.training.federated.tasks import Aggregate, Aggregated
from drlctl.runtime.training.tau.control import TauState
from tests.support.training.updates import updates_of

SIZE = 8
PRIVACY = PrivacyConfig(max_norm=1.0, noise_multiplier=1.0, sampling_fraction=1.0)
JOB = FitJob(privacy=PRIVACY)


def combine(server: Aggregation, folder: Path | None = None, sampled: float = 1.0) -> Aggregated:
    """Aggregate two zero updates, so that the result is noise."""
    updates = tuple(updates_of(np.zeros((2, SIZE), np.float32)))
    return server.combine(
        Aggregate(weights=np.zeros(SIZE, np.float32), updates=updates, sampled=sampled), folder
    )


def save(server: Aggregation, folder: Path, weights: np.ndarray) -> None:
    """Save the state after a round."""
    server.save(Save(weights=weights, records=(), attempt=1, tau=TauState(tau=1)), folder, {})


def test_the_noise_is_not_what_the_seed_gives() -> None:
    """Every node has the job's seed. Another server with the same job must draw other noise."""
    first, second = (combine(Aggregation(JOB, SIZE)).weights for _ in range(2))
    assert np.abs(first).min() > 0
    assert not np.isin(first, second).any()


def test_a_release_that_no_record_tells_of_is_accounted_for(tmp_path: Path) -> None:
    """The server dies after the second round's release and before saving it, and repeats the round:
    three different releases.
    """
    before, after = Aggregation(JOB, SIZE), Aggregation(JOB, SIZE)
    first = combine(before, tmp_path)
    save(before, tmp_path, first.weights)
    second = combine(before, tmp_path)
    after.restore(tmp_path)
    third = combine(after, tmp_path)
    assert [one.epsilon for one in (first, second, third)] == [
        account(PRIVACY, {1.0: number}) for number in (1, 2, 3)
    ]
    assert len({one.weights.tobytes() for one in (first, second, third)}) == 3


def test_a_release_before_anything_was_saved_is_accounted_for(tmp_path: Path) -> None:
    """The job starts again, but its privacy loss is kept."""
    combine(Aggregation(JOB, SIZE), tmp_path)
    after = Aggregation(JOB, SIZE)
    assert not (tmp_path / RECORDS_NAME).exists()
    after.restore(tmp_path)
    assert combine(after, tmp_path).epsilon == account(PRIVACY, {1.0: 2})


def test_shares_are_accounted_for_as_they_were_drawn(tmp_path: Path) -> None:
    """Rounds with an eighth and a quarter of the clients, and a restart between them."""
    before, after = Aggregation(JOB, SIZE), Aggregation(JOB, SIZE)
    assert combine(before, tmp_path, 0.125).epsilon == account(PRIVACY, {0.125: 1})
    after.restore(tmp_path)
    assert combine(after, tmp_path, 0.25).epsilon == account(PRIVACY, {0.125: 1, 0.25: 1})


def test_what_cannot_be_counted_is_not_released(tmp_path: Path) -> None:
    """The file of counts cannot be written. The round fails and costs no privacy."""
    server, folder = Aggregation(JOB, SIZE), tmp_path / "cloud"
    folder.write_text("no folder")
    with pytest.raises(FileExistsError):
        combine(server, folder)
    folder.unlink()
    assert combine(server, folder).epsilon == account(PRIVACY, {1.0: 1})


@pytest.mark.parametrize("content", [None, b"", b"[]", b'{"1.5": 1}', b'{"1.0": -1}'])
def test_a_lost_account_is_no_new_one(tmp_path: Path, content: bytes | None) -> None:
    """The server refuses to resume from weights without their privacy account."""
    server = Aggregation(JOB, SIZE)
    save(server, tmp_path, combine(server, tmp_path).weights)
    (tmp_path / RELEASES_NAME).unlink()
    if content is not None:
        (tmp_path / RELEASES_NAME).write_bytes(content)
    with pytest.raises(InvalidCheckpoint, match="remove that folder"):
        Aggregation(JOB, SIZE).restore(tmp_path)


def test_without_privacy_nothing_is_counted(tmp_path: Path) -> None:
    """No file is written or read."""
    server = Aggregation(FitJob(), SIZE)
    combined = combine(server, tmp_path)
    assert combined.epsilon is None
    save(server, tmp_path, combined.weights)
    assert not (tmp_path / RELEASES_NAME).exists()
    Aggregation(FitJob(), SIZE).restore(tmp_path)
    np.testing.assert_array_equal(read_trained(tmp_path), combined.weights)
