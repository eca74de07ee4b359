"""Rounds that do not wait for the slowest client, in virtual time."""

from __future__ import annotations

import numpy as np
import pytest

from drlctl.runtime.messages import Contribution, DataSpec, FitReport, StragglerSpec
from tests.support.training.cluster import Cluster, flat_cluster, job
from tests.support.training.fedavg import fedavg_by_hand

SLOW = "device-3"


def run(stragglers: StragglerSpec | None) -> tuple[Cluster, FitReport]:
    """A job of three rounds with four clients, one of which never answers."""
    cluster = flat_cluster(job(data=DataSpec(num_clients=4), stragglers=stragglers))
    cluster.lose = lambda source, target, message: (
        source == SLOW and isinstance(message, Contribution)
    )
    cluster.start()
    report = cluster.run()
    assert (report.phase, len(report.records)) == ("done", 3)
    return cluster, report


@pytest.mark.parametrize("rule", ["coded", "backup"])
def test_copies_of_the_data_replace_a_client(rule: str) -> None:
    """The weights are those of all four clients, long before the deadline."""
    cluster, report = run(StragglerSpec(rule=rule))  # type: ignore[arg-type]
    np.testing.assert_allclose(
        [weights for _, weights in cluster.trajectory],
        fedavg_by_hand(3, 1, 4),
        rtol=1e-5,
        atol=1e-6,
    )
    assert report.records[-1].at_s < 2.0
    assert {record.missing for record in report.records} == ({(SLOW,)} if rule == "coded" else {()})


def test_a_client_that_is_left_out_is_missing_in_the_weights() -> None:
    """Without copies the round is as short, but its weights lack the client's part; without a rule
    each round lasts until its deadline.
    """
    cluster, report = run(StragglerSpec(rule="leave_out"))
    assert report.records[-1].at_s < 2.0
    waited, late = run(None)
    assert late.records[-1].at_s > 3 * 5.0
    np.testing.assert_allclose(
        [weights for _, weights in cluster.trajectory],
        [weights for _, weights in waited.trajectory],
        rtol=1e-6,
    )
    assert not np.allclose(cluster.trajectory[-1][1], fedavg_by_hand(3, 1, 4)[-1], rtol=1e-2)
