"""One copy of the weights of convolutions for all sessions of a process.

ONNX Runtime rearranges these weights for the processor, and keeps the result in each session. So a
graph is first optimised into a temporary file. Sessions then load that graph unchanged, and equal
weights are the same memory: in a stage and the whole network, with one thread and with several, and
in two versions of a model. Other weights are still copied, because their operators pack them.

A node keeps that file of a whole network, because optimising takes most of the time of a restart.
It has the weights, the graph, and TRAILER.
"""

from __future__ import annotations

import shutil
import struct
import tempfile
import zlib
from collections.abc import Mapping
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple
from weakref import WeakValueDictionary

import numpy as np
import onnxruntime as ort
from google.protobuf.message import DecodeError

from drlctl.runtime.host.limits import read_instruction_set
from drlctl.runtime.inference.onnx_fields import (
    GRAPH_NODE,
    GRAPH_WEIGHT,
    KEY,
    MODEL_GRAPH,
    NODE_INPUT,
    NODE_TYPE,
    TENSOR_NAME,
    TENSOR_PLACE,
    TENSOR_SHAPE,
    TENSOR_TYPE,
    VALUE,
    read_field,
)

MIN_BYTES = 1 << 16
"""With fewer weights of convolutions in a graph, a copy costs less than the longer loading."""
CACHE_LINE_BYTES = 64
WEIGHTS_NAME = "weights"
CONVOLUTIONS = (b"Conv", b"FusedConv")
DTYPES = {
    1: "float32",
    2: "uint8",
    3: "int8",
    6: "int32",
    7: "int64",
    9: "bool",
    10: "float16",
    11: "float64",
}
"""ONNX's numbers of types.

Source: onnx.proto. The package onnx has them, but would add 40 MB to a device.
"""
ROOM_FACTOR = 10
"""A file is kept only if the disk has this multiple of its size free."""
TRAILER = struct.Struct("<QI")
"""The offset of the graph in a kept file, and the checksum of all before the trailer."""
_IN_MEMORY: WeakValueDictionary[tuple[tuple[int, ...], int], ort.OrtValue] = WeakValueDictionary()
"""The shared weights in memory, by shape and checksum. The sessions keep them alive."""


class OptimisedGraph(NamedTuple):
    """A graph for this processor, with the weights that are not in its file."""

    data: bytes
    weights: dict[str, ort.OrtValue]
    shared: dict[str, ort.OrtValue]
    """The subset of `weights` that a session can use without a copy."""


def count_shareable(weights: Mapping[str, ort.OrtValue]) -> int:
    """The bytes of the float32 kernels, if they are worth sharing, and otherwise 0.

    They must be most of these weights, and have at least MIN_BYTES.
    """
    kernels = [
        value
        for value in weights.values()
        if len(value.shape()) > 2 and value.data_type() == "tensor(float)"
    ]
    kernel_bytes = sum(map(count_value_bytes, kernels))
    if kernel_bytes >= MIN_BYTES and 2 * kernel_bytes > sum(
        map(count_value_bytes, weights.values())
    ):
        return kernel_bytes
    return 0


def count_value_bytes(value: ort.OrtValue) -> int:
    """The size of a tensor."""
    return int(value.numpy().nbytes)


def optimise(data: bytes, options: ort.SessionOptions, kept: Path | None) -> OptimisedGraph:
    """Optimise a graph as a session with these options would.

    The options must contain the graph's weights, and are modified.

    `kept`: the file in which to keep the result, if there is room.
    Raises OSError without room for temporary files, ValueError or KeyError for weights that cannot
    be read, and the errors of ONNX Runtime.
    """
    with tempfile.TemporaryDirectory(prefix="drlctl-", ignore_cleanup_errors=True) as folder:
        graph_path = Path(folder, "graph.onnx")
        weights_path = Path(folder, WEIGHTS_NAME)
        options.optimized_model_filepath = str(graph_path)
        options.add_session_config_entry(
            "session.optimized_model_external_initializers_file_name", WEIGHTS_NAME
        )
        options.add_session_config_entry("session.disable_prepacking", "1")
        ort.InferenceSession(data, options, providers=["CPUExecutionProvider"], enable_fallback=0)
        data = graph_path.read_bytes()
        optimised = _share(data, _map_file(weights_path))
        if kept is not None:
            with suppress(OSError):
                _keep(weights_path, data, kept)
    return optimised


def _keep(weights_path: Path, graph: bytes, kept: Path) -> None:
    """Make a file of weights the kept one, if there is room. Raises OSError."""
    kept.unlink(missing_ok=True)  # it is not overwritten, because another node may have it mapped
    weight_bytes = weights_path.stat().st_size
    if shutil.disk_usage(kept.parent).free <= ROOM_FACTOR * weight_bytes:
        return

    # The checksum exposes an interrupted write.
    checksum = zlib.crc32(graph, zlib.crc32(_map_file(weights_path)))
    with weights_path.open("ab") as file:
        file.writelines([graph, TRAILER.pack(weight_bytes, checksum)])
    try:
        weights_path.rename(kept)
    except OSError:  # they are in different file systems
        with weights_path.open("rb") as source, kept.open("xb") as target:
            shutil.copyfileobj(source, target)


def _map_file(path: Path) -> memoryview:
    return np.memmap(path, mode="r").data


def name_kept(*hashes: str) -> str:
    """The name of the kept file for a graph and its weights.

    Another processor or version of ONNX Runtime arranges them differently.
    """
    return sha256(
        repr((hashes, ort.__version__, ort.get_build_info(), read_instruction_set())).encode()
    ).hexdigest()


def read_kept(kept: Path) -> OptimisedGraph | None:
    """What `optimise` has kept; None if that is missing or damaged."""
    with suppress(OSError, ValueError, KeyError, DecodeError, struct.error):
        content = _map_file(kept)
        offset, checksum = TRAILER.unpack(content[-TRAILER.size :])
        if zlib.crc32(content[: -TRAILER.size]) == checksum:
            return _share(bytes(content[offset : -TRAILER.size]), content)
    return None


def _share(optimised: bytes, content: memoryview) -> OptimisedGraph:
    (graph,) = read_field(optimised, MODEL_GRAPH)
    convolutions = [
        node
        for node in read_field(graph, GRAPH_NODE)
        if read_field(node, NODE_TYPE)[0] in CONVOLUTIONS
    ]
    kernels = {read_field(node, NODE_INPUT)[1].decode() for node in convolutions}
    external = [
        tensor for tensor in read_field(graph, GRAPH_WEIGHT) if read_field(tensor, TENSOR_PLACE)
    ]
    weights = {
        read_field(tensor, TENSOR_NAME)[0].decode(): _read_tensor(content, tensor)
        for tensor in external
    }
    shared = {
        name: _intern_tensor(array)
        for name, array in weights.items()
        if name in kernels and array.dtype == np.float32
    }
    others = {
        name: ort.OrtValue.ortvalue_from_numpy(_copy_aligned(array))
        for name, array in weights.items()
        if name not in shared
    }
    return OptimisedGraph(optimised, shared | others, shared)


def _read_tensor(weights: memoryview, tensor: bytes) -> np.ndarray:
    """The values of a tensor with external data, as a view of `weights`."""
    place = {
        read_field(entry, KEY)[0].decode(): read_field(entry, VALUE)[0].decode()
        for entry in read_field(tensor, TENSOR_PLACE)
    }
    if place["location"] != WEIGHTS_NAME:
        raise ValueError(
            f"expected optimised weights in {WEIGHTS_NAME!r}, got {place['location'][:100]!r}"
        )

    content = np.frombuffer(weights, np.uint8, int(place["length"]), int(place.get("offset", 0)))
    return content.view(DTYPES[read_field(tensor, TENSOR_TYPE)[0]]).reshape(
        read_field(tensor, TENSOR_SHAPE)
    )


def _intern_tensor(array: np.ndarray) -> ort.OrtValue:
    """The process's one copy of a tensor with this shape and these values."""
    key = (array.shape, zlib.crc32(array.data))
    known = _IN_MEMORY.get(key)
    # Checksums can collide.
    if known is not None and np.array_equal(known.numpy().view(np.uint32), array.view(np.uint32)):
        return known

    own = ort.OrtValue.ortvalue_from_numpy(_copy_aligned(array))
    _IN_MEMORY.setdefault(key, own)
    return own


def _copy_aligned(array: np.ndarray) -> np.ndarray:
    """A copy that begins at a cache line, as ONNX Runtime's own would."""
    room = np.empty(array.nbytes + CACHE_LINE_BYTES, np.uint8)
    start = -room.ctypes.data % CACHE_LINE_BYTES
    copy = room[start : start + array.nbytes].view(array.dtype).reshape(array.shape)
    copy[...] = array
    return copy
