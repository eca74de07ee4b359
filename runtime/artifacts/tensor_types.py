"""The inputs and outputs of a user's model, as its file declares them.

Each has a name, a type, and a shape that may vary.
"""

from __future__ import annotations

from typing import Literal

import msgspec
import numpy as np

from drlctl.runtime.errors import InvalidTensor
from drlctl.runtime.messages import DType, TensorSpec

TEXT = "text"
BYTES = "BYTES"
DATATYPES = {
    "BOOL": "bool",
    **{
        f"{sign}INT{bits}": f"{sign.lower()}int{bits}"
        for sign in ("", "U")
        for bits in (8, 16, 32, 64)
    },
    **{f"FP{bits}": f"float{bits}" for bits in (16, 32, 64)},
    BYTES: TEXT,
}
"""The name of a type in the Open Inference Protocol -> its name in drlctl."""
DATATYPE_NAMES = {dtype: name for name, dtype in DATATYPES.items()}


class TensorType(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An input or output of a model."""

    name: str
    dtype: DType | Literal["text"]
    shape: tuple[int | None, ...] | None
    """None for an axis: it may have any length.

    None for the whole shape: the number of axes is not declared.
    """
    map_keys: tuple[int | str, ...] = ()
    """The key of each column, if the file returns this output as a list of maps.

    The classifiers of scikit-learn do that.
    """

    def __str__(self) -> str:
        if self.shape is None:
            extents = "..."
        else:
            extents = ", ".join("?" if extent is None else str(extent) for extent in self.shape)
        return f"{self.dtype}[{extents}]"

    def allows(self, shape: tuple[int, ...]) -> bool:
        """Whether a tensor may have this shape."""
        if self.shape is None:
            return True
        return len(shape) == len(self.shape) and all(
            fixed in (None, extent) for fixed, extent in zip(self.shape, shape, strict=True)
        )

    def accepts(self, spec: TensorSpec) -> bool:
        """Whether a tensor of a message has this type."""
        if self.dtype == TEXT:
            return spec.dtype == "uint8" and bool(spec.shape) and self.allows(spec.shape[:-1])
        return spec.dtype == self.dtype and self.allows(spec.shape)


def to_message(tensor: np.ndarray) -> np.ndarray:
    """A tensor as messages carry it.

    Texts [...] become uint8 [..., L], their UTF-8 bytes followed by zeros. Numbers stay.
    """
    if tensor.dtype.kind not in "OU":
        return tensor
    encoded = np.array([str(text).encode() for text in tensor.flat], dtype=np.bytes_)
    return encoded.view(np.uint8).reshape(*tensor.shape, encoded.itemsize)


def to_texts(tensor: np.ndarray) -> np.ndarray:
    """Invert `to_message` for texts: uint8 [..., L] -> str [...].

    Raises InvalidTensor for bytes that are no UTF-8.
    """
    try:
        texts = np.ascontiguousarray(tensor).view(f"S{tensor.shape[-1]}")[..., 0]
        return np.asarray(np.strings.decode(texts, "utf-8"))
    except (ValueError, IndexError) as exc:
        raise InvalidTensor(
            f"texts must be UTF-8 bytes, uint8 [..., L], got {tensor.dtype}{list(tensor.shape)}:"
            f" {exc}"
        ) from exc
