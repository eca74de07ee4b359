"""Tests of a node's table of downstream peers."""

from __future__ import annotations

import pytest

from drlctl.runtime.core.peers.downstream import Downstream


def test_ids_that_no_longer_ping_are_forgotten() -> None:
    down = Downstream()
    for count in range(1, 11):
        at_s = count * 150.0
        down.register(b"steady", at_s)
        down.register(b"reconnected-%d" % count, at_s)
    assert [send.peer for send in down.leave()] == [b"steady", b"reconnected-9", b"reconnected-10"]


def test_a_node_with_rare_heartbeats_still_needs_its_server_between_them() -> None:
    down = Downstream(period_s=5.0)
    down.register(b"device", 10.0)
    assert down.is_needed(15.0)
    assert not down.is_needed(20.0)


def test_a_receipt_has_at_most_256_acknowledgements() -> None:
    down = Downstream()
    down.register(b"device", 0.0)
    for transfer_id in range(300):
        down.note_arrival(b"device", transfer_id, 1.0)
    assert len(down.take_arrivals(b"device", 1.0)) == 256


def test_an_extra_ping_measures_no_load_but_an_early_heartbeat_does() -> None:
    down = Downstream()
    down.register(b"device", 0.0)
    for at_s, load in ((0.07, 0.0), (0.08, 1.0), (0.18, 0.4)):
        down.count_work(b"other", 0.04, 0.0, at_s)
        assert down.measure_others_load(b"device", at_s, is_probe=False) == pytest.approx(load)
