"""Look-ups in an ONNX graph: its tensors, their shapes, and the operators that read them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import numpy as np
import onnx
from onnx import helper, numpy_helper

APPENDED = "drlctl_appended_"
"""The start of the names of all operators and constants that `append_node` adds."""


def collect_values(graph: onnx.GraphProto) -> dict[str, onnx.ValueInfoProto]:
    """Name -> type of the inputs, the outputs, and the inner tensors whose types are noted."""
    return {value.name: value for value in (*graph.value_info, *graph.output, *graph.input)}


def collect_shapes(graph: onnx.GraphProto) -> dict[str, tuple[int, ...]]:
    """Name -> shape of the inputs, the outputs, the typed inner tensors and the weights.

    Variable lengths are 0.
    """
    shapes = {
        name: tuple(max(0, axis.dim_value) for axis in value.type.tensor_type.shape.dim)
        for name, value in collect_values(graph).items()
    }
    return shapes | {weight.name: tuple(weight.dims) for weight in graph.initializer}


def collect_weights(graph: onnx.GraphProto) -> dict[str, onnx.TensorProto]:
    """The graph's initialisers by name."""
    return {tensor.name: tensor for tensor in graph.initializer}


def read_attributes(node: onnx.NodeProto) -> dict[str, Any]:
    """The values of an operator's attributes by name."""
    return {attribute.name: helper.get_attribute_value(attribute) for attribute in node.attribute}


def collect_readers(graph: onnx.GraphProto) -> defaultdict[str, list[int]]:
    """Name of a tensor -> the indices of the operators that have it as an input."""
    readers = defaultdict(list)
    for index, node in enumerate(graph.node):
        for name in node.input:
            readers[name].append(index)
    return readers


def list_reads(node: onnx.NodeProto) -> list[str]:
    """Names of the tensors that an operator reads.

    The bodies of If, Loop and Scan can read tensors from outside.
    """
    names = list(node.input)
    for body in (attribute.g for attribute in node.attribute if attribute.HasField("g")):
        own = {value.name for value in (*body.input, *body.initializer)} | {
            name for inner in body.node for name in inner.output
        }
        used = [
            *(name for inner in body.node for name in list_reads(inner)),
            *(value.name for value in body.output),
        ]
        names += [name for name in used if name not in own]
    return names


def append_node(
    model: onnx.ModelProto, operator: str, *inputs: str | np.ndarray, **attributes: Any
) -> str:
    """Append a node whose inputs are names or constants, and return the name of its output."""
    output = f"{APPENDED}{len(model.graph.node)}"
    names = [
        one if isinstance(one, str) else f"{output}_{index}" for index, one in enumerate(inputs)
    ]
    model.graph.initializer.extend(
        numpy_helper.from_array(one, name)
        for one, name in zip(inputs, names, strict=True)
        if not isinstance(one, str)
    )
    model.graph.node.append(helper.make_node(operator, names, [output], name=output, **attributes))
    return output


def drop_unused(graph: onnx.GraphProto) -> None:
    """Remove the constants that no operator reads, because ONNX Runtime warns of them."""
    read = {name for node in graph.node for name in list_reads(node)} | {
        value.name for value in graph.output
    }
    for index in reversed(range(len(graph.initializer))):
        if graph.initializer[index].name not in read:
            del graph.initializer[index]


def find_channel_axis(shape: Sequence[int]) -> int:
    """The channel axis of features [N, F], tokens [N, T, F], or images.

    Images are [N, C, H, W] or [N, H, W, C].
    """
    if len(shape) < 4:
        return len(shape) - 1
    if shape[1] == shape[2] != shape[3]:
        return 3
    return 1
