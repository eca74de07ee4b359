"""Scenarios with result caches and frame filters, for tests."""

from __future__ import annotations

import msgspec
import numpy as np

from drlctl.envs.inputs import InputsConfig
from drlctl.envs.scenario import Scenario
from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.core.topology import TierConfig
from drlctl.runtime.profiling.profile import Profile
from tests.support.envs.busy import busy_scenario
from tests.support.envs.profiles import NUM_EXAMPLES, make_rich_profile, with_techniques

LOOKUP_S = 0.0007
THUMBNAIL_S = 0.0004
EDGE_LOOKUP_S, EDGE_LOOKUP_S_PER_BYTE = 0.0003, 2e-8


def reusing(
    inputs: InputsConfig, device: dict[str, object], edge: dict[str, object]
) -> tuple[Scenario, Profile]:
    """The busy scenario with these inputs and changed tiers, and its profile."""
    scenario = with_techniques(busy_scenario())
    topology = scenario.topology

    def tier(config: TierConfig, changes: dict[str, object]) -> TierConfig:
        return msgspec.structs.replace(config, **changes)

    scenario = msgspec.structs.replace(
        scenario,
        topology=msgspec.structs.replace(
            topology, device=tier(topology.device, device), edge=tier(topology.edge, edge)
        ),
        workload=msgspec.structs.replace(scenario.workload, inputs=inputs),
    )
    profile = msgspec.structs.replace(
        make_rich_profile(scenario),
        lookup_s=LOOKUP_S,
        thumbnail_s=THUMBNAIL_S,
        edge_lookup_s=EDGE_LOOKUP_S,
        edge_lookup_s_per_byte=EDGE_LOOKUP_S_PER_BYTE,
    )
    return scenario, profile


def make_examples() -> Examples:
    """64 x 64 images of random rectangles in ten classes, as many as hand-made profiles have
    examples.
    """
    rng = np.random.default_rng(5)
    coarse = rng.integers(0, 256, size=(NUM_EXAMPLES, 1, 1, 8, 8), dtype=np.uint8)
    return Examples(
        images=coarse.repeat(8, axis=-2).repeat(8, axis=-1),
        labels=rng.integers(10, size=NUM_EXAMPLES),
    )
