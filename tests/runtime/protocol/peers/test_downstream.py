"""Tests of a node's table of downstream peers."""

from __future__ import annotations

import numpy as np
import pytest

from drlctl.runtime.messages import Result, Span
from drlctl.runtime.protocol.clients import KnownClient
from drlctl.runtime.protocol.peers.downstream import FORGOTTEN_AFTER_S, Downstream
from drlctl.runtime.transport.codecs.payload import pack
from drlctl.runtime.transport.link_rates import ConstantRate
from drlctl.runtime.transport.links import EmulatedLink


def emulated() -> Downstream:
    """Emulated links of 1 MB/s, and 2 MB/s to neighbours."""

    def make(bytes_per_s: float) -> EmulatedLink:
        return EmulatedLink(ConstantRate(bytes_per_s=bytes_per_s), 0.01, 0.0, "uplink", "down")

    return Downstream(lambda: make(1e6), lambda: make(2e6))


def test_peers_that_send_pings_have_a_link() -> None:
    """Peers that send pings are nodes with an emulated link; clients have none."""
    down = emulated()
    down.is_node(b"device", 1.0)
    down.is_node(b"edge-1", 1.0, beside=True)
    link = down.link_to(b"device")
    down.is_node(b"device", 2.0)
    assert link is not None
    assert down.link_to(b"device") is link
    assert (down.is_beside(b"device"), down.is_beside(b"edge-1"), down.is_beside(b"client")) == (False, True, False)
    assert down.link_to(b"client") is None


def test_ids_that_no_longer_ping_are_forgotten() -> None:
    """Peers that no longer send pings are removed, and others keep their links."""
    down = emulated()
    down.is_node(b"steady", 0.0)
    steady = down.link_to(b"steady")
    for count in range(1, 11):
        at_s = count * FORGOTTEN_AFTER_S / 2
        down.is_node(b"steady", at_s)
        down.is_node(b"reconnected-%d" % count, at_s)
    assert [count for count in range(1, 11) if down.link_to(b"reconnected-%d" % count) is not None] == [9, 10]
    assert down.link_to(b"steady") is steady


def test_an_episode_restarts_its_own_clients_link() -> None:
    """A new episode clears its own client's link, and not its neighbour's."""
    down, payload = emulated(), pack([np.zeros(1_000_000, dtype=np.uint8)])
    for peer in (b"device", b"device-1"):
        down.is_node(peer, 1.0)
        down.payload(peer, 1, Result(request_id=1, exit=0, spans=(Span(),)), payload, 1.0)
    down.restart_link(KnownClient(b"device", 0, number=0, epoch_s=1.5), seed=5)
    result = Result(request_id=2, exit=0, spans=(Span(),))
    arrive_s = [down.payload(peer, 2, result, payload, 1.1).release_at_s for peer in (b"device", b"device-1")]
    assert arrive_s == pytest.approx([1.1 + 1.01, 1.0 + 2.01], abs=1e-3)
