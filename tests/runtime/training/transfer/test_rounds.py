"""Distribution of a pretrained network (base): once to every client, also after restarts and
losses.
"""

from __future__ import annotations

import msgspec
import numpy as np
import pytest

from drlctl.runtime.messages import Contribution, FitJob, Message, Round, RoundRecord
from tests.support.training.cluster import BASE, FROZEN, Cluster, flat_cluster, job
from tests.support.training.fedavg import fedavg_by_hand


def transfer_job(**changes: object) -> FitJob:
    """The plain job with a base."""
    return job(facts=FROZEN, **changes)


def extra_bytes(record: RoundRecord, plain: RoundRecord) -> tuple[int, int]:
    """Additional bytes sent to clients in a round compared with another, on the uplinks and on the
    WAN.
    """
    return record.down_bytes[0] - plain.down_bytes[0], record.down_bytes[1] - plain.down_bytes[1]


def test_the_base_goes_down_once_and_training_is_as_without() -> None:
    """The first record includes the base for each client on each link, later ones only weights."""
    cluster = flat_cluster(transfer_job())
    cluster.start()
    report = cluster.run()
    assert report.phase == "done"
    np.testing.assert_allclose(
        [weights for _, weights in cluster.trajectory],
        fedavg_by_hand(3, 1, 2),
        rtol=1e-5,
        atol=1e-6,
    )
    first, second, third = report.records
    assert [record.clients for record in report.records] == 3 * [("device-0", "device-1")]
    assert extra_bytes(third, second) == (0, 0)
    for extra in extra_bytes(first, second):
        assert 2 * BASE.nbytes <= extra < 2 * BASE.nbytes + 200


def test_a_client_that_has_lost_the_base_is_given_it_again() -> None:
    """Restarted without a folder, it reports so or declines a round without the base.

    It takes part in the last round.
    """
    cluster = flat_cluster(transfer_job(rounds=8, round_deadline_s=1.0))
    cluster.start()
    cluster.at(0.3, lambda: cluster.kill("device-1"))
    cluster.at(2.5, lambda: cluster.restart("device-1"))
    cluster.at(2.6, lambda: cluster.start("device-1"))
    report = cluster.run()
    assert report.phase == "done"
    assert report.records[-1].clients == ("device-0", "device-1")
    again = [record for record in report.records[1:] if record.down_bytes[1] > BASE.nbytes]
    assert 1 <= len(again) <= 2


def test_a_lost_first_round_costs_no_more_than_another_copy() -> None:
    """The client joins again and gets the weights and the base once more."""
    lost: list[Message] = []

    def lose(source: str, target: str, message: Message) -> bool:
        if isinstance(message, Round) and target == "device-1" and not lost:
            lost.append(message)
            return True
        return False

    cluster = flat_cluster(transfer_job())
    cluster.lose = lose
    cluster.start()
    report = cluster.run()
    assert lost
    assert report.records[-1].clients == ("device-0", "device-1")
    assert report.records[-1].down_bytes[1] < BASE.nbytes


def test_clients_that_kept_the_base_are_not_sent_it_after_the_root_was_restarted() -> None:
    """Their Join has the digest of the base."""
    cluster = flat_cluster(transfer_job(rounds=60))
    cluster.start()
    cluster.at(1.0, lambda: cluster.kill("cloud"))
    cluster.at(2.0, lambda: cluster.restart("cloud"))
    cluster.at(2.0, lambda: cluster.start("cloud"))
    report = cluster.run(until_s=6.0)
    assert report.records
    assert all(record.down_bytes[1] < BASE.nbytes for record in report.records)


def test_an_edge_is_sent_the_base_once_for_all_its_devices() -> None:
    """One copy per edge crosses the WAN, one copy per device crosses the uplinks."""
    given = transfer_job(
        architecture="hierarchical",
        edge_rounds=2,
        data=msgspec.structs.replace(job().data, num_clients=4),
    )
    downstream = {
        "device-0": "edge-0",
        "device-1": "edge-1",
        "device-2": "edge-0",
        "device-3": "edge-1",
    }
    cluster = Cluster(given, {"cloud": "", "edge-0": "cloud", "edge-1": "cloud", **downstream})
    cluster.start()
    report = cluster.run()
    assert report.phase == "done"
    uplinks, wan = extra_bytes(report.records[0], report.records[1])
    assert 4 * BASE.nbytes <= uplinks < 5 * BASE.nbytes
    assert 2 * BASE.nbytes <= wan < 3 * BASE.nbytes
    assert extra_bytes(report.records[2], report.records[1]) == (0, 0)


def test_an_edge_that_was_restarted_is_given_the_base_again() -> None:
    """It declines a round without the base and takes part in a later one."""
    given = transfer_job(architecture="hierarchical", rounds=8, round_deadline_s=1.0)
    cluster = flat_cluster(given)
    cluster.start()
    cluster.at(0.3, lambda: cluster.restart("edge-0"))
    cluster.at(0.4, lambda: cluster.start("edge-0"))
    cluster.job = given
    report = cluster.run()
    assert report.phase == "done"
    assert all(record.clients == ("edge-0",) for record in report.records)


def test_updates_are_as_large_as_without_a_base() -> None:
    sizes = []
    for given in (job(), transfer_job()):
        cluster = flat_cluster(given)
        sent: list[Message] = []
        cluster.lose = lambda source, target, message, sent=sent: (
            sent.append(message) if isinstance(message, Contribution) else None
        )  # type: ignore[misc]
        cluster.start()
        sizes.append([record.up_bytes for record in cluster.run().records])
    assert sizes[0] == sizes[1]


@pytest.mark.parametrize("architecture", ["centralised", "gossip", "split"])
def test_where_transfer_has_no_meaning_it_is_refused_with_the_reason(architecture: str) -> None:
    with pytest.raises(ValueError, match="no frozen layers because "):
        FitJob(architecture=architecture, cut=1, frozen_layers=1)  # type: ignore[arg-type]
