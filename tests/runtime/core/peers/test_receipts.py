"""Tests of the receipts in a server's replies, from which a device learns the server's backlog and
both directions of its link.
"""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from drlctl.runtime.messages import NodeTelemetry, Observation, Ping, Pong, Receipt, Result, Span
from tests.support.core.machines import (
    LOGITS,
    computed,
    decision,
    make_device,
    make_node,
    received,
    sent,
    submit,
    tick,
    work,
)

EDGE = (NodeTelemetry(tier="edge", backlog_s=0.25, slowdown=1.0),)


def test_each_arrival_is_acknowledged_once_by_the_next_reply() -> None:
    edge = make_node()
    edge.handle(received(Ping(sequence=1), at_s=0.9))
    edge.handle(work(1, 1.0, (0, 3), 0))
    edge.handle(work(2, 1.01, (0, 3), 0))
    (result,) = sent(edge.handle(computed(1, 1.0, 1.031, [LOGITS])), "down")
    assert dict(result.receipt.arrivals) == pytest.approx({1: 0.031, 2: 0.021})
    assert result.receipt.backlog_s == pytest.approx(0.031)
    (pong,) = sent(edge.handle(received(Ping(sequence=2), at_s=1.04)), "down")
    assert pong.receipt.arrivals == ()


@pytest.mark.parametrize("offset_s", [-500.0, 500.0])
def test_one_reply_measures_both_directions_whatever_the_servers_clock_shows(
    offset_s: float,
) -> None:
    """The delay is 10 ms.

    The Work takes 0.2 s to send and stays for 0.1 s, and the response of 2 MB takes 0.4 s.
    """
    device = make_device()
    up = device.node.peers.up
    ping, probe = sent(device.handle(tick(0.9)), "up")
    up.forget(-probe.sequence)
    device.handle(
        received(
            Pong(sequence=ping.sequence, nodes=EDGE, receipt=Receipt(offset_s + 0.91, 0.0, 0, 1.0)),
            at_s=0.92,
            source="up",
        )
    )
    (send,) = device.handle(submit(1, 1.0, decision((0, 3))))
    result = Result(
        request_id=1,
        exit=1,
        spans=(Span(dwell_s=0.1),),
        receipt=Receipt(offset_s + 1.31, 0.0, 0, 1.0, ((1, 0.1),)),
    )
    device.handle(replace(received(result, [LOGITS], at_s=1.72, source="up"), num_bytes=2_000_000))
    link = up.view_link(1.72)
    assert link.rate_bytes_per_s == pytest.approx(send.num_bytes / 0.2, rel=0.005)
    assert link.expect_response_s(1_000_000) == pytest.approx(0.2, rel=0.005)
    assert not up.list_transfers()


def test_a_request_on_its_way_counts_in_the_backlog_until_a_receipt_includes_it() -> None:
    """The edge has no other users, so it has done 0.1 s of its backlog since its report."""
    seen: list[Observation] = []
    device = make_device(fallback=lambda observation: seen.append(observation) or decision((0, 3)))
    device.handle(received(Pong(sequence=1, nodes=EDGE), at_s=0.9, source="up"))
    device.handle(submit(1, 1.0))
    device.handle(submit(2, 1.0))
    pong = Pong(
        sequence=2,
        nodes=(replace(EDGE[0], backlog_s=0.1),),
        receipt=Receipt(7.0, 0.1, 1, 1.0, ((1, 0.005),)),
    )
    device.handle(received(pong, at_s=1.01, source="up"))
    device.handle(submit(3, 1.01))
    assert [each.nodes[1].backlog_s for each in seen] == pytest.approx(
        [0.15, 0.15 + 0.031, 0.1 + 0.031]
    )
