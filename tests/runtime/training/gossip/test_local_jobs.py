"""Clients that train alone, and jobs whose server is the edge."""

from __future__ import annotations

from pathlib import Path

import msgspec
import numpy as np
import pytest

from drlctl.runtime.errors import InvalidCheckpoint, InvalidInput
from drlctl.runtime.messages import (
    Ack,
    DataSpec,
    FitJob,
    FitReport,
    Gossip,
    Join,
    Message,
    PeerState,
    Round,
)
from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.checkpoint import TRAINED_NAME, keep_trained, read_trained
from drlctl.runtime.training.common.local import LocalTrainer
from drlctl.runtime.training.common.network import evaluate_network, make_job_network
from drlctl.runtime.training.data.job import load_job_data
from drlctl.runtime.training.role_assignment import assign_roles
from tests.support.training.cluster import flat_cluster, job, optimum
from tests.support.training.wires import make_job, wires


def test_clients_on_their_own_descend_on_their_own() -> None:
    """Each client reaches its own optimum. The links carry only start messages and measurements."""
    cluster = flat_cluster(job(architecture="local", rounds=20))
    seen: set[type] = set()

    def watch(source: str, target: str, message: Message) -> bool:
        seen.add(type(message))
        return False

    cluster.lose = watch
    cluster.start()
    report = cluster.run(until_s=300.0)
    assert (report.phase, len(report.records)) == ("done", 20)
    apart = np.sqrt(
        np.mean([np.square(optimum(k) - (optimum(0) + optimum(1)) / 2).sum() for k in range(2)])
    )
    assert report.records[-1].consensus_distance == pytest.approx(apart, rel=1e-4)
    assert all(
        record.up_bytes == record.down_bytes == (0, 0) and record.raw_bytes == 0
        for record in report.records
    )
    assert Gossip not in seen
    assert seen >= {Join, Round, PeerState, Ack}


def test_a_client_that_comes_back_alone_begins_anew() -> None:
    """It restarts from the beginning, and the records list it as missing until then."""
    cluster = flat_cluster(
        job(architecture="local", data=DataSpec(num_clients=3), rounds=30, round_deadline_s=1.0)
    )
    handed: list[int] = []

    def watch(source: str, target: str, message: Message) -> bool:
        if isinstance(message, Round) and target == "device-1":
            handed.append(message.num_rounds)
        return False

    cluster.lose = watch
    cluster.start()
    cluster.at(1.0, lambda: cluster.kill("device-1"))
    cluster.at(2.0, lambda: cluster.restart("device-1"))
    cluster.at(2.1, lambda: cluster.start("device-1"))
    report = cluster.run(until_s=300.0)
    assert report.phase == "done"
    assert set(handed) == {0}
    assert len(handed) > 1
    assert any("device-1" in record.missing for record in report.records)


def test_work_between_two_reports_is_reported_with_the_next() -> None:
    """With an evaluation every other round, each record has the compute time and energy of two
    rounds (0.1 s per step, 1 J per second).
    """
    cluster = flat_cluster(job(architecture="local", rounds=4, evaluate_every=2))
    cluster.start()
    records = cluster.run(until_s=300.0).records
    assert [record.round for record in records] == [2, 4]
    assert [record.compute_s for record in records] == pytest.approx([0.2, 0.2])
    assert [record.device_joules for record in records] == pytest.approx([0.4, 0.4])


@pytest.mark.slow
def test_each_client_is_trained_as_if_it_were_alone(tmp_path: Path) -> None:
    """Its saved weights equal those of a trainer with its examples.

    The record has the mean accuracy.
    """
    given = make_job("local", 2, folder=str(tmp_path))
    with wires(given) as nodes:
        (record,) = nodes.run().records

    accuracies = []
    for client in range(2):
        data, network = load_job_data(given), make_job_network(given)
        trainer = LocalTrainer(
            network,
            data.part(client),
            msgspec.structs.replace(given.local, seed=given.local.seed + client),
        )
        weights = flat.to_vector(network)
        for _ in range(given.rounds):
            weights = weights + trainer.run(weights, given.tau.tau).update
        np.testing.assert_allclose(read_trained(tmp_path / f"device-{client}"), weights, atol=1e-6)
        flat.from_vector(network, weights)
        accuracies.append(evaluate_network(network, data.test)[0])

    assert record.accuracy == pytest.approx(np.mean(accuracies), abs=0.006)
    assert record.up_bytes == (0, 0)


@pytest.mark.parametrize("architecture", ["federated", "gossip"])
def test_an_edge_above_all_does_what_a_cloud_would(architecture: str) -> None:
    """The weights are the same in every round.

    The cloud has no role, and nothing crosses the WAN.
    """
    runs: dict[str, tuple[list[np.ndarray], FitReport]] = {}
    for root in ("cloud", "edge"):
        cluster = flat_cluster(job(architecture=architecture, peers="ring", root=root, rounds=4))
        cluster.start()
        report = cluster.run(until_s=300.0)
        runs[root] = ([weights for _, weights in cluster.trajectory], report)
        assert (cluster.nodes["cloud"].part.job == "") == (root == "edge")

    if architecture == "federated":
        np.testing.assert_allclose(runs["cloud"][0], runs["edge"][0])
        for cloud, edge in zip(runs["cloud"][1].records, runs["edge"][1].records, strict=True):
            assert cloud.up_bytes[0] == edge.up_bytes[0] > 0
            assert cloud.up_bytes[1] > 0
            assert cloud.down_bytes[1] > 0

    assert all(
        record.up_bytes[1] == record.down_bytes[1] == 0 for record in runs["edge"][1].records
    )
    assert runs["edge"][1].phase == "done"


def test_raw_data_may_go_no_further_than_the_edge() -> None:
    """In a centralised job with the edge as server, examples cross the uplink but not the WAN."""
    given = make_job("centralised", root="edge")
    places = assign_roles(
        given,
        {"cloud": "", "edge": "cloud", "device-0": "edge"},
        {"cloud": "", "edge": "", "device-0": ""},
    )
    assert {name: place.role for name, place in places.items()} == {
        "edge": "root",
        "device-0": "client",
    }


def test_what_has_no_root_at_the_edge_is_refused() -> None:
    """Architectures with nodes between clients and server, and topologies with two edges."""
    for architecture in ("hierarchical", "split"):
        with pytest.raises(ValueError, match="set root to 'cloud'"):
            FitJob(architecture=architecture, root="edge", cut=1 if architecture == "split" else 0)

    with pytest.raises(ValueError, match="aggregates no client updates"):
        FitJob(architecture="local", compressor="qsgd8")
    two = {
        "cloud": "",
        "edge": "cloud",
        "edge-1": "cloud",
        "device-0": "edge",
        "device-1": "edge-1",
    }
    with pytest.raises(InvalidInput, match="below one server"):
        assign_roles(job(root="edge"), two, dict.fromkeys(two, ""))


def test_weights_that_are_not_there_are_an_error(tmp_path: Path) -> None:
    """An empty folder, and a damaged file. Intact weights are read unchanged."""
    with pytest.raises(InvalidCheckpoint, match="cannot read 'weights'"):
        read_trained(tmp_path)
    keep_trained(tmp_path, np.arange(3, dtype=np.float32))
    np.testing.assert_array_equal(read_trained(tmp_path), np.arange(3, dtype=np.float32))
    whole = (tmp_path / TRAINED_NAME).read_bytes()
    (tmp_path / TRAINED_NAME).write_bytes(whole[: len(whole) // 2])
    with pytest.raises(InvalidCheckpoint, match="cannot read 'weights'"):
        read_trained(tmp_path)
