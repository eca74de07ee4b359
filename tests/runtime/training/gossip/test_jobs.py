"""Gossip learning in virtual time: peers reach consensus, also with lost messages and restarts."""

from __future__ import annotations

from typing import Any

import msgspec
import numpy as np
import pytest

from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import (
    Call,
    FitJob,
    Gossip,
    LocalSpec,
    Message,
    PeerState,
    Round,
    TauSpec,
)
from drlctl.runtime.transport.frames import count_frame_bytes, unseal
from tests.support.training.cluster import LINK_S, Cluster, flat_cluster, job, optimum


def gossip_job(num_clients: int = 4, **changes: object) -> FitJob:
    base = job(
        architecture="gossip",
        rounds=12,
        data=msgspec.structs.replace(job().data, num_clients=num_clients),
    )
    return msgspec.structs.replace(base, **changes)


@pytest.mark.slow
@pytest.mark.parametrize("peers", ["ring", "random"])
def test_peers_come_to_agree(peers: str) -> None:
    """With decreasing steps, peers end near the mean of their optima and much closer to each other
    than without gossip.
    """
    given = gossip_job(peers=peers, rounds=30, local=LocalSpec(learning_rate=0.1))
    cluster = flat_cluster(given)
    cluster.start()
    report = cluster.run(until_s=300.0)
    assert report.phase == "done"
    assert [record.round for record in report.records] == list(range(1, 31))
    alone = np.sqrt(
        np.mean(
            [
                np.square(optimum(k) - np.mean([optimum(j) for j in range(4)], axis=0)).sum()
                for k in range(4)
            ]
        )
    )
    last = report.records[-1]
    assert last.consensus_distance is not None
    assert last.consensus_distance < 0.7 * alone
    np.testing.assert_allclose(
        cluster.trajectory[-1][1], np.mean([optimum(k) for k in range(4)], axis=0), atol=0.8
    )
    assert last.up_bytes[0] > 0
    assert last.up_bytes[1] == 0  # peers' halves turn round at the edge


def test_peers_that_want_the_same_end_at_the_same() -> None:
    """All optima are equal, and all peers end there."""
    cluster = flat_cluster(gossip_job(rounds=20))
    cluster.optimum = lambda client: np.ones(3, dtype=np.float32)
    cluster.start()
    records = cluster.run(until_s=300.0).records
    np.testing.assert_allclose(cluster.trajectory[-1][1], 1.0, atol=1e-3)
    assert records[-1].consensus_distance is not None
    assert records[-1].consensus_distance < 1e-3


def test_lost_halves_and_lost_reports_do_not_stop_anybody() -> None:
    """A third of the messages is lost.

    Every round still has a record of the peers that reported.
    """
    cluster = flat_cluster(gossip_job(rounds=10, round_deadline_s=2.0))
    rng = np.random.default_rng(0)
    cluster.lose = lambda source, target, message: (
        isinstance(message, Gossip | PeerState) and rng.random() < 0.15
    )
    cluster.start()
    report = cluster.run(until_s=300.0)
    assert report.phase == "done"
    assert report.records[-1].round == 10
    assert any(record.missing for record in report.records)
    assert all(mass <= 1.0 + 1e-9 for mass in cluster.mass)


@pytest.mark.parametrize(("lost", "recorded"), [(2, [1, 3]), (3, [1, 2, 3])])
def test_a_job_ends_although_all_reports_of_a_round_are_lost(
    lost: int, recorded: list[int]
) -> None:
    cluster = flat_cluster(gossip_job(rounds=3, round_deadline_s=2.0))
    cluster.lose = lambda source, target, message: (
        isinstance(message, PeerState) and message.header.round == lost and cluster.now_s < 2
    )
    cluster.start()
    report = cluster.run(until_s=30.0)
    assert (report.phase, [record.round for record in report.records]) == ("done", recorded)


def test_a_peer_that_died_is_missed_and_begins_from_the_others_mean() -> None:
    """The restarted peer continues in the current round of the others."""
    cluster = flat_cluster(
        gossip_job(rounds=40, round_deadline_s=1.0, local=LocalSpec(learning_rate=0.1))
    )
    handed: list[int] = []

    def watch(source: str, target: str, message: Message) -> bool:
        if isinstance(message, Round) and target == "device-3":
            handed.append(message.num_rounds)
        return False

    cluster.lose = watch
    cluster.start()
    cluster.at(1.0, lambda: cluster.kill("device-3"))
    cluster.at(2.0, lambda: cluster.restart("device-3"))
    cluster.at(2.1, lambda: cluster.start("device-3"))
    report = cluster.run(until_s=300.0)
    assert report.phase == "done"
    assert any("device-3" in record.missing for record in report.records)
    assert handed[0] == 0
    assert handed[-1] > 0


def test_peers_behind_two_edges_reach_each_other() -> None:
    """The cloud forwards messages between edges."""
    downstream = {"device-0": "edge-0", "device-1": "edge-1"}
    cluster = Cluster(
        gossip_job(2, rounds=6, peers="ring"),
        {"cloud": "", "edge-0": "cloud", "edge-1": "cloud", **downstream},
    )
    crossed: list[str] = []

    def watch(source: str, target: str, message: Message) -> bool:
        if isinstance(message, Gossip) and target.startswith("device"):
            crossed.append(target)
        return False

    cluster.lose = watch
    cluster.start()
    assert cluster.run(until_s=300.0).phase == "done"
    assert set(crossed) == {"device-0", "device-1"}


@pytest.mark.parametrize("root", ["cloud", "edge"])
def test_all_that_carries_weights_is_counted_on_each_link(root: str) -> None:
    """Initial weights and gossip count on each link that they cross.

    With the edge as the server, nothing crosses the WAN.
    """
    downstream = {"device-0": "edge-0", "device-1": "edge-1" if root == "cloud" else "edge-0"}
    edges = {"edge-0": "cloud", "edge-1": "cloud"} if root == "cloud" else {"edge-0": "cloud"}
    cluster = Cluster(
        gossip_job(2, rounds=6, peers="ring", root=root), {"cloud": "", **edges, **downstream}
    )
    crossed = {"up wan": 0, "down wan": 0, "up uplink": 0, "down uplink": 0}

    def count(source: str, target: str, frames: list[bytes | memoryview]) -> float:
        if isinstance(unseal([bytes(frame) for frame in frames])[0], Gossip | Call):
            link = "wan" if "cloud" in (source, target) else "uplink"
            crossed[f"{'up' if cluster.upstreams[source] == target else 'down'} {link}"] += (
                count_frame_bytes(frames)
            )
        return LINK_S

    cluster.link_s = count
    cluster.start()
    records = cluster.run(until_s=300.0).records
    assert crossed["down uplink"] > crossed["up uplink"] > 0
    assert (crossed["up wan"] > 0) == (root == "cloud")
    assert sum(record.up_bytes[1] for record in records) == crossed["up wan"]
    assert sum(record.down_bytes[1] for record in records) == crossed["down wan"]
    assert sum(record.up_bytes[0] for record in records) == crossed["up uplink"]
    # Came after its peer's last report.
    last_half = crossed["down uplink"] - sum(record.down_bytes[0] for record in records)
    assert 0 <= last_half < 2 * max(record.up_bytes[0] for record in records)
    # The first weights are in the first record.
    assert records[0].down_bytes[0] > records[0].up_bytes[0]


@pytest.mark.parametrize(("kind", "dropped"), [(Gossip, {"dropped": 1}), (PeerState, {})])
def test_a_lost_half_is_counted_and_a_lost_measurement_is_not(
    kind: type[Message], dropped: dict[str, int]
) -> None:
    """In the second round, the socket cannot send the messages of device-0."""
    cluster = flat_cluster(gossip_job(2, rounds=6))
    sent: list[int] = []

    def tell(source: str, target: str, message: Message) -> bool:
        if (
            source == "device-0"
            and isinstance(message, Gossip | PeerState)
            and isinstance(message, kind)
        ):
            sent.append(message.request_id)
            if len(sent) == 2:
                cluster.nodes[source].part.on_undelivered(message.request_id)
        return False

    cluster.lose = tell
    cluster.start()
    records = cluster.run(until_s=300.0).records
    assert [record.refused for record in records if record.refused] == (
        [dropped] if dropped else []
    )


def test_a_job_fails_when_the_training_of_its_last_peer_has_failed() -> None:
    """The peers fail in different rounds, between two evaluations."""
    cluster = flat_cluster(gossip_job(2, rounds=100, evaluate_every=10))

    def diverge(client: int) -> np.ndarray:
        if cluster.now_s > 0.5 * (1 + client):
            raise InvalidInput("the loss is not finite")
        return optimum(client)

    cluster.optimum = diverge
    cluster.start()
    report = cluster.run(until_s=300.0)
    assert report.phase == "failed"
    assert "diverged" in report.message


def claim_round(cluster: Cluster, number: int) -> None:
    """Let device-0 put this round into all its intermediate reports."""
    send = cluster.nodes["device-0"].up

    def forge(message: Message, *rest: Any) -> Any:
        if isinstance(message, PeerState):
            message = msgspec.structs.replace(
                message, header=msgspec.structs.replace(message.header, round=number)
            )
        return send(message, *rest)

    cluster.nodes["device-0"].up = forge


@pytest.mark.slow
@pytest.mark.parametrize("num_peers", [2, 4])
@pytest.mark.parametrize("claimed", [5, 6, 8])
def test_a_false_round_costs_the_other_peers_nothing(num_peers: int, claimed: int) -> None:
    """Their rounds take longer than the deadline."""
    cluster = flat_cluster(
        gossip_job(num_peers, rounds=8, evaluate_every=2, tau=TauSpec(tau=20), round_deadline_s=1.0)
    )
    claim_round(cluster, claimed)
    cluster.start()
    records = cluster.run(until_s=20.0).records
    assert [record.round for record in records] == [2, 4, 6, 8]
    assert {name for record in records for name in record.missing} == {"device-0"}


@pytest.mark.slow
@pytest.mark.parametrize("has_liar", [False, True])
@pytest.mark.parametrize("rounds", [10, 30])
def test_a_job_outlasts_an_outage_of_its_observer(rounds: int, *, has_liar: bool) -> None:
    """The peers finish during the outage, or after it."""
    cluster = flat_cluster(gossip_job(3, rounds=rounds, tau=TauSpec(tau=20)))
    if has_liar:
        claim_round(cluster, rounds)
    cluster.lose = lambda source, target, _: 3 < cluster.now_s < 50 and "cloud" in (source, target)
    cluster.start()
    report = cluster.run(until_s=70.0)
    assert (report.phase, report.round, report.records[-1].missing) == ("done", rounds, ())


def test_a_peer_that_stays_busy_does_not_hold_up_the_majority() -> None:
    cluster = flat_cluster(gossip_job(3, rounds=3))
    cluster.start()
    cluster.run(until_s=0.05)
    cluster.nodes["device-0"].compute = lambda _: None
    report = cluster.run(until_s=6.0)
    assert (report.phase, [record.missing for record in report.records]) == (
        "done",
        3 * [("device-0",)],
    )
