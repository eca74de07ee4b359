"""Tests of a segmenter's class for each pixel."""

from __future__ import annotations

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.inference.class_maps import describe_class_map, has_class_map, read_class_map
from drlctl.runtime.inference.quality import make_prediction_kind
from drlctl.runtime.transport.codecs.raw import make_tensor_spec
from tests.support.models.segmenters import make_segmenter_manifest


def draw_logits(shape: tuple[int, ...], dtype: str = "float32") -> np.ndarray:
    """They have many ties, and some infinities."""
    values = [-np.inf, -1.0, -0.0, 0.0, 1.0, 2.0, 3.0, np.inf]
    return np.random.default_rng(0).choice(values, shape).astype(dtype)


def describe(output: np.ndarray, num_classes: int = 0) -> Manifest:
    """A segmenter for inputs of 64 x 32 pixels."""
    manifest = make_segmenter_manifest(make_tensor_spec(output))
    return replace(manifest, classes=tuple(map(str, range(num_classes))))


@pytest.mark.parametrize(
    ("shape", "num_classes", "axis", "dtype"),
    [
        ((1, 5, 32, 64), 0, 1, "uint8"),
        ((1, 32, 64, 5), 0, 3, "uint8"),
        ((1, 150, 8, 16), 0, 1, "uint8"),
        ((1, 8, 16, 150), 0, 3, "uint8"),
        ((1, 8, 8, 16), 16, 3, "uint8"),
        ((1, 4, 8, 16), 0, 1, "uint8"),
        ((1, 256, 8, 16), 0, 1, "uint8"),
        ((1, 300, 8, 16), 0, 1, "uint16"),
    ],
)
def test_it_equals_the_argmax_of_the_logits(
    shape: tuple[int, ...], num_classes: int, axis: int, dtype: str
) -> None:
    logits = draw_logits(shape)
    np.moveaxis(logits, axis, -1)[0, 0, 0] = np.arange(shape[axis])  # the last class wins here
    manifest = describe(logits, num_classes)
    class_map = read_class_map(manifest, [logits])

    np.testing.assert_array_equal(class_map, logits.argmax(axis).astype(dtype), strict=True)
    assert make_tensor_spec(class_map) == describe_class_map(manifest)
    assert read_class_map(manifest, [class_map]) is class_map
    summarise = make_prediction_kind(manifest).summarise
    np.testing.assert_array_equal(summarise([logits]), class_map.reshape(-1))
    np.testing.assert_array_equal(summarise([class_map]), class_map.reshape(-1))


@pytest.mark.parametrize(("lowest", "dtype"), [(0, "uint8"), (-1, "int16")])
@pytest.mark.parametrize("shape", [(1, 32, 64), (1, 1, 32, 64)])
def test_a_networks_own_classes_are_narrowed(
    shape: tuple[int, ...], lowest: int, dtype: str
) -> None:
    classes = np.random.default_rng(0).integers(lowest, 200, shape)
    manifest = describe(classes)
    assert manifest.is_segmenter
    expected = classes.reshape(1, 32, 64).astype(dtype)
    np.testing.assert_array_equal(read_class_map(manifest, [classes]), expected, strict=True)


@pytest.mark.parametrize("shape", [(1, 1, 32, 64), (1, 32, 64, 1), (1, 32, 64)])
def test_a_mask_keeps_its_values(shape: tuple[int, ...]) -> None:
    assert not describe(draw_logits(shape)).is_segmenter


def test_a_device_accepts_a_map_or_logits_but_nothing_broken() -> None:
    logits = draw_logits((1, 5, 32, 64))
    manifest = describe(logits)
    class_map = read_class_map(manifest, [logits])
    broken = logits.copy()
    broken[0, 3, 7, 7] = np.nan

    assert read_class_map(manifest, [broken]) is None
    for outputs in ([class_map], [logits]):
        assert has_class_map(manifest, "fp32", 1, outputs)
        assert not has_class_map(manifest, "fp32", 9, outputs)
    for outputs in ([broken], [], [class_map[:, 1:]], [class_map, class_map], [logits[0]]):
        assert not has_class_map(manifest, "fp32", 1, outputs)
