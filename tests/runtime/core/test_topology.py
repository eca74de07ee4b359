"""Tests of the configuration of caches and filters."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from drlctl.runtime.config.parsing import decode_config
from drlctl.runtime.core.topology import (
    DeviceGroup,
    EdgeGroup,
    LinkConfig,
    Topology,
    strip_emulation,
)
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.inference.cache import CacheConfig
from drlctl.runtime.inference.filter import FilterConfig


def test_a_scenario_switches_reuse_with_a_table() -> None:
    """A table turns a cache or the device's filter on, and an empty table uses the defaults."""
    data = {
        "device": {"cache": {"max_bytes": 1000}, "filter": {"threshold": 3.0}},
        "edge": {"cache": {}},
        "cloud": {"cache": {"ttl_s": 5.0}},
    }
    topology = decode_config(data, Topology, "test")
    assert topology.device.cache == CacheConfig(max_bytes=1000)
    assert topology.device.filter == FilterConfig(threshold=3.0)
    assert (topology.edge.cache, topology.cloud.cache) == (CacheConfig(), CacheConfig(ttl_s=5.0))
    assert topology.strip_reuse() == Topology()
    assert (Topology().device.cache, Topology().device.filter) == (None, None)


@pytest.mark.parametrize(
    ("data", "words"),
    [
        (
            {"device": {"cache": {"max_byte": 1}}},
            ["max_byte", "$.device.cache", "allowed: max_bytes, ttl_s, max_distance"],
        ),
        ({"device": {"cache": {"ttl_s": 0.0}}}, ["> 0", "$.device.cache.ttl_s", "got 0.0"]),
        ({"device": {"cache": {"ttl_s": "long"}}}, ["float", "$.device.cache.ttl_s"]),
        ({"device": {"filter": {"measure": "hash"}}}, ["hash", "$.device.filter.measure"]),
        (
            {"device": {"filter": {"threshold": -1.0}}},
            [">= 0", "$.device.filter.threshold", "got -1.0"],
        ),
        ({"edge": {"filter": {}}}, ["edge.filter", "only the device"]),
        (
            {"uplink": {"rate": {"kind": "celular"}}},
            ["'celular'", "mean 'cellular'", "allowed: constant, cellular, trace"],
        ),
    ],
)
def test_a_mistake_is_named_with_its_key_and_what_is_allowed(
    data: dict[str, object], words: list[str]
) -> None:
    """The error has the key, the given value and the allowed ones."""
    with pytest.raises(InvalidConfig) as caught:
        decode_config(data, Topology, "test")
    assert all(word in str(caught.value) for word in words), str(caught.value)


@pytest.mark.parametrize(
    ("data", "words"),
    [
        ({"num_devices": 4097}, "<= 4096"),
        ({"num_edges": 17}, "<= 16"),
        ({"num_edges": 2, "edges": {"rack": {"count": 3}}}, "names 3 nodes"),
        ({"devices": {"Pi": {}}}, "small letters"),
        ({"edges": {"cloud": {}}}, "is taken"),
        ({"devices": {"pi": {"edges": ["rack"]}}}, "expected distinct names"),
        ({"devices": {"pi": {"edges": ["edge", "edge"]}}}, "expected distinct names"),
    ],
)
def test_impossible_nodes_are_refused(data: dict[str, object], words: str) -> None:
    with pytest.raises(InvalidConfig, match=words):
        decode_config(data, Topology, "test")


def test_named_nodes_have_their_own_servers_and_links() -> None:
    cell, wan, direct = (LinkConfig(delay_s=delay_s) for delay_s in (0.1, 0.2, 0.3))
    devices = {"pi": DeviceGroup(count=4, per_cell=2, uplink=cell, edges=("a", "a-1"))}
    edges = {"a": EdgeGroup(count=3, wan=wan, cores=5)}
    topology = Topology(devices=devices, edges=edges, cloud_uplink=direct)
    assert topology.list_servers("pi-3", 3) == ("a-1", "a", "cloud")
    assert replace(topology, routing="home").list_servers("pi-3", 3) == ("a-1",)
    assert topology.get_uplink("pi-3", "a") == ("uplink:pi-2", cell)
    assert topology.get_uplink("pi-3", "cloud") == ("uplink:pi-3:cloud", direct)
    assert topology.get_wan("a-1") == ("wan:a-1", wan)
    assert (topology.get_machine("edge", "a-2").cores, topology.num_devices) == (5, 4)
    assert len(topology.describe_emulation()) == 3
    assert strip_emulation(topology).describe_emulation() == []
    assert topology.silence_s == pytest.approx(0.32)
