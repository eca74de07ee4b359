"""Tests of what a node knows about the attempts that it has given to a peer."""

from __future__ import annotations

import math

import pytest

from drlctl.runtime.core.peers.connection import Connection
from drlctl.runtime.core.peers.table import Peer, Peers
from drlctl.runtime.messages import NodeTelemetry, Pong
from tests.support.core.parts import failure_for, make_attempt, make_request, result_for


def make_peer(*nodes: NodeTelemetry) -> Peer:
    """It has reported at time 0."""
    peer = Peer(Connection(0.1, 1.0, b"edge"))
    peer.connection.resume(Pong(sequence=0, nodes=nodes, others_load=0.5), 0.0, 0.0)
    return peer


@pytest.mark.parametrize(
    ("deadline_s", "acknowledged_at_s", "edge_s", "cloud_s"),
    [(9, 0, 0.9, 0.8), (9, 1, 1.8, 1.7), (1, 0, 0.25, 0.25), (1, 1, 0.9, 0.8)],
    ids=["reported", "not reported", "overtaken", "overtaken and not reported"],
)
def test_the_backlogs_that_a_request_would_find(
    deadline_s: float, acknowledged_at_s: float, edge_s: float, cloud_s: float
) -> None:
    peer = make_peer(*(NodeTelemetry(tier=tier, backlog_s=1.0) for tier in ("edge", "cloud")))
    other = make_attempt(make_request(1, 9.0), (0, 1), edge_load_s=0.9, cloud_load_s=0.9)
    other.acknowledged_at_s = acknowledged_at_s
    peer.attempts[1] = other
    load = peer.expect_load(make_request(deadline_s=deadline_s), at_s=0.2)
    assert (load.edge_s, load.cloud_s) == pytest.approx((edge_s, cloud_s))


@pytest.mark.parametrize(
    ("is_late", "reply_at_s", "budget_s"), [(False, 0.5, 0.6), (True, math.inf, 0)]
)
def test_work_has_the_time_that_the_link_leaves_it(
    reply_at_s: float, budget_s: float, *, is_late: bool
) -> None:
    peer, request = make_peer(), make_request(is_late=is_late, expires_at_s=3.0)
    peer.connection.estimate.clock_offset_s = -100.0
    attempt = make_attempt(request, local_s=0.1, upstream_s=0.3, response_s=9, expected_at_s=0.5)
    work = peer.send(attempt, 0, request.payload, round_trip_s=0.2, at_s=0.1).message
    assert (work.budget_s, work.due_at_s, work.grace_s) == pytest.approx((0.7, 100.8, 2.0))
    (transfer,) = peer.connection.list_transfers()
    assert (transfer.reply_at_s, transfer.budget_s) == pytest.approx((reply_at_s, budget_s))
    assert (peer.num_sent, attempt.sent_to) == (1, "edge")


@pytest.mark.parametrize(
    ("end", "at_s", "error_s"),
    [
        ("result", 0.26, 0.04),
        ("result", 9.0, 0.195),
        ("cancel", 1.14, 0.15),
        ("failure", 0.55, 0.08),
        ("late", 0.9, 0.08),
        ("outage", 0.9, 0.08),
    ],
)
def test_only_some_ends_measure_the_error_of_the_estimate(
    end: str, at_s: float, error_s: float
) -> None:
    """The mean error was 80 ms."""
    peer, request = make_peer(), make_request(is_late=end == "late")
    attempt = make_attempt(request, expected_at_s=0.5)
    state = peer.connection.estimate.congestion
    state.error_s = 0.08
    peer.send(attempt, 0, request.payload, 0.0, 0.0)
    peer.connection.heartbeat.is_reachable = end != "outage"
    if end == "cancel":
        peer.abandon(attempt, at_s)
    else:
        reply = failure_for(0, at_s, "overload") if end == "failure" else result_for(0, at_s)
        assert peer.match_reply(reply.message, 100, at_s) is attempt
        assert not peer.connection.list_transfers()
    assert state.error_s == pytest.approx(error_s)


def test_abandoned_attempts_reserve_the_downlink_and_do_not_fill_the_memory() -> None:
    peer = make_peer()
    for request_id in range(4097):
        peer.abandon(make_attempt(make_request(request_id), response_s=0.5), 1.0)
    assert list(peer.abandoned) == list(range(1, 4097))
    assert peer.connection.estimate.abandoned_until_s == 1 + 4097 * 0.5


def test_an_edge_that_is_used_again_starts_anew_but_keeps_the_devices_rest() -> None:
    peers, edge = Peers(Connection(0.1, 1.0)), make_peer()
    peers.up.heartbeat.rest_s = 5.0
    edge.breakers.note_failure("edge", 0.0, is_lost=True)
    for change in (peers.add_route, peers.remove_route, peers.add_route, peers.use):
        change(edge)
    assert (peers.routes, peers.active.count(edge), edge.breakers.list_avoided(0.0)) == (
        [edge],
        1,
        [],
    )
    assert (edge.connection.heartbeat.rest_s, edge.connection.is_reachable) == (5.0, False)
