"""Tests of the configuration of tenants and batching."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest

from drlctl.runtime.config.parsing import decode_config
from drlctl.runtime.core.topology import Topology
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.inference.batch_cost import measure_engine_batches
from drlctl.runtime.inference.batching import DEFAULT_BATCHING
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.tenancy import ONE_TENANT

GOOD = """
[edge]
full_model_s = 0.02
[edge.batching]
max_batch = 8
fixed_fraction = 0.3
[edge.tenancy]
admission = true
[[edge.tenancy.tenants]]
name = "quiet"
weight = 2.0
[[edge.tenancy.tenants]]
name = "noisy"
rate_requests_per_s = 10.0
burst_requests = 5.0
"""


def topology(text: str) -> Topology:
    """A topology from TOML."""
    return decode_config(tomllib.loads(text), Topology, "topology")


def test_default_is_one_tenant_and_no_batches() -> None:
    """By default, there is one tenant and no batching."""
    for tier in (Topology().device, Topology().edge, Topology().cloud):
        assert (tier.tenancy, tier.batching) == (ONE_TENANT, DEFAULT_BATCHING)
    assert Topology().describe_emulation() == []


def test_a_file_switches_them_on() -> None:
    """Tables turn tenants and batching on, and the notice marks modelled batch times."""
    edge = topology(GOOD).edge
    assert [(tenant.name, tenant.weight) for tenant in edge.tenancy.tenants] == [
        ("quiet", 2.0),
        ("noisy", 1.0),
    ]
    assert edge.batching.max_batch == 8
    assert any("MODELLED, 30%" in line for line in topology(GOOD).describe_emulation())


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ("max_batch = 8", "max_batch = 0", r">= 1 .*max_batch`, got 0"),
        (
            "max_batch = 8",
            "largest = 8",
            "allowed: max_batch, max_hold_s, max_stretch_s, fixed_fraction",
        ),
        ("fixed_fraction = 0.3", "fixed_fraction = 1.5", r"<= 1\.0 .*fixed_fraction`, got 1\.5"),
        ("weight = 2.0", "share = 2.0", "allowed: name, weight"),
        ("weight = 2.0", "weight = -1.0", r"> 0\.0 .*tenants\[0\]\.weight`, got -1\.0"),
        ("burst_requests = 5.0", "", "come together"),
        ('name = "noisy"', 'name = "quiet"', "different names for all"),
    ],
)
def test_mistakes_name_the_key(old: str, new: str, words: str) -> None:
    """The error has the key, the given value and the allowed ones."""
    with pytest.raises(InvalidConfig, match=words) as raised:
        topology(GOOD.replace(old, new, 1))
    assert "edge" in str(raised.value)


@pytest.mark.parametrize("max_batch", [1, 6])
def test_batches_are_measured_up_to_the_configured_size(digits_model: Path, max_batch: int) -> None:
    assert measure_engine_batches(Engine(digits_model), "fp32", max_batch).max_batch == max_batch
