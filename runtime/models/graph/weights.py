"""Stores a graph's large weights outside its segments, so that a variant needs only one copy.

With S stages there are S(S+1)/2 segments, and a weight is in about S^2/4 of them. ONNX Runtime adds
external weights (`SessionOptions.add_external_initializers`) before it optimises a graph, so
sessions are the same as with weights inside.
"""

from __future__ import annotations

import numpy as np
import onnx
from onnx import TensorProto

from drlctl.runtime.models.graph.basics import APPENDED
from drlctl.runtime.models.graph.skeleton import (
    LAYER_TYPES,
    is_large,
    read_weights,
    refer_to_weights,
)
from drlctl.runtime.models.graph.staged_graph import StagedGraph

_TYPES = (*LAYER_TYPES, TensorProto.INT32, TensorProto.INT64)
"""Types that both safetensors and numpy support."""


def detach_weights(graph: StagedGraph) -> tuple[StagedGraph, dict[str, np.ndarray]]:
    """Replace large weights by external references. Returns the new graph and the weights by name.

    The heads of fitted exits stay in the graph, because they differ between resolutions that share
    all other weights.
    """
    thin = refer_to_weights(graph.model, _is_detached)
    return graph.replace_model(thin, renamed={}), read_weights(graph.model, thin)


def _is_detached(tensor: TensorProto) -> bool:
    return tensor.data_type in _TYPES and is_large(tensor) and not tensor.name.startswith(APPENDED)


def list_detached_names(segment: onnx.ModelProto) -> tuple[str, ...]:
    """Names of a segment's external weights."""
    return tuple(
        tensor.name
        for tensor in segment.graph.initializer
        if tensor.data_location == TensorProto.EXTERNAL
    )
