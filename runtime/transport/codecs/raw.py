"""Raw tensors: specifications, sizes, and conversion to frames without copies."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import TYPE_CHECKING, Annotated, Any, Literal, get_args

import msgspec
import numpy as np

from drlctl.runtime.errors import InvalidTensor, MalformedMessage
from drlctl.runtime.messages import DType, TensorSpec
from drlctl.runtime.messages.common import Count, Positive
from drlctl.runtime.messages.video import Packets

if TYPE_CHECKING:
    Frame = bytes | memoryview
else:
    Frame = bytes  # msgspec encodes both, but decodes no such union

_DTYPE_NAMES: dict[np.dtype[Any], DType] = {np.dtype(name): name for name in get_args(DType)}
_DTYPES: dict[str, np.dtype[Any]] = {name: dtype for dtype, name in _DTYPE_NAMES.items()}
LOSSY_DTYPES = frozenset({np.dtype(np.float32), np.dtype(np.float16)})
"""Lossy codecs leave tensors of other types unchanged."""


def make_tensor_spec(tensor: np.ndarray) -> TensorSpec:
    """Shape and dtype of an array. Raises InvalidTensor for an unsupported dtype."""
    name = _DTYPE_NAMES.get(tensor.dtype)
    if name is None:
        raise InvalidTensor(
            f"unsupported dtype {tensor.dtype}; use one of {', '.join(_DTYPE_NAMES.values())}"
        )
    return TensorSpec(shape=tensor.shape, dtype=name)


def format_specs(tensors: Iterable[TensorSpec | np.ndarray]) -> str:
    """The types and shapes of tensors as text, such as `float32[1, 3]`."""
    return ", ".join(f"{tensor.dtype}{list(tensor.shape)}" for tensor in tensors)


def get_dtype(spec: TensorSpec) -> np.dtype[Any]:
    """The numpy dtype of a specification."""
    return _DTYPES[spec.dtype]


def count_elements(spec: TensorSpec) -> int:
    """Number of elements; 1 for a scalar."""
    return math.prod(spec.shape)


def count_raw_bytes(spec: TensorSpec) -> int:
    """Size of the tensor in memory."""
    return math.prod(spec.shape) * _DTYPES[spec.dtype].itemsize


def write_raw(tensor: np.ndarray) -> Frame:
    """The memory of an array in C order as a frame, without a copy."""
    if tensor.size:
        return tensor.reshape(-1).view(np.uint8).data
    return b""


def read_raw(frame: Frame, spec: TensorSpec) -> np.ndarray:
    """A frame as a read-only array with this specification, without a copy.

    Raises MalformedMessage if the size differs.
    """
    dtype = _DTYPES[spec.dtype]
    expected = math.prod(spec.shape) * dtype.itemsize
    if len(frame) != expected:
        raise MalformedMessage(
            f"tensor {spec.dtype}{list(spec.shape)} needs {expected} bytes, got {len(frame)}"
        )

    try:
        return np.frombuffer(frame, dtype).reshape(spec.shape)
    except ValueError as exc:  # an empty array with other extents that numpy cannot represent
        raise MalformedMessage(
            f"tensor {spec.dtype}{list(spec.shape)} is impossible: {exc}"
        ) from exc


# ----------------------------------------------------------------
# Tensor headers: the parameters that a decoder needs, in the header of a message.

LEVELS = 255
"""Highest of the 256 levels of eight bits."""


class AsIs(msgspec.Struct, frozen=True, kw_only=True, tag=True, array_like=True):
    """The decoder needs only shape and dtype."""


class Affine(msgspec.Struct, frozen=True, kw_only=True, tag=True, array_like=True):
    """value = scale * (level - zero_point), level in 0..255."""

    scale: Positive
    zero_point: Annotated[int, msgspec.Meta(ge=0, le=LEVELS)]


class Sparse(msgspec.Struct, frozen=True, kw_only=True, tag=True, array_like=True):
    """All elements except `num_kept` are zero."""

    num_kept: Count


class Encoded(msgspec.Struct, frozen=True, kw_only=True, tag=True, array_like=True):
    """The frame is an image in its codec's format."""


Form = Literal["integers", "palette", "pcm", "table"]
MAX_DIFFERENCES = 4


class Differences(msgspec.Struct, frozen=True, kw_only=True, tag=True, array_like=True):
    """The frame has a table of `num_values` floats, and differences of integers (compact.py)."""

    form: Form
    axes: Annotated[tuple[Count, ...], msgspec.Meta(max_length=MAX_DIFFERENCES)]
    """The axes along which the differences were taken."""
    num_values: Count


Parameters = AsIs | Affine | Differences | Encoded | Packets | Sparse


class TensorHeader(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """Parameters for decoding the frame of one tensor."""

    parameters: Parameters
    compressed: bool = False
    """Whether the frame is also compressed losslessly."""
