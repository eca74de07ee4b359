"""The section [lossy]: what it allows, and how the keys of 0.3.0 become its keys."""

from __future__ import annotations

import tomllib
from typing import Any

import pytest
from msgspec.structs import replace

from drlctl.envs.lossy import RENAMED_KEYS, LossyConfig, translate_renamed_keys
from drlctl.envs.scenario import load_scenario
from drlctl.runtime.artifacts.losses import Evidence
from drlctl.runtime.errors import InvalidConfig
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


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (
            "goals = {degrade = true, max_degraded = 0.2}",
            "lossy = {under_pressure = ['all'], max_share = 0.2}",
        ),
        (
            "goals = {degrade = false, in_time = 0.9}",
            "goals.in_time = 0.9\nlossy.under_pressure = []",
        ),
        (
            "workload.allow_lossy = ['int8']\ntechniques.cascade_below = 0.8",
            "lossy = {always = ['int8'], agreement = 0.99}",
        ),
        ("techniques.cascade_below = 0.8", ""),
        ("techniques.early_exit = true", "lossy.always = ['confident-exits']"),
        (
            "techniques = {codecs = ['identity', 'fp16'], picture_codecs = ['jpeg50']}",
            "codecs = ['fp16', 'jpeg50']",
        ),
    ],
)
def test_files_of_0_3_0_are_translated(old: str, new: str) -> None:
    own = {"model": "mine"}
    assert translate_renamed_keys(tomllib.loads(old) | own) == tomllib.loads(new) | own


@pytest.mark.parametrize(("table", "key"), RENAMED_KEYS)
def test_an_old_key_on_the_command_line_names_its_successor(table: str, key: str) -> None:
    with pytest.raises(InvalidConfig, match=RENAMED_KEYS[table, key]):
        load_scenario("local", settings=[f"{table}.{key}=1"])
