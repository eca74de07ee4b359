"""Tests of the reader for files of arrays."""

from __future__ import annotations

import zipfile
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from drlctl.runtime.artifacts.tensor_types import TensorType
from drlctl.runtime.errors import InvalidDataset
from drlctl.runtime.models.datasets import arrays
from drlctl.runtime.models.datasets.arrays import (
    Arrays,
    order_inputs,
    read_arrays,
    split_by_example,
)

IDS = np.arange(12).reshape(3, 4)


def test_inputs_labels_and_classes_are_read(tmp_path: Path) -> None:
    """Labels of any whole-number type become int64."""
    np.savez_compressed(
        tmp_path / "a.npz",
        ids=IDS,
        mask=IDS > 3,
        labels=np.uint8([0, 1, 0]),
        classes=np.array(["no", "yes"]),
    )
    found = read_arrays(tmp_path / "a.npz")
    assert (list(found.inputs), found.classes) == (["ids", "mask"], ("no", "yes"))
    assert found.labels is not None
    assert (found.labels.tolist(), found.labels.dtype) == ([0, 1, 0], np.int64)
    np.testing.assert_array_equal(found.inputs["ids"], IDS)


def test_a_single_array_needs_no_name(tmp_path: Path) -> None:
    """A file of `numpy.save` fits any single input, and several are found by name."""
    np.save(tmp_path / "a.npy", IDS)
    found = read_arrays(tmp_path / "a.npy")
    (only,) = order_inputs(found.inputs, ["x"], "a.npy")
    np.testing.assert_array_equal(only, IDS)
    assert order_inputs({"b": 1, "a": 2}, ["a", "b"], "a.npz") == [2, 1]
    with pytest.raises(InvalidDataset, match="must have the network's inputs a, b; got a, c"):
        order_inputs({"a": 1, "c": 2}, ["a", "b"], "a.npz")


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ({"labels": np.zeros(3, int)}, "for each input of the network, got none"),
        ({"x": np.int64(1)}, "the first axis counts the examples"),
        ({"x": np.float32(IDS)}, r"save it as array.astype\('int64'\)"),
        (
            {"x": IDS, "y": IDS[:2]},
            r"same number of examples in their first axis, got x int64\[3, 4\], y int64\[2, 4\]",
        ),
        ({"x": IDS, "labels": np.zeros(2, int)}, "same number of examples"),
        ({"x": IDS, "labels": np.zeros(3)}, "must be whole numbers"),
        ({"x": IDS, "labels": np.array([0, 1, -1])}, "must be whole numbers"),
        ({"x": IDS, "classes": np.arange(2)}, "must be names"),
        ({"x": np.array([{}, {}])}, "Object arrays cannot be loaded"),
    ],
)
def test_wrong_content_is_explained(content: dict[str, Any], message: str, tmp_path: Path) -> None:
    """Objects, which need pickle, are refused too."""
    np.savez(tmp_path / "a.npz", **content)
    with pytest.raises(InvalidDataset, match=message):
        split_by_example(
            read_arrays(tmp_path / "a.npz"),
            [
                TensorType(name=name, dtype="int64", shape=(1, 4))
                for name in "xy"
                if name in content
            ],
            "",
        )


def test_files_that_are_damaged_or_too_large_are_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Sizes are checked before anything is decompressed, and a header with a false size allocates
    nothing.
    """
    (tmp_path / "a.npz").write_bytes(b"PK\x03\x04 not an archive")
    (tmp_path / "b.npy").write_bytes(b"\x93NUMPY")
    (tmp_path / "c.npy").write_bytes(np.lib.format.magic(1, 0) + _header((1 << 50,)))
    for name in ("a.npz", "b.npy", "c.npy", "missing.npz"):
        with pytest.raises(InvalidDataset, match="cannot read arrays"):
            read_arrays(tmp_path / name)

    monkeypatch.setattr(arrays, "MAX_BYTES", 1000)
    with zipfile.ZipFile(tmp_path / "large.npz", "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("x.npy", bytes(2000))

    with pytest.raises(InvalidDataset, match="at most 1000 are allowed"):
        read_arrays(tmp_path / "large.npz")


def _header(shape: tuple[int, ...]) -> bytes:
    text = (
        f"{{'descr': '<i8', 'fortran_order': False, 'shape': {shape}}}".encode().ljust(117) + b"\n"
    )
    return len(text).to_bytes(2, "little") + text


def test_arrays_are_divided_as_the_inputs_are_declared() -> None:
    """Rows become batches of one, or tensors without a batch axis.

    An array in the declared shape is the same for all examples.
    """
    shapes = {"batch": (None, 4), "plain": (4,), "state": (3, 4), "rate": ()}
    types = [TensorType(name=name, dtype="int64", shape=shape) for name, shape in shapes.items()]
    arrays = {"batch": IDS[:2], "plain": IDS[:2], "state": IDS, "rate": np.array(16000)}
    assert [column.shape for column in split_by_example(Arrays(arrays, None, ()), types, "")] == [
        (2, 1, 4),
        (2, 4),
        (2, 3, 4),
        (2,),
    ]


def test_a_series_is_one_example() -> None:
    """The only input has any length, and no batch axis."""
    (column,) = split_by_example(
        Arrays({"x": IDS[0]}, None, ()), [TensorType(name="x", dtype="int64", shape=(None,))], ""
    )
    assert column.shape == (1, 4)


def test_an_input_may_be_called_labels(tmp_path: Path) -> None:
    """The array is then that input."""
    np.savez(tmp_path / "a.npz", labels=IDS)
    assert list(read_arrays(tmp_path / "a.npz", ["labels"]).inputs) == ["labels"]
