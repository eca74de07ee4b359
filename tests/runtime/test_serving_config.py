"""Tests of the configuration of tenants and batching."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest

from drlctl.runtime.config import decode_config
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.inference.batch_cost import find_fixed_fractions
from drlctl.runtime.inference.batching import NO_BATCHING, BatchingConfig
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.tenancy import ONE_TENANT
from drlctl.runtime.topology import TierConfig, Topology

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
        assert (tier.tenancy, tier.batching) == (ONE_TENANT, NO_BATCHING)
    assert Topology().describe_emulation() == []


def test_a_file_switches_them_on() -> None:
    """Tables turn tenants and batching on, and the notice marks modelled batch times."""
    edge = topology(GOOD).edge
    assert [(tenant.name, tenant.weight) for tenant in edge.tenancy.tenants] == [("quiet", 2.0), ("noisy", 1.0)]
    assert edge.batching.max_batch == 8
    assert any("MODELLED, 30%" in line for line in topology(GOOD).describe_emulation())


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ("max_batch = 8", "max_batch = 0", r">= 1 .*max_batch`, got 0"),
        ("max_batch = 8", "largest = 8", "allowed: max_batch, max_hold_s, max_stretch_s, fixed_fraction"),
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


def test_cost_of_batches_is_as_configured_or_measured(digits_model: Path) -> None:
    """The fixed fraction is measured only if batching is on and the configuration has none."""
    engine = Engine(digits_model)
    assert find_fixed_fractions(engine, NO_BATCHING) == {}
    assert find_fixed_fractions(engine, BatchingConfig(max_batch=4, fixed_fraction=0.3)) == dict.fromkeys(engine.manifest.variants, 0.3)
    measured = find_fixed_fractions(engine, TierConfig(batching=BatchingConfig(max_batch=4)).batching)
    assert measured.keys() == engine.manifest.variants.keys()
    assert all(0 <= share <= 1 for share in measured.values())
