"""Tests of the emulated links below a node's state machine."""

from __future__ import annotations

import pytest

from drlctl.runtime.core.events import RestartLinks, Send, Source
from drlctl.runtime.core.peers.connection import Connection
from drlctl.runtime.core.peers.table import Peer
from drlctl.runtime.core.topology import LinkConfig, Topology
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.messages import EpisodeStarted, Leaving, Ping, StartEpisode, make_local_id
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.emulation import EmulatedLinks
from drlctl.runtime.transport.link_rates import ConstantRate, TraceRate
from tests.support.core.machines import received


def link(bytes_per_s: float, delay_s: float) -> LinkConfig:
    rate = ConstantRate(bytes_per_s=bytes_per_s)
    return LinkConfig(rate=rate, down_rate=rate, delay_s=delay_s)


def edge_links(wan_bytes_per_s: float = 1e4) -> EmulatedLinks:
    """An edge that two devices have pinged."""
    topology = Topology(uplink=link(1e4, 0.01), wan=link(wan_bytes_per_s, 0.02))
    links = EmulatedLinks(NodeConfig(name="edge", tier="edge", topology=topology))
    for peer in (b"device", b"device-1"):
        links.note_message(received(Ping(sequence=1), at_s=0.5, peer=peer))
    return links


def send(target: Source, peer: bytes = b"", num_bytes: int = 0, client: int = 0) -> Send:
    return Send(
        target=target,
        peer=peer,
        message=Leaving(),
        num_bytes=num_bytes,
        request_id=make_local_id(client, 1),
    )


def test_each_peer_has_the_link_of_its_kind_and_clients_have_none() -> None:
    links = edge_links()
    arrivals_s = [
        links.schedule_arrival_s(send("down", peer), 1.0) for peer in (b"device", b"client")
    ]
    assert arrivals_s == pytest.approx([1.01, 1.0])
    assert links.schedule_arrival_s(send("controller"), 1.0) == 1.0


def test_a_cloud_needs_the_trace_of_an_uplink_only_for_the_direct_route() -> None:
    missing = LinkConfig(down_rate=TraceRate(path="missing.csv"))
    EmulatedLinks(NodeConfig(name="cloud", tier="cloud", topology=Topology(uplink=missing)))
    with pytest.raises(InvalidConfig, match=r"missing\.csv"):
        EmulatedLinks(
            NodeConfig(name="cloud", tier="cloud", topology=Topology(cloud_uplink=missing))
        )


def test_a_heartbeat_waits_behind_a_payload_but_the_start_of_an_episode_does_not() -> None:
    links = edge_links()
    assert links.schedule_arrival_s(send("up", num_bytes=10_000), 1.0) == pytest.approx(2.02)
    assert links.schedule_arrival_s(send("up"), 1.1) == pytest.approx(2.03)
    assert (
        links.schedule_arrival_s(
            Send(target="up", message=StartEpisode(seed=1, starts_in_s=0.5)), 1.1
        )
        == 1.1
    )
    assert (
        links.schedule_arrival_s(
            Send(target="down", peer=b"device", message=EpisodeStarted(seed=1)), 1.1
        )
        == 1.1
    )


def test_an_episode_empties_only_the_link_of_its_own_device() -> None:
    links = edge_links()
    for peer in (b"device", b"device-1"):
        links.schedule_arrival_s(send("down", peer, 10_000), 1.0)
    links.restart(RestartLinks(client=0, seed=5, zero_s=1.5, downstream=b"device"))
    assert [
        links.schedule_arrival_s(send("down", peer, 10_000), 1.1)
        for peer in (b"device", b"device-1")
    ] == pytest.approx([2.11, 3.01])


@pytest.mark.parametrize(
    ("bytes_per_s", "num_bytes", "is_moving"),
    [(1e4, 10_000, True), (1e6, 10_000, False), (1.0, 10_000, False)],
)
def test_a_slow_payload_shows_that_it_moves_unless_there_is_an_outage(
    bytes_per_s: float, num_bytes: int, *, is_moving: bool
) -> None:
    links = edge_links(bytes_per_s)
    links.schedule_arrival_s(send("up", num_bytes=num_bytes), 1.0)
    assert len(links.report_moving([Peer(Connection(0.1, 0.32))], 1.5)) == is_moving
