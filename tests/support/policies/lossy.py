"""A model with measured lossy options, and scenarios that allow some."""

from __future__ import annotations

from msgspec.structs import replace

from drlctl.envs.scenario import Scenario, load_scenario
from drlctl.runtime.artifacts.losses import Evidence
from tests.support.core.machines import decision, tiny_manifest

FULL = replace(
    tiny_manifest().variants["fp32"], accuracy=dict.fromkeys(("validation", "test"), (0.5, 1.0))
)
EVIDENCE = Evidence(
    techniques=("int8",), num_examples=600, num_changed=0, saved_time=0.9, saved_traffic=0
)
OWN = replace(
    tiny_manifest(),
    variants={"fp32": FULL, "int8": replace(FULL, stage_reference_s=(0.001,) * 3)},
    evidence={"int8": EVIDENCE},
)
"""A user's model whose int8 is tempting: ten times as fast, and as accurate."""
EXACT = decision((3, 3))
INT8 = replace(EXACT, variant="int8")


def scenario_of(settings: list[str]) -> Scenario:
    return load_scenario("local", settings=settings)
