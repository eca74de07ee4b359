"""A model's skeleton: a copy that only refers to the large weights.

Protobuf copies a whole model several times whenever it passes to onnx's or ONNX Runtime's native
code. So work that needs no weights, or that can take them as arrays, is done on the skeleton.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
import onnx
from onnx import TensorProto, helper, numpy_helper

from drlctl.runtime.models.graph.basics import list_reads

MIN_DETACHED_BYTES = 1024
"""Smaller tensors stay in the graph, because shape inference needs shapes, axes and scales."""
LAYER_TYPES = (TensorProto.FLOAT, TensorProto.FLOAT16, TensorProto.INT8, TensorProto.UINT8)
"""The types of the weights of layers. Shape inference may read long lists of wider integers."""


def make_skeleton(model: onnx.ModelProto) -> onnx.ModelProto:
    """A copy of a model with references in place of the large weights of its layers."""
    # ONNX Runtime drops unread weights as it loads a graph, and then refuses their values.
    read = {name for node in model.graph.node for name in list_reads(node)}
    return refer_to_weights(
        model,
        lambda tensor: tensor.data_type in LAYER_TYPES and tensor.name in read and is_large(tensor),
    )


def is_large(tensor: TensorProto) -> bool:
    """Whether a tensor of numbers has at least MIN_DETACHED_BYTES."""
    item_bytes = helper.tensor_dtype_to_np_dtype(tensor.data_type).itemsize
    return bool(math.prod(tensor.dims) * item_bytes >= MIN_DETACHED_BYTES)


def refer_to_weights(
    model: onnx.ModelProto, is_chosen: Callable[[TensorProto], bool]
) -> onnx.ModelProto:
    """A copy of a model with references in place of the chosen weights, which it does not read."""
    return replace_weights(
        model,
        (
            _make_reference(tensor) if is_chosen(tensor) else tensor
            for tensor in model.graph.initializer
        ),
    )


def replace_weights(model: onnx.ModelProto, weights: Iterable[TensorProto]) -> onnx.ModelProto:
    """A copy of a model with other initialisers."""
    graph = onnx.GraphProto(**_collect_fields(model.graph, without="initializer"))
    copied = onnx.ModelProto(**_collect_fields(model, without="graph"), graph=graph)
    for tensor in weights:
        copied.graph.initializer.add().CopyFrom(tensor)  # `append` would serialise it
    return copied


def read_weights(model: onnx.ModelProto, skeleton: onnx.ModelProto) -> dict[str, np.ndarray]:
    """The values of those weights of a model to which its skeleton only refers."""
    return {
        tensor.name: numpy_helper.to_array(tensor)
        for tensor, kept in zip(model.graph.initializer, skeleton.graph.initializer, strict=True)
        if kept.data_location != tensor.data_location
    }


def restore_weights(skeleton: onnx.ModelProto, model: onnx.ModelProto) -> onnx.ModelProto:
    """A copy of a skeleton, whose other parts may have changed, with the weights of its model."""
    return replace_weights(skeleton, model.graph.initializer)


def _collect_fields(message: onnx.ModelProto | onnx.GraphProto, without: str) -> dict[str, Any]:
    return {field.name: value for field, value in message.ListFields() if field.name != without}


def _make_reference(tensor: TensorProto) -> TensorProto:
    """A reference with a tensor's name, type and shape.

    ONNX requires a location, but it is never opened.
    """
    reference = TensorProto(name=tensor.name, data_type=tensor.data_type, dims=tensor.dims)
    reference.data_location = TensorProto.EXTERNAL
    reference.external_data.add(key="location", value="weights")
    return reference
