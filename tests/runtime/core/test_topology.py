"""Tests of the configuration of caches and filters."""

from __future__ import annotations

import pytest

from drlctl.runtime.config.parsing import decode_config
from drlctl.runtime.core.topology import Topology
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
