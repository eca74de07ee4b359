"""The colours of figures: one meaning each, told apart by colour-blind readers."""

from __future__ import annotations

import itertools

import numpy as np
import pytest

from drlctl.agents.heuristics import HEURISTICS
from drlctl.agents.tuning.rules import TUNED
from drlctl.experiments.compare.report.gains import RIVALS
from drlctl.experiments.compare.report.summary import CLAIRVOYANT
from drlctl.experiments.output import palette

FAMILIES = {
    "policies": (palette.LEARNED, *palette.POLICIES.values(), *palette.OTHER_POLICIES),
    "places": tuple(palette.PLACES.values()),
}
VISION = {
    "normal": np.eye(3),
    "protanopia": [
        [0.152286, 1.052583, -0.204868],
        [0.114503, 0.786281, 0.099216],
        [-0.003882, -0.048116, 1.051998],
    ],
    "deuteranopia": [
        [0.367322, 0.860646, -0.227968],
        [0.280085, 0.672501, 0.047413],
        [-0.011820, 0.042940, 0.968881],
    ],
}
"""Of linear RGB. Source: Machado, Oliveira, Fernandes, IEEE TVCG 15(6), 2009, severity 1."""
TO_CONES = [
    [0.41222147, 0.53633254, 0.05144599],
    [0.21190350, 0.68069955, 0.10739696],
    [0.08830246, 0.28171884, 0.62997870],
]
TO_LAB = [
    [0.21045426, 0.79361779, -0.00407205],
    [1.97799850, -2.42859221, 0.45059371],
    [0.02590404, 0.78277177, -0.80867577],
]
"""Oklab. Source: Ottosson, "A perceptual color space for image processing", 2020."""


def appearance(shade: str, vision: str = "normal") -> np.ndarray:
    """Lightness 0..100 and two colour axes as a reader sees them."""
    encoded = np.array(list(bytes.fromhex(shade[1:]))) / 255
    linear = np.where(encoded <= 0.04045, encoded / 12.92, ((encoded + 0.055) / 1.055) ** 2.4)
    seen: np.ndarray = (
        100
        * np.array(TO_LAB)
        @ np.cbrt(np.array(TO_CONES) @ np.clip(np.array(VISION[vision]) @ linear, 0, 1))
    )
    return seen


def distance(left: str, right: str, vision: str = "normal") -> float:
    return float(np.linalg.norm(appearance(left, vision) - appearance(right, vision)))


def test_no_colour_has_two_meanings() -> None:
    """Neither within a family nor across."""
    every = [shade for family in FAMILIES.values() for shade in family]
    assert len(set(every)) == len(every)


def test_each_policy_has_its_own_colour_and_a_built_in_one_keeps_it() -> None:
    built_in = {*HEURISTICS, *TUNED, *RIVALS, CLAIRVOYANT}
    names = [*built_in, "learned", *(f"greedy, tau {tau}" for tau in range(20))]
    colours = {name: palette.choose_policy_colour(name, names, "learned") for name in names}
    assert len(set(colours.values())) == len(names)
    assert all(palette.choose_policy_colour(name, [], None) == colours[name] for name in built_in)
    assert min(distance(*pair) for pair in itertools.combinations(FAMILIES["policies"], 2)) > 7


@pytest.mark.parametrize("vision", VISION)
def test_colour_blind_readers_tell_policies_apart(vision: str) -> None:
    """The main policies; dashes and labels tell the others."""
    shipped = (palette.LEARNED, *palette.MAIN_POLICIES.values())
    assert min(distance(*pair, vision) for pair in itertools.combinations(shipped, 2)) > 7


def test_parts_of_a_bar_differ_in_grey() -> None:
    """From dark to light, in the order in which they are stacked."""
    lightness = np.array([appearance(shade)[0] for shade in FAMILIES["places"]])
    assert (np.diff(lightness) > 8).all()
