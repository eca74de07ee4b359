"""The codec `compact`, which sends an input in few bytes and is exact to the bit.

It finds the integers behind a tensor, takes the differences between neighbours, and leaves the rest
to zstd. Each kind of tensor has its own integers:

    integers   uint8 or int16, such as pixels     the values themselves
    palette    a normalised 8-bit image           indices into 256 values for each channel
    pcm        the samples of a 16-bit sound      the values times 32,768
    table      other floats with few values       indices into those values

A frame has the table of values, if there is one, and then the differences. Both are stored byte
plane by byte plane. Other tensors are only compressed.

Photographs get about as small as with PNG, in a fraction of its time.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np

from drlctl.runtime.errors import MalformedMessage
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.transport.codecs.identity import IdentityCodec
from drlctl.runtime.transport.codecs.interface import EncodedTensor, encode_as_is
from drlctl.runtime.transport.codecs.palette import NUM_COLOURS, find_palettes, list_channels
from drlctl.runtime.transport.codecs.raw import (
    MAX_DIFFERENCES,
    Differences,
    Form,
    Frame,
    TensorHeader,
)

COMPACT = "compact"
PCM_LEVELS = np.float32(1 << 15)
MAX_TABLE_VALUES = 1 << 16
MIN_VALUES = 1024
"""A smaller tensor gains too little."""
SAMPLE_VALUES = 1 << 14
"""About this many values tell whether a difference helps."""
LEAST_GAIN_BITS = 0.05
"""What a difference must save for each value."""
_NO_TABLE = np.empty(0, np.uint32)


class _Levels(NamedTuple):
    form: Form
    levels: np.ndarray
    """uint8 or uint16. For a palette, the channels are on the first axis."""
    table: np.ndarray = _NO_TABLE
    """The bits of the floats for which the levels stand."""


class Compact(IdentityCodec):
    """The step of `compact` before zstd. Its frame is never larger than the raw tensor."""

    def encode(self, tensor: np.ndarray) -> EncodedTensor:
        """The table and the differences, or else the raw tensor."""
        found = _find_levels(np.asarray(tensor, order="C"))
        if found is None:
            return encode_as_is(tensor)

        differences, axes = _decorrelate(found.levels)
        steps = np.diff(found.table, prepend=np.uint32(0))
        parameters = Differences(form=found.form, axes=axes, num_values=found.table.size)
        frame = _split_bytes(steps) + _split_bytes(_fold_sign(differences))
        return EncodedTensor(header=TensorHeader(parameters=parameters), frame=frame)

    def decode(self, header: TensorHeader, frame: Frame, spec: TensorSpec) -> np.ndarray:
        """Sum the differences, and look the values up."""
        parameters = header.parameters
        if not isinstance(parameters, Differences) or header.compressed:
            return super().decode(header, frame, spec)

        try:
            return _restore(parameters, np.frombuffer(frame, np.uint8), spec)
        except (ValueError, IndexError, OverflowError) as exc:
            raise MalformedMessage(
                f"{len(frame)} bytes with {parameters} do not give {spec.dtype}{list(spec.shape)}:"
                f" {exc}"
            ) from exc


# ---------------------------------------------------------------- from values to levels, and back


def _find_levels(tensor: np.ndarray) -> _Levels | None:
    if tensor.size < MIN_VALUES:
        return None
    if tensor.dtype in (np.uint8, np.int16):
        return _Levels("integers", tensor.view(f"u{tensor.itemsize}"))
    if tensor.dtype != np.float32:
        return None
    return _find_colours(tensor) or _find_pcm(tensor) or _find_table(tensor)


def _find_colours(tensor: np.ndarray) -> _Levels | None:
    """The palettes are sorted, so that similar colours have similar indices."""
    tables = []
    levels = []
    for palette, indices in find_palettes(tensor):
        colours, ranks = np.unique(_order_bits(palette.view(np.uint32)), return_inverse=True)
        tables.append(np.resize(_order_bits(colours), NUM_COLOURS))
        levels.append(ranks.astype(np.uint8).take(indices))
    if not levels:
        return None
    return _Levels("palette", np.stack(levels), np.concatenate(tables).view(np.uint32))


def _find_pcm(tensor: np.ndarray) -> _Levels | None:
    with np.errstate(all="ignore"):
        samples = (tensor * PCM_LEVELS).astype(np.int16)
    if not np.array_equal((samples / PCM_LEVELS).view(np.uint32), tensor.view(np.uint32)):
        return None
    return _Levels("pcm", samples.view(np.uint16))


def _find_table(tensor: np.ndarray) -> _Levels | None:
    """A 16-bit sound that has been standardised still has at most 65,536 values."""
    keys = _order_bits(tensor)
    ordered = np.sort(keys, axis=None)
    values = ordered[np.append(True, ordered[1:] != ordered[:-1])]
    if values.size > min(MAX_TABLE_VALUES, tensor.size // 2):
        return None
    indices = values.searchsorted(keys).astype(np.uint16)
    return _Levels("table", indices, _order_bits(values).view(np.uint32))


def _order_bits(values: np.ndarray) -> np.ndarray:
    """The bits of floats as int32 that sort as the floats do. It is its own inverse."""
    bits = values.view(np.int32)
    ordered: np.ndarray = bits ^ ((bits >> 31) & np.int32(0x7FFFFFFF))
    return ordered


def _restore(parameters: Differences, frame: np.ndarray, spec: TensorSpec) -> np.ndarray:
    """Raises ValueError, IndexError or OverflowError if the three do not fit each other."""
    form = parameters.form
    if spec.dtype not in (("uint8", "int16") if form == "integers" else ("float32",)):
        raise ValueError("that form has another type")

    tensor = np.empty(spec.shape, spec.dtype)
    channels = list_channels(tensor) if form == "palette" else []
    shape = (len(channels), *channels[0].shape) if form == "palette" else spec.shape
    is_narrow = form == "palette" or spec.dtype == "uint8"
    table_bytes = 4 * parameters.num_values
    table = _join_bytes(frame[:table_bytes], np.uint32).cumsum(dtype=np.uint32)
    folded = _join_bytes(frame[table_bytes:], np.uint8 if is_narrow else np.uint16)

    levels = _unfold_sign(folded).reshape(shape)
    for axis in parameters.axes:
        levels = levels.cumsum(axis, dtype=levels.dtype)

    if form == "integers":
        return levels.view(spec.dtype)
    if form == "pcm":
        return np.divide(levels.view(np.int16), PCM_LEVELS, out=tensor)
    if form == "table":
        return table.take(levels).view(np.float32)
    palettes = table.reshape(len(channels), NUM_COLOURS)
    for channel, palette, indices in zip(channels, palettes, levels, strict=True):
        channel[:] = palette.take(indices)
    return tensor


# ---------------------------------------------------------------- from levels to bytes, and back


def _decorrelate(levels: np.ndarray) -> tuple[np.ndarray, tuple[int, ...]]:
    """Take the differences along each axis that lowers their entropy. They wrap around.

    Returns them with those axes. The only axis of a sound is tried twice.
    """
    long_axes = [axis for axis in reversed(range(levels.ndim)) if levels.shape[axis] > 1]
    candidates = long_axes * 2 if len(long_axes) == 1 else long_axes[:MAX_DIFFERENCES]
    axes = []
    bits = _estimate_bits(levels)
    for axis in candidates:
        differences = levels.copy()
        later, earlier = differences.swapaxes(0, axis)[1:], levels.swapaxes(0, axis)[:-1]
        later -= earlier
        if (fewer_bits := _estimate_bits(differences)) < bits - LEAST_GAIN_BITS:
            levels, bits = differences, fewer_bits
            axes.append(axis)
    return levels, tuple(axes)


def _estimate_bits(levels: np.ndarray) -> float:
    """The entropy of a value, from a sample that is spread over all rows and columns."""
    step = levels.size // SAMPLE_VALUES + 1
    while math.gcd(step, levels.size) > 1:
        step += 1
    counts = np.bincount(levels.reshape(-1)[::step])
    shares = counts[counts > 0] / counts.sum()
    return -float(shares @ np.log2(shares))


def _fold_sign(differences: np.ndarray) -> np.ndarray:
    """Map 0, -1, 1, -2 ... to 0, 1, 2, 3 ..., so that the high byte of a small one is 0."""
    if differences.itemsize == 1:
        return differences
    signed = differences.view(np.int16)
    folded: np.ndarray = (signed << 1) ^ (signed >> 15)
    return folded


def _unfold_sign(folded: np.ndarray) -> np.ndarray:
    if folded.itemsize == 1:
        return folded
    differences: np.ndarray = (folded >> 1) ^ -(folded & 1)
    return differences


def _split_bytes(values: np.ndarray) -> bytes:
    """The lowest byte of each value, then the next one of each, and so on."""
    return values.reshape(-1).view(np.uint8).reshape(-1, values.itemsize).T.tobytes()


def _join_bytes(planes: np.ndarray, dtype: type[np.unsignedinteger]) -> np.ndarray:
    size = np.dtype(dtype).itemsize
    return np.stack(np.split(planes, size), axis=1).view(dtype).reshape(-1)
