"""Stores a graph's large weights outside its segments, so that a variant needs only one copy.

With S stages there are S(S+1)/2 segments, and a weight is in about S^2/4 of them. ONNX Runtime adds
external weights (`SessionOptions.add_external_initializers`) before it optimises a graph, so
sessions are the same as with weights inside.
"""

from __future__ import annotations

from copy import deepcopy

import numpy as np
import onnx
from onnx import numpy_helper

from drlctl.runtime.models.graph.basics import APPENDED
from drlctl.runtime.models.graph.staged_graph import StagedGraph

MIN_DETACHED_BYTES = 1024
"""Smaller tensors stay in the graph, because shape inference needs shapes, axes and scales."""

_DTYPES = frozenset(("float32", "float16", "int8", "uint8", "int32", "int64"))
"""Dtypes that both safetensors and numpy support."""


def detach_weights(graph: StagedGraph) -> tuple[StagedGraph, dict[str, np.ndarray]]:
    """Replace large weights by external references. Returns the new graph and the weights by name.

    The heads of fitted exits stay in the graph, because they differ between resolutions that share
    all other weights.
    """
    model = deepcopy(graph.model)
    arrays = {}
    for tensor in model.graph.initializer:
        array = numpy_helper.to_array(tensor)
        if (
            array.nbytes >= MIN_DETACHED_BYTES
            and array.dtype.name in _DTYPES
            and not tensor.name.startswith(APPENDED)
        ):
            arrays[tensor.name] = array
            tensor.CopyFrom(_make_reference(tensor))
    return graph.replace_model(model, renamed={}), arrays


def list_detached_names(segment: onnx.ModelProto) -> tuple[str, ...]:
    """Names of a segment's external weights."""
    return tuple(
        tensor.name
        for tensor in segment.graph.initializer
        if tensor.data_location == onnx.TensorProto.EXTERNAL
    )


def _make_reference(tensor: onnx.TensorProto) -> onnx.TensorProto:
    """A reference with a tensor's name, type and shape.

    ONNX requires a location, but it is never opened.
    """
    reference = onnx.TensorProto(name=tensor.name, data_type=tensor.data_type, dims=tensor.dims)
    reference.data_location = onnx.TensorProto.EXTERNAL
    reference.external_data.add(key="location", value="weights")
    return reference
