"""Tests of a node's table of downstream peers."""

from __future__ import annotations

from drlctl.runtime.core.peers.downstream import FORGOTTEN_AFTER_S, Downstream


def test_ids_that_no_longer_ping_are_forgotten() -> None:
    down = Downstream()
    for count in range(1, 11):
        at_s = count * FORGOTTEN_AFTER_S / 2
        down.register(b"steady", at_s)
        down.register(b"reconnected-%d" % count, at_s)
    assert [send.peer for send in down.leave()] == [b"steady", b"reconnected-9", b"reconnected-10"]


def test_a_node_with_rare_heartbeats_still_needs_its_server_between_them() -> None:
    down = Downstream(period_s=5.0)
    down.register(b"device", 10.0)
    assert down.is_needed(15.0)
    assert not down.is_needed(20.0)
