"""Tests of the record of transfers on a link."""

from __future__ import annotations

import pytest

from drlctl.runtime.core.events import ConnectionChanged, Send
from drlctl.runtime.core.peers.connection import Connection
from drlctl.runtime.messages import LinkView, NodeTelemetry, Ping, Pong, Receipt, make_local_id
from drlctl.runtime.transport.codecs.payload import pack
from drlctl.runtime.transport.frames import from_frames
from tests.support.core.machines import features, work

TIMEOUT_S = 1.0


def connection() -> Connection:
    return Connection(period_s=0.1, timeout_s=TIMEOUT_S)


def give(up: Connection, request_id: int, at_s: float) -> int:
    """Send work with a tensor, and return its size."""
    return up.send_payload(
        request_id, work(request_id, at_s, (0, 3), 0).message, pack([features()]), at_s
    ).num_bytes


def probes(sends: list[Send]) -> list[Ping]:
    read = [from_frames(send.frames) for send in sends]
    return [message for message, tensors in read if isinstance(message, Ping) and tensors]


def answer(up: Connection, sends: list[Send], at_s: float) -> None:
    """The pings among the messages are answered."""
    for message in (send.message for send in sends):
        assert isinstance(message, Ping)
        up.note_message(at_s)
        up.on_pong(Pong(sequence=message.sequence, nodes=()), at_s)


def test_a_transfer_is_awaited_however_slow_the_link_is() -> None:
    """So its acknowledgement measures a rate that has dropped a thousand times."""
    up = connection()
    num_bytes = give(up, 7, 1.0)
    for tenth in range(100):
        up.tick(1.0 + tenth / 10)
    assert sum(each.num_bytes for each in up.list_transfers()) == num_bytes
    up.on_ack(7, 11.0)
    assert up.estimate.rate_bytes_per_s == pytest.approx(num_bytes / 10)


def test_a_transfer_is_lost_if_a_later_ping_is_answered() -> None:
    """The link is then probed again."""
    up = connection()
    earlier = up.tick(1.0)
    num_bytes = give(up, 7, 1.05)
    later = up.tick(1.1)
    answer(up, earlier, 1.12)
    assert sum(each.num_bytes for each in up.list_transfers()) == num_bytes
    answer(up, later, 1.13)
    assert sum(each.num_bytes for each in up.list_transfers()) == 0
    assert len(probes(up.tick(1.25))) == 1


def test_a_probe_from_before_an_episode_measures_nothing() -> None:
    """It has waited in an outage of another trace."""
    up = connection()
    old = up.probe(1.0)
    up.restart(0, is_guest=False)
    new = up.probe(3.0)
    answer(up, [new], 3.001)
    answer(up, [old], 3.5)
    assert up.estimate.rate_bytes_per_s == pytest.approx(new.num_bytes / 0.001)


def test_an_acknowledgement_in_time_measures_the_link() -> None:
    """An acknowledgement in time updates the rate estimate."""
    up = connection()
    num_bytes = give(up, 7, 1.0)
    up.tick(1.4)
    up.on_ack(7, 1.5)
    assert up.estimate.rate_bytes_per_s == pytest.approx(num_bytes / 0.5)
    assert sum(each.num_bytes for each in up.list_transfers()) == 0


def test_a_delay_longer_than_the_timeout_is_measured() -> None:
    """Delays longer than the timeout can be measured."""
    up = connection()
    (first,) = up.tick(1.0)
    for tenth in range(1, 12):
        up.tick(1.0 + tenth / 10)
    message, _ = from_frames(first.frames)
    assert isinstance(message, Ping)
    assert not up.on_pong(Pong(sequence=message.sequence, nodes=()), 2.2), (
        "it answers a ping, no probe"
    )
    assert up.estimate.delay_s == pytest.approx(0.6)


def listen(
    up: Connection, until_s: float, answer_until_s: float, busy: range = range(0)
) -> float | None:
    """Tick each 5 ms, except in the milliseconds `busy`.

    Pings are answered until `answer_until_s`. Returns when the node is lost.
    """
    for at_ms in range(0, int(until_s * 1000), 5):
        if at_ms in busy:
            continue
        at_s = 1.0 + at_ms / 1000
        if (
            any(isinstance(from_frames(send.frames)[0], Ping) for send in up.tick(at_s))
            and at_s <= 1.0 + answer_until_s
        ):
            up.note_message(at_s)
        if at_ms and not up.is_reachable:
            return at_s - 1.0
    return None


def test_a_silent_node_is_lost_after_three_heartbeats() -> None:
    """The third is late by a fifth of a period."""
    up = Connection(period_s=0.1, timeout_s=0.32)
    lost_s = listen(up, 2.0, answer_until_s=1.05)
    assert lost_s == pytest.approx(1.32, abs=0.02)
    assert [note.text for note in up.take_notes()] == ["a node is reachable", "a node is lost"]


def test_a_node_that_hung_is_lost_as_soon_the_next_time() -> None:
    """Its late replies to the pings are no round-trip times."""
    up = Connection(period_s=0.1, timeout_s=0.32)
    pings: list[int] = []
    for at_ms in range(1000, 5000, 10):
        for send in up.tick(at_ms / 1000):
            message, _ = from_frames(send.frames)
            pings += [message.sequence] if isinstance(message, Ping) else []
        while pings and not 2000 < at_ms < 4000:
            up.note_message(at_ms / 1000)
            up.on_pong(Pong(sequence=pings.pop(0), nodes=()), at_ms / 1000)

    assert [note.text for note in up.take_notes()] == [
        "a node is reachable",
        "a node is lost",
        "a node is reachable",
    ]
    assert up.estimate.deviation_s < 0.01


def test_time_in_which_this_process_did_not_run_is_no_silence() -> None:
    """A busy host delays both sides."""
    up = Connection(period_s=0.1, timeout_s=0.32)
    assert listen(up, 3.0, answer_until_s=3.0, busy=range(1005, 2500)) is None


def test_a_closed_connection_loses_the_node_at_once() -> None:
    """A new one is pinged at once."""
    up = connection()
    up.note_message(1.0)
    up.tick(1.0)
    up.note_change(ConnectionChanged(source="up", change="closed", at_s=1.01))
    assert not up.is_reachable
    up.note_change(ConnectionChanged(source="up", change="opened", at_s=1.02))
    assert up.next_tick_at_s == 1.02
    assert len(up.tick(1.02)) == 1
    up.note_change(ConnectionChanged(source="up", change="moving", at_s=1.03))
    assert not up.is_reachable, "only a message shows that the process above runs"


def test_a_message_on_its_way_is_no_silence() -> None:
    """A slow link carries a large reply for longer than the timeout."""
    up = Connection(period_s=0.1, timeout_s=0.32)
    up.note_message(1.0)
    for tenth in range(20):
        at_s = 1.0 + tenth / 10
        up.note_change(ConnectionChanged(source="up", change="moving", at_s=at_s))
        up.tick(at_s)
        assert up.is_reachable


@pytest.mark.parametrize(("second_s", "num_probes"), [(0.015, 0), (0.2, 1)])
def test_a_sudden_drop_of_the_rate_is_measured_again_soon(second_s: float, num_probes: int) -> None:
    """A transfer that waited for a lost packet makes no link seem slow for PROBE_AFTER_S."""
    up = connection()
    for request_id, at_s, duration_s in ((1, 0.0, 0.01), (2, 0.1, second_s)):
        give(up, request_id, at_s)
        up.on_ack(request_id, at_s + duration_s)
    up.note_message(0.6)
    assert len(probes(up.tick(0.6))) == num_probes


def test_a_peer_that_acknowledges_nothing_fills_no_memory() -> None:
    up = connection()
    sizes = [give(up, 2**20 + number, 1.0) for number in range(1024 + 5)]
    assert sum(each.num_bytes for each in up.list_transfers()) == sum(sizes[5:])


def test_a_server_that_has_stopped_gets_work_again_after_its_restart() -> None:
    up = connection()
    up.note_message(1.0)
    up.on_leaving()
    up.note_message(1.1)
    assert not up.takes_work

    up.note_change(ConnectionChanged(source="up", peer=b"", change="closed", at_s=2.0))
    up.note_change(ConnectionChanged(source="up", peer=b"", change="opened", at_s=3.0))
    up.note_message(3.1)
    assert up.takes_work


def test_connections_over_one_link_share_its_queue_and_its_rate() -> None:
    up, other = connection(), connection()
    up.on_same_link, other.on_same_link = [other], [up]
    for request_id, took_s in enumerate((0.01, 0.2)):
        up.expect_ack(request_id, 10_000, request_id + 1.0)
        assert other.view_link(request_id + 1.0).outstanding_bytes == pytest.approx(10_000)
        up.on_ack(request_id, request_id + 1 + took_s)
        assert other.estimate == up.estimate


def test_a_ping_is_lost_after_30_s_and_one_of_a_former_connection_matches_none() -> None:
    up = connection()
    old, recent, _ = (up.tick(at_s)[0].message.sequence for at_s in (100.0, 102.0, 131.0))
    clone = up.clone_for(b"new")
    assert clone.tick(131.0)[0].message.sequence > recent
    for sequence, delay_s in ((old, 0.0), (recent, 15.0)):
        up.on_pong(Pong(sequence=sequence, nodes=()), 132.0)
        assert up.estimate.delay_s == delay_s


def test_a_ping_makes_the_acknowledgement_of_work_due_after_a_round_trip() -> None:
    up = connection()
    up.estimate.delay_s = 0.05
    up.expect_ack(1, 100, 1.0, reply_at_s=9.0)
    up.tick(2.0)
    assert up.view_link(2.5).overdue_s == pytest.approx(0.4)


def test_an_offer_makes_a_node_usable_and_its_reports_age_from_then() -> None:
    up, wan = connection(), LinkView(rate_bytes_per_s=1, delay_s=0, outstanding_bytes=9, age_s=1.0)
    up.resume(Pong(sequence=0, nodes=(NodeTelemetry(tier="cloud"),), links=(wan,)), 0.2, at_s=5.0)
    assert (up.is_reachable, up.leads_to_cloud, up.heartbeat.lost_at_s) == (True, True, 6.2)
    up.set_rest(3.0, 5.5)
    assert up.get_telemetry(5.5)[0].age_s == pytest.approx(0.6)
    assert [view.age_s for view in up.list_link_views(5.5)] == pytest.approx([1e3, 1.6])


def test_a_loss_is_reported_once_and_a_restarted_server_has_a_new_clock() -> None:
    up = connection()
    up.note_message(1.0)
    up.on_receipt(Receipt(500.0, 0.0, 0, 0.0), 0, 1.0)
    for change in ("closed", "closed", "opened"):
        up.note_change(ConnectionChanged(source="up", change=change, at_s=2.0))
    assert [(up.take_loss(), len(up.take_notes())) for _ in range(2)] == [(True, 2), (False, 0)]
    assert up.on_receipt(Receipt(0.0, 0.0, 0, 0.0), 5000, 3.0) == 3.0


def test_an_episode_forgets_only_the_transfers_of_its_client() -> None:
    up = connection()
    for client in (0, 1):
        up.expect_ack(make_local_id(client, 0), 100 + client, 1.0)
    up.estimate.is_current = True
    up.restart(1, is_guest=True)
    assert ([each.num_bytes for each in up.list_transfers()], up.estimate.is_current) == (
        [100],
        False,
    )


def test_a_large_probe_is_sent_to_a_working_node_at_most_once_a_minute() -> None:
    up = connection()
    assert not up.take_large_probe(1e9, 0.0)
    up.note_message(1.0)
    assert [up.take_large_probe(1e9, at_s) for at_s in (1.0, 60.0, 61.0)] == [True, False, True]


def test_a_shared_link_counts_the_time_that_jobs_spend_on_it() -> None:
    up = connection()
    up.count_job(400_000, 1.0)
    assert up.view_link(1.0).mean_jobs == pytest.approx(0.4 / 0.8)


@pytest.mark.parametrize("has_transfer", [False, True])
def test_during_a_rest_only_a_moving_payload_counts_as_a_sign_of_life(
    *, has_transfer: bool
) -> None:
    up = connection()
    up.note_message(1.0)
    up.set_rest(5.0, 1.0)
    if has_transfer:
        give(up, 1, 1.0)
    up.note_change(ConnectionChanged(source="up", change="moving", at_s=2.0))
    assert up.heartbeat.heard_at_s == (2.0 if has_transfer else 1.0)


def test_the_receipt_in_a_pong_counts_until_a_newer_one_comes() -> None:
    up, edge = connection(), NodeTelemetry(tier="edge", backlog_s=9.0)
    up.on_receipt(Receipt(1.0, 0.0, 0, 0.0), 0, 1.0)
    up.on_pong(Pong(sequence=0, nodes=(edge,), receipt=Receipt(2.0, 0.5, 0, 0.0)), 2.0)
    up.on_receipt(Receipt(1.5, 0.1, 0, 0.0), 100_000, 2.1)
    assert up.servers["edge"].backlog_s == 0.5
