"""Tests of the notices about what the simulators do not model."""

from __future__ import annotations

from typing import Any

import pytest

from drlctl.envs.inputs import InputsConfig
from drlctl.envs.lossy import LossyConfig
from drlctl.envs.scenario import Scenario, list_shipped_scenarios, load_scenario
from drlctl.envs.simulation.supported import (
    describe_training_gaps,
    describe_unmodelled,
    list_event_driven_features,
    list_unmodelled,
)
from drlctl.envs.workload import BackgroundConfig, WorkloadConfig
from drlctl.runtime.core.topology import TierConfig, Topology
from drlctl.runtime.inference.batching import BatchingConfig
from drlctl.runtime.inference.cache import CacheConfig
from drlctl.runtime.inference.filter import FilterConfig
from drlctl.runtime.inference.tenancy import TenancyConfig, TenantConfig

WATCHED = WorkloadConfig(inputs=InputsConfig(stream="camera"))
TWO = TenancyConfig(tenants=(TenantConfig(name="a"), TenantConfig(name="b")))
NEIGHBOURS = BackgroundConfig(rate_per_s=5.0)
RARE_BURSTS = BackgroundConfig(burst_rate_per_s=0.5)

BY_EVENTS: tuple[tuple[dict[str, Any], str], ...] = (
    ({"topology": Topology(device=TierConfig(cache=CacheConfig()))}, "device.cache"),
    ({"topology": Topology(edge=TierConfig(cache=CacheConfig()))}, "edge.cache"),
    ({"topology": Topology(cloud=TierConfig(cache=CacheConfig()))}, "cloud.cache"),
    (
        {"topology": Topology(device=TierConfig(filter=FilterConfig())), "workload": WATCHED},
        "device.filter",
    ),
    ({"topology": Topology(edge=TierConfig(tenancy=TWO))}, "edge.tenancy"),
    (
        {"topology": Topology(edge=TierConfig(tenancy=TenancyConfig(admission=False)))},
        "edge.tenancy",
    ),
    (
        {"topology": Topology(cloud=TierConfig(batching=BatchingConfig(max_batch=2)))},
        "cloud.batching",
    ),
    ({"topology": Topology(device=TierConfig(max_waiting=8))}, "device.max_waiting"),
    (
        {
            "topology": Topology(edge=TierConfig(max_waiting=40), max_in_flight=32),
            "background": NEIGHBOURS,
        },
        "edge.max_waiting",
    ),
    (
        {
            "topology": Topology(edge=TierConfig(max_waiting=40), max_in_flight=32),
            "background": RARE_BURSTS,
        },
        "edge.max_waiting",
    ),
)

NOT_MODELLED: tuple[tuple[dict[str, Any], str], ...] = (
    (
        {"workload": WorkloadConfig(inputs=InputsConfig(perturbation="noise"))},
        "workload.inputs.perturbation",
    ),
    ({"codecs": ("int8",)}, "codecs"),
    (
        {"workload": WorkloadConfig(soft_slo=True), "lossy": LossyConfig(under_pressure=("all",))},
        "lossy.under_pressure",
    ),
)

KNOWN: tuple[dict[str, Any], ...] = (
    {"topology": Topology(device=TierConfig(filter=FilterConfig()))},  # frames of no stream
    {
        "topology": Topology(
            edge=TierConfig(
                tenancy=TenancyConfig(tenants=(TenantConfig(name="us", weight=2.0),), credit_s=1.0)
            )
        )
    },
    {"topology": Topology(edge=TierConfig(max_waiting=40), max_in_flight=32)},
    {"topology": Topology(edge=TierConfig(batching=BatchingConfig(max_hold_s=0.1)))},
    {"codecs": ("identity+zstd",)},
    {"workload": WorkloadConfig(soft_slo=True)},
    {"lossy": LossyConfig(always=("all", "confident-exits"))},
)


@pytest.mark.parametrize(("changes", "key"), BY_EVENTS)
def test_keys_that_need_events_are_named(changes: dict[str, Any], key: str) -> None:
    """The notice names the key that needs the event-driven simulator."""
    scenario = Scenario(name="any", **changes)
    texts = list_event_driven_features(scenario)
    assert [text.split(" (")[0] for text in texts] == [key]
    assert list_unmodelled(scenario) == ()
    assert describe_training_gaps(scenario) == [
        f"training uses the slower event-driven simulator because of {texts[0]}"
    ]


@pytest.mark.parametrize(("changes", "key"), NOT_MODELLED)
def test_keys_that_are_not_modelled_are_named(changes: dict[str, Any], key: str) -> None:
    """The notice names each key that neither simulator models."""
    scenario = Scenario(name="any", **changes)
    texts = list_unmodelled(scenario)
    assert [text.split(" (")[0] for text in texts] == [key]
    assert (
        describe_training_gaps(scenario)[-1]
        == describe_unmodelled(texts)[0]
        == f"not modelled by the simulator: {texts[0]}"
    )


@pytest.mark.parametrize("changes", KNOWN)
def test_modelled_keys_are_not_named(changes: dict[str, Any]) -> None:
    """There is no notice about modelled keys, or about keys without effect."""
    scenario = Scenario(name="any", **changes)
    assert describe_training_gaps(scenario) == []


@pytest.mark.parametrize("name", sorted({*list_shipped_scenarios()} - {"camera"}))
def test_shipped_scenarios_are_modelled(name: str) -> None:
    """The simulators model everything in the shipped scenarios.

    Only the audits of `camera` are not.
    """
    assert describe_training_gaps(load_scenario(name)) == []
