"""The section [lossy]: what it allows, and how the keys of 0.3.0 become its keys."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from drlctl.envs.lossy import LossyConfig
from drlctl.runtime.artifacts.losses import Evidence
from drlctl.runtime.messages import Decision
from tests.support.envs.profiles import make_profile


def measured(technique: str, num_changed: int) -> Evidence:
    return Evidence(
        techniques=(technique,),
        num_examples=1000,
        num_changed=num_changed,
        saved_time=0.5,
        saved_traffic=0,
    )


MODEL = replace(
    make_profile(), evidence={"int8": measured("int8", 2), "exit 0": measured("exits", 200)}
)
EXACT = Decision(model=MODEL.model, variant="fp32", cuts=(0, 0), exit=2)
CHOICES = (
    replace(EXACT, variant="int8"),
    replace(EXACT, exit=0),
    replace(EXACT, first=("fp32", 0)),
)
UNMEASURED = (
    replace(EXACT, variant="int8", exit=0),
    replace(EXACT, codec="webp30"),
    replace(EXACT, first=("int8", 0)),
)


@pytest.mark.parametrize(
    ("fields", "levels"),
    [
        ({}, "FORBIDDEN FORBIDDEN FORBIDDEN"),
        ({"always": ("all",)}, "NAMED NAMED FORBIDDEN"),
        ({"always": ("int8",), "under_pressure": ("all",)}, "NAMED DEGRADED FORBIDDEN"),
        ({"under_pressure": ("exits",)}, "FORBIDDEN DEGRADED FORBIDDEN"),
        ({"agreement": 0.99}, "NAMED FORBIDDEN NAMED"),
        ({"agreement": 0.999, "always": ("int8",)}, "FORBIDDEN FORBIDDEN FORBIDDEN"),
        ({"agreement": 0.99, "under_pressure": ("all",)}, "DEGRADED DEGRADED DEGRADED"),
        (
            {"agreement": 0.99, "always": ("all",), "under_pressure": ("all",)},
            "NAMED DEGRADED NAMED",
        ),
    ],
)
def test_the_levels_of_a_good_variant_a_poor_exit_and_its_cascade(
    fields: dict[str, Any], levels: str
) -> None:
    allowance = LossyConfig(**fields).allowance
    assert [allowance.classify(MODEL, choice).name for choice in CHOICES] == levels.split()
    assert not any(allowance.allows(MODEL, choice) for choice in UNMEASURED)
