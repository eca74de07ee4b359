"""Reads examples that are arrays: token ids with a mask, sound, sensor windows, feature vectors.

They are in a file of `numpy.savez`, with one array [N, ...] for each input of the network, and two
optional ones:

    labels    whole numbers [N], indices of the network's outputs
    classes   names of the outputs

An input of an ONNX file that is the same for all examples may have an array without the first axis.
A file of `numpy.save` has one array, which is called `input`. A CSV file has an example in
each row (tabular.py).
"""

from __future__ import annotations

import zipfile
import zlib
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.lib.npyio import NpzFile

from drlctl.runtime.artifacts.tensor_types import TEXT, TensorType, to_message
from drlctl.runtime.errors import InvalidDataset
from drlctl.runtime.models.datasets.tabular import Features, read_features, read_labels
from drlctl.runtime.storage.tables import is_table_file

LABELS = "labels"
CLASSES = "classes"
SUFFIXES = frozenset({".npy", ".npz"})
MAX_BYTES = 2**31
"""Largest size of all arrays in a file. It also protects against damaged and malicious files."""


class Arrays(NamedTuple):
    """The content of a file."""

    inputs: dict[str, np.ndarray]
    labels: np.ndarray | None
    """int64 [N]"""
    classes: tuple[str, ...]
    features: Features | None = None
    """The columns of a CSV file.

    Its cells have no type, so `split_by_example` reads them with those of the network's inputs. Its
    `classes` are in alphabetical order, which need not be that of the network's outputs.
    """


def is_array_file(source: str | Path) -> bool:
    """Whether a file has arrays, according to its suffix."""
    return Path(source).suffix.lower() in SUFFIXES or is_table_file(source)


def read_arrays(path: Path, names: Collection[str] = ()) -> Arrays:
    """Read a file of `numpy.savez` or `numpy.save`, without pickle, or a CSV file.

    `names`: those of the network's inputs, which may be `labels` too.

    Raises InvalidDataset if it cannot be read or is not as described.
    """
    if is_table_file(path):
        return _read_table(path, names)

    inputs = _read(path)
    extras = {
        name: inputs.pop(name) for name in (LABELS, CLASSES) if name in inputs and name not in names
    }
    labels = extras.get(LABELS)
    classes = extras.get(CLASSES, np.empty(0, dtype=str))
    if not inputs:
        raise InvalidDataset(
            f"{path} must have an array [N, ...] for each input of the network, got none"
        )
    if labels is not None and (
        labels.ndim != 1 or labels.dtype.kind not in "iu" or labels.min(initial=0) < 0
    ):
        raise InvalidDataset(
            f"`labels` in {path} must be whole numbers from 0, one for each example, got"
            f" {_describe({LABELS: labels})}"
        )
    if classes.dtype.kind != "U" or classes.ndim != 1:
        raise InvalidDataset(
            f"`classes` in {path} must be names, numpy.array([...], dtype=str), got"
            f" {_describe({CLASSES: classes})}"
        )

    return Arrays(
        inputs, None if labels is None else labels.astype(np.int64), tuple(classes.tolist())
    )


def order_inputs[T](inputs: Mapping[str, T], names: Sequence[str], source: object) -> list[T]:
    """The arrays, or their specifications, for the inputs `names` of a network.

    A single array fits a single input, whatever its name is.

    `source`: for the message of InvalidDataset, which is raised if names are missing or unknown.
    """
    if len(inputs) == len(names) == 1:
        return list(inputs.values())
    if set(inputs) != set(names):
        raise InvalidDataset(
            f"{source} must have the network's inputs {', '.join(names)}; got {', '.join(inputs)}"
        )
    return [inputs[name] for name in names]


def split_by_example(
    found: Arrays, types: Sequence[TensorType], source: object
) -> list[np.ndarray]:
    """For each input, its tensors of all N examples as messages carry them: [N, ...].

    `source`: for the message of InvalidDataset.
    """
    names = [own.name for own in types]
    if found.features is None:
        arrays = order_inputs(found.inputs, names, source)
    else:
        keys = order_inputs({key: key for key in found.inputs}, names, source)
        arrays = list(map(found.features.read_for, keys, types, strict=True))

    # The network's only input is a row of numbers of any length, and the file has one such row
    # without labels.
    takes_one_row = len(types) == 1 and types[0].shape == (None,) and types[0].dtype != TEXT
    if takes_one_row and arrays[0].ndim == 1 and found.labels is None:
        arrays = [arrays[0][None]]  # one series of numbers, and not many of length 1

    columns = [
        to_message(_shape_examples(array, own, source))
        for array, own in zip(arrays, types, strict=True)
    ]

    # A column with a single tensor holds for all examples, and is repeated below.
    counts = {len(column) for column in columns if len(column) != 1}
    if found.labels is not None:
        counts.add(len(found.labels))
    if len(counts) > 1 or 0 in counts:
        every = found.inputs | ({LABELS: found.labels} if found.labels is not None else {})
        raise InvalidDataset(
            f"all arrays of {source} must have the same number of examples in their first axis, got"
            f" {_describe(every)}"
        )

    count = max(counts, default=1)
    return [column if len(column) == count else column.repeat(count, axis=0) for column in columns]


def has_dtype(array: np.ndarray, own: TensorType) -> bool:
    """Whether the elements of an array have the type of an input."""
    if own.dtype == TEXT:
        return array.dtype.kind in "OU"
    return array.dtype == own.dtype


def _shape_examples(array: np.ndarray, own: TensorType, source: object) -> np.ndarray:
    """Reshape an array to [N, ...], with one tensor of the input for each example.

    The array's rows may be such tensors, with or without their batch axis. Or the whole array may
    be one such tensor.
    """
    if not has_dtype(array, own):
        dtype = "str" if own.dtype == TEXT else own.dtype
        raise InvalidDataset(
            f"the input {own.name!r} must be {dtype}, and {source} has {array.dtype}; save it as"
            f" array.astype({dtype!r})"
        )
    if array.ndim and own.allows((1, *array.shape[1:])):
        return array[:, None]
    if array.ndim and own.allows(array.shape[1:]):
        return array
    if own.allows(array.shape):
        return array[None]

    raise InvalidDataset(
        f"the input {own.name!r} is {own}, but {source} has {list(array.shape)} for it; the first"
        " axis counts the examples"
    )


def _read_table(path: Path, names: Collection[str]) -> Arrays:
    features, label = read_features(path, names)
    labels, classes = read_labels(features.table, label) if label else (None, ())
    # An input with a column of its own may be text. Only a graph, which has `names`, can tell.
    inputs = {
        name: features.read(name, TEXT if names and len(columns) == 1 else "float32")
        for name, columns in features.columns.items()
    }
    return Arrays(inputs, labels, classes, features)


def _read(path: Path) -> dict[str, np.ndarray]:
    try:
        if path.suffix.lower() == ".npy":
            _check_size(path.stat().st_size)
            with path.open("rb") as file:
                return {"input": np.lib.format.read_array(file, allow_pickle=False)}
        with zipfile.ZipFile(path) as archive:
            _check_size(sum(info.file_size for info in archive.infolist()))
        with path.open("rb") as file, NpzFile(file, allow_pickle=False) as arrays:
            return {name: arrays[name] for name in arrays}
    except (OSError, ValueError, EOFError, MemoryError, zipfile.BadZipFile, zlib.error) as exc:
        raise InvalidDataset(
            f"cannot read arrays from {path}: {exc}; write them with numpy.savez(FILE, name=array,"
            " ...)"
        ) from exc


def _check_size(num_bytes: int) -> None:
    if num_bytes > MAX_BYTES:
        raise ValueError(f"they have {num_bytes} bytes, at most {MAX_BYTES} are allowed")


def _describe(arrays: Mapping[str, np.ndarray]) -> str:
    return ", ".join(f"{name} {array.dtype}{list(array.shape)}" for name, array in arrays.items())
