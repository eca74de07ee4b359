"""Tests of a node's table of downstream peers."""

from __future__ import annotations

from drlctl.runtime.protocol.peers.downstream import FORGOTTEN_AFTER_S, Downstream


def test_a_peer_says_in_its_ping_whether_it_is_a_neighbour() -> None:
    down = Downstream()
    down.is_node(b"device", 1.0)
    down.is_node(b"edge-1", 1.0, beside=True)
    assert (down.is_beside(b"device"), down.is_beside(b"edge-1"), down.is_beside(b"client")) == (False, True, False)


def test_ids_that_no_longer_ping_are_forgotten() -> None:
    down = Downstream()
    for count in range(1, 11):
        at_s = count * FORGOTTEN_AFTER_S / 2
        down.is_node(b"steady", at_s)
        down.is_node(b"reconnected-%d" % count, at_s)
    assert [send.peer for send in down.leave()] == [b"steady", b"reconnected-9", b"reconnected-10"]
