"""Converts between the values of ONNX Runtime's Python API and the tensors of a request.

An input is converted only as ONNX Runtime would convert it. Anything else stays local, so that the
caller gets ONNX Runtime's own result or error.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import onnxruntime

from drlctl.runtime.artifacts.tensor_types import TEXT, TensorType
from drlctl.runtime.inference.deviation import TOLERANCE, measure_deviation

_DTYPES = {"float": "float32", "double": "float64", "string": "object"}
"""The element types that NumPy calls by another name than ONNX."""


class StaysLocal(Exception):
    """A call cannot be offloaded. The text completes "it runs locally, because ..."."""


def convert_feed(
    feed: Mapping[str, Any], declared: Sequence[onnxruntime.NodeArg]
) -> dict[str, np.ndarray]:
    """The inputs of a call as arrays. Raises StaysLocal."""
    types = {each.name: each.type for each in declared}
    if others := feed.keys() ^ types.keys():
        raise StaysLocal(f"it overrides or leaves out the input {min(map(str, others))}")
    return {name: _convert_input(name, feed[name], kind) for name, kind in types.items()}


def _convert_input(name: str, value: Any, kind: str) -> np.ndarray:
    element = kind.removeprefix("tensor(").removesuffix(")")
    dtype = _DTYPES.get(element, element)
    try:
        if isinstance(value, onnxruntime.OrtValue) and value.device_name() == "cpu":
            value = value.numpy()
        elif isinstance(value, list):
            value = np.array(value, dtype)
    except (TypeError, ValueError, OverflowError, RuntimeError) as exc:
        raise StaysLocal(f"its input {name} cannot be converted to an array") from exc

    if not isinstance(value, np.ndarray) or not kind.startswith("tensor"):
        raise StaysLocal(f"its input {name} is no tensor in this process's memory")
    if element == "string":
        if not all(isinstance(text, str) and "\0" not in text for text in value.flat):
            raise StaysLocal(f"its input {name} has a NUL character, or a value that is no str")
    elif value.dtype.name != dtype or not value.dtype.isnative:
        raise StaysLocal(f"its input {name} is {value.dtype}, and not {dtype}")
    return value


def name_warm_up(feed: Mapping[str, np.ndarray]) -> str:
    """Name the inputs of a warm-up call, in which each input has only zeros or only ones.

    The name has that digit for each input except scalars. It is empty for any other call.
    """
    digits = [
        str(value)
        for tensor in feed.values()
        for value in (0, 1)
        if tensor.size > 1 and np.all(tensor == value)
    ]
    num_tensors = sum(tensor.size > 1 for tensor in feed.values())
    return "".join(digits) if len(digits) == num_tensors else ""


def convert_output(tensor: np.ndarray, own: TensorType) -> Any:
    """An output as ONNX Runtime returns it: a writable array, or a list of sorted maps."""
    if own.map_keys:
        return [dict(sorted(zip(own.map_keys, row, strict=True))) for row in tensor.tolist()]
    return tensor.astype(object if own.dtype == TEXT else tensor.dtype)


def copy_to_ort_value(array: np.ndarray) -> onnxruntime.OrtValue:
    """An OrtValue that owns its memory.

    The `numpy()` of one that wraps an array does not keep that array alive.
    """
    value = onnxruntime.OrtValue.ortvalue_from_shape_and_type(array.shape, array.dtype)
    value.update_inplace(array)
    return value


def is_same_output(found: Any, expected: Any) -> bool:
    """Whether two values of an output differ at most by the rounding of floats."""
    if type(found) is not type(expected):
        return False
    if isinstance(expected, list):
        if list(map(list, found)) != list(map(list, expected)):  # the keys of each map
            return False
        found, expected = (
            np.array([list(row.values()) for row in rows]) for rows in (found, expected)
        )
    return measure_deviation([found], [expected]).relative <= TOLERANCE
