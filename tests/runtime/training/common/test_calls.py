"""Repeated sending of weights to clients that seem to lack them, without flooding slow links."""

from __future__ import annotations

from collections import Counter

import pytest

from drlctl.runtime.messages import Call, DataSpec, Message, Reply, StragglerSpec, TauSpec
from drlctl.runtime.transport.frames import unseal
from tests.support.training.cluster import LINK_S, Cluster, flat_cluster, job

WEIGHTS_S = 6.0


def slow_links(cluster: Cluster) -> Counter[str]:
    """Weights take 6 s to each device, one copy after the other.

    Returns the number of copies sent to each.
    """
    copies: Counter[str] = Counter()
    free_at_s: dict[str, float] = {}

    def link_s(source: str, target: str, frames: list[bytes | memoryview]) -> float:
        message: Message = unseal([bytes(frame) for frame in frames])[0]
        if not isinstance(message, Call) or source != "edge-0":
            return LINK_S
        copies[target] += 1
        free_at_s[target] = max(cluster.now_s, free_at_s.get(target, 0.0)) + WEIGHTS_S
        return free_at_s[target] - cluster.now_s

    cluster.link_s = link_s
    return copies


def test_slow_links_are_not_filled_with_copies() -> None:
    """In six rounds with transfers of 6 s, copies are sent mainly in the first, before the delay is
    known.
    """
    cluster = flat_cluster(job(rounds=6, round_deadline_s=100.0))
    copies = slow_links(cluster)
    cluster.start()
    report = cluster.run(until_s=300.0)
    assert report.phase == "done"
    assert all(record.clients == ("device-0", "device-1") for record in report.records)
    assert all(6 <= count <= 9 for count in copies.values())
    assert [record.down_bytes[0] for record in report.records[2:]] == 4 * [
        min(record.down_bytes[0] for record in report.records)
    ]


@pytest.mark.slow
@pytest.mark.parametrize("architecture", ["gossip", "local"])
def test_peers_are_given_their_first_weights_once_and_not_each_second(architecture: str) -> None:
    """A peer restarted after its first report gets weights at once."""
    cluster = flat_cluster(job(architecture=architecture, rounds=300))
    copies = slow_links(cluster)
    cluster.start()
    cluster.run(until_s=WEIGHTS_S + 1.0)
    assert all(1 <= count <= 3 for count in copies.values())
    copies.clear()
    cluster.at(30.0, lambda: cluster.restart("device-1"))
    cluster.at(30.0, lambda: cluster.start("device-1"))
    cluster.run(until_s=30.5)
    assert copies == {"device-1": 1}


def test_a_client_that_trains_or_uploads_for_long_gets_no_copy() -> None:
    cluster = flat_cluster(job(rounds=2, tau=TauSpec(tau=100), round_deadline_s=100.0))
    sent = Counter[type]()

    def link_s(source: str, target: str, frames: list[bytes | memoryview]) -> float:
        message = unseal(list(map(bytes, frames)))[0]
        sent[type(message)] += "device-0" in (source, target)
        return 9.3 if isinstance(message, Reply) else LINK_S

    cluster.link_s = link_s
    cluster.start()
    assert cluster.run().phase == "done"
    assert sent[Call] == sent[Reply] == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes", [{"secure_aggregation": True}, {"stragglers": StragglerSpec(rule="backup")}]
)
def test_quick_calls_between_the_weights_do_not_reset_their_backoff(
    changes: dict[str, object],
) -> None:
    """They carry keys, or ask for the update of device-1, which has gone."""
    cluster = flat_cluster(
        job(
            data=DataSpec(num_clients=4),
            rounds=4,
            round_deadline_s=100.0,
            step_deadline_s=1.0,
            **changes,
        )
    )
    copies = Counter[int]()

    def link_s(source: str, target: str, frames: list[bytes | memoryview]) -> float:
        message, payload = unseal(list(map(bytes, frames)))
        if target != "device-0" or not payload.frames:
            return LINK_S
        copies[message.body.num_rounds] += 1
        return WEIGHTS_S

    cluster.link_s = link_s
    cluster.lose = lambda _, target, __: target == "device-1" and cluster.now_s > 0.015
    cluster.start()
    assert cluster.run(until_s=40.0).phase == "done"
    assert [copies[number] for number in (1, 2, 3)] == [1, 1, 1]
