"""Tests of the configuration of several edges and peer offloading."""

from __future__ import annotations

import tomllib

import pytest

from drlctl.runtime.config import decode_config
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.node.build import Equipment, build_machine
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.emulation import EmulatedLinks
from drlctl.runtime.node.server import ServerMachine
from drlctl.runtime.protocol.events import Send
from drlctl.runtime.protocol.identity import HostedModels
from drlctl.runtime.protocol.peers.handover import HandoverConfig
from drlctl.runtime.topology import Topology
from tests.runtime.protocol_helpers import tick, tiny_manifest

GOOD = """
num_edges = 2
[neighbour]
delay_s = 0.002
rate = { kind = "constant", bytes_per_s = 1e7 }
[edge.handover]
margin_s = 0.01
"""


def topology(text: str) -> Topology:
    """A topology from TOML."""
    return decode_config(tomllib.loads(text), Topology, "topology")


def test_default_is_one_edge_that_does_all_itself() -> None:
    """By default, there is one edge without neighbours."""
    assert (Topology().num_edges, Topology().edge.handover) == (1, None)
    assert Topology().emulation_notice() == []


def test_a_file_switches_it_on_and_the_notice_says_so() -> None:
    """A table turns offloading on, and the notice mentions the emulated link."""
    shared = topology(GOOD)
    assert (shared.num_edges, shared.neighbour.delay_s, shared.edge.handover) == (2, 0.002, HandoverConfig(margin_s=0.01))
    lines = shared.emulation_notice()
    assert any(line.startswith("neighbour: EMULATED") for line in lines)
    assert topology("num_edges = 2\n[edge.handover]").edge.handover == HandoverConfig()


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ("num_edges = 2", "num_edges = 1", "set num_edges to 2 or more"),
        ("num_edges = 2", "num_edges = 99", r"<= 16 .*num_edges`, got 99"),
        ("margin_s = 0.01", "margin_s = -1.0", r">= 0\.0 .*margin_s`, got -1\.0"),
        ("margin_s = 0.01", "margin = 0.01", "allowed: margin_s"),
        ("[edge.handover]", "[device.handover]", "only edges hand work over"),
        ("[edge.handover]", "[cloud.handover]", "only edges hand work over"),
    ],
)
def test_a_mistake_is_named(old: str, new: str, words: str) -> None:
    """The error has the key, the given value and the allowed ones."""
    with pytest.raises(InvalidConfig, match=words):
        topology(GOOD.replace(old, new))


@pytest.mark.parametrize(("tier", "neighbours", "words"), [("cloud", ("a",), "only edges"), ("edge", ("a", "a"), "different addresses")])
def test_a_nodes_neighbours_are_other_edges(tier: str, neighbours: tuple[str, ...], words: str) -> None:
    """Only edges have neighbours, each with a different address."""
    with pytest.raises(InvalidConfig, match=words):
        NodeConfig(name="x", tier=tier, model_dirs=(), neighbours=neighbours)  # type: ignore[arg-type]


def test_an_edge_pings_each_of_its_neighbours_over_the_neighbour_link() -> None:
    """An edge sends pings to all configured neighbours, delayed as their link."""
    config = NodeConfig(name="edge", tier="edge", neighbours=("tcp://a:1", "tcp://b:2"), topology=topology(GOOD))
    machine = build_machine(config, Equipment(models=HostedModels([tiny_manifest()])))
    assert isinstance(machine, ServerMachine)
    pings = [item for item in machine.handle(tick(1.0)) if isinstance(item, Send)]
    assert [(ping.target, ping.peer) for ping in pings] == [("neighbour", b"tcp://a:1"), ("neighbour", b"tcp://b:2")]
    assert [EmulatedLinks(config).arrives_at_s(ping, 1.0) for ping in pings] == pytest.approx([1.002, 1.002], abs=1e-4)
