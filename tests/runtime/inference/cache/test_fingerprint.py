"""Tests of the sketches of inputs."""

from __future__ import annotations

import numpy as np
import pytest

from drlctl.runtime.errors import InvalidTensor
from drlctl.runtime.inference.fingerprint import SKETCH_BITS, Sketcher
from drlctl.runtime.messages import TensorSpec

IMAGE = TensorSpec(shape=(1, 1, 64, 64), dtype="uint8")


def image(seed: int) -> np.ndarray:
    return np.random.default_rng(seed).integers(0, 256, IMAGE.shape).astype(np.uint8)


def differing_bits(left: bytes | None, right: bytes | None) -> int:
    assert left is not None
    assert right is not None
    return (int.from_bytes(left, "big") ^ int.from_bytes(right, "big")).bit_count()


def test_sketch_bits_are_the_signs_of_projections() -> None:
    """Each bit of a sketch is the sign of the centred input's projection on a seeded direction."""
    values = np.array([3.0, -1.0, 0.0, 2.0], dtype=np.float32)
    directions = np.random.default_rng(0).standard_normal((4, SKETCH_BITS), dtype=np.float32)
    expected = np.packbits((values - 1.0) @ directions > 0).tobytes()
    assert Sketcher([TensorSpec(shape=(4,), dtype="float32")]).sketch([values]) == expected


@pytest.mark.parametrize("degrees", [10, 45, 90])
def test_differing_bits_measure_the_angle(degrees: int) -> None:
    """The share of differing bits estimates the angle between two inputs, over 180 degrees."""
    radians = np.deg2rad(degrees)
    first = np.array([1, -1, 0, 0], dtype=np.float32)
    second = np.cos(radians) * first + np.sin(radians) * np.array([0, 0, 1, -1], dtype=np.float32)
    sketcher = Sketcher([TensorSpec(shape=(4,), dtype="float32")])
    share = (
        differing_bits(sketcher.sketch([first]), sketcher.sketch([second.astype(np.float32)]))
        / SKETCH_BITS
    )
    expected = degrees / 180
    assert share == pytest.approx(
        expected, abs=4 * np.sqrt(expected * (1 - expected) / SKETCH_BITS)
    )


def test_brightness_and_contrast_do_not_change_a_sketch() -> None:
    """Brightness and contrast change a sketch by at most one bit."""
    sketcher = Sketcher([TensorSpec(shape=(1, 1, 64, 64), dtype="float32")])
    base = image(3).astype(np.float32)
    assert differing_bits(sketcher.sketch([base]), sketcher.sketch([base * 0.5 + 40])) <= 1


def test_noise_moves_a_sketch_less_than_another_image_does() -> None:
    """Noise changes a sketch much less than another image does."""
    sketcher = Sketcher([IMAGE])
    base = image(4)
    noisy = np.clip(base + np.random.default_rng(0).normal(0, 12, base.shape), 0, 255).astype(
        np.uint8
    )
    near, far = (
        differing_bits(sketcher.sketch([base]), sketcher.sketch([noisy])),
        differing_bits(sketcher.sketch([base]), sketcher.sketch([image(5)])),
    )
    assert near < 30 < far


@pytest.mark.parametrize("value", [0.0, 7.0, np.nan, np.inf, 3e38])
def test_inputs_without_a_direction_have_no_sketch(value: float) -> None:
    """Constant inputs, and those that are not finite or overflow, have no sketch."""
    sketcher = Sketcher([TensorSpec(shape=(1, 1, 20, 20), dtype="float32")])
    assert sketcher.sketch([np.full((1, 1, 20, 20), value, dtype=np.float32)]) is None


def test_foreign_shapes_are_refused() -> None:
    """Inputs of another shape are refused."""
    with pytest.raises(InvalidTensor, match="expected tensors of shapes"):
        Sketcher([IMAGE]).sketch([image(1)[0]])
