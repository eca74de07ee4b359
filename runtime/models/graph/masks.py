"""Masks in an ONNX graph: tensors with booleans, or with values like minus infinity, which nodes compute again and do not send."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

import numpy as np
import onnx
from onnx import numpy_helper

from drlctl.runtime.models.graph.basics import list_reads

RANDOM = frozenset({"Bernoulli", "Multinomial", "RandomNormal", "RandomNormalLike", "RandomUniform", "RandomUniformLike"})
"""Operators with random results.  Source: ONNX operators, opset 18."""
_BOOLEAN = frozenset({
    "And", "Equal", "Greater", "GreaterOrEqual", "IsInf", "IsNaN", "Less", "LessOrEqual", "Not", "Or", "Xor",
})  # fmt: skip
"""Operators with a boolean result.  Source: ONNX operators, opset 18."""
_WEIGHTED = frozenset({"Conv", "ConvTranspose", "Einsum", "GRU", "Gemm", "LSTM", "MatMul", "RNN"})
"""Operators whose results are sent and not computed again."""
LARGEST_SENT = 65504.0
"""Largest finite float16.  Networks have larger constants only to mask values."""
_KEEPS_LARGE = frozenset((
    "Add", "Cast", "Concat", "Expand", "Gather", "Identity", "Mul", "Neg", "Reshape", "ScatterElements", "ScatterND",
    "Slice", "Squeeze", "Sub", "Tile", "Transpose", "Unsqueeze", "Where",
))  # fmt: skip
"""Operators whose results can have the infinite values of their inputs."""


def find_recomputed_masks(graph: onnx.GraphProto, nodes: Sequence[onnx.NodeProto], outputs: Collection[str]) -> set[str]:
    """The masks that each segment can compute again, because no layer with weights is needed for them.

    They are boolean tensors, products and sums of the graph's inputs with masking constants, and what is computed from these alone.
    `nodes`: all that depend on an input, in their order.  `outputs`: those of the graph, which are never masks.
    """
    masking = set(_find_masking_constants(graph))
    computed = {value.name for value in graph.input} | {name for node in nodes for name in node.output if name}
    near_input = {value.name for value in graph.input}  # the inputs, and what follows from them without a layer or random numbers
    masks = set[str]()
    for node in nodes:
        if node.op_type in _WEIGHTED | RANDOM:
            continue
        sources = computed.intersection(list_reads(node))
        results = {name for name in node.output if name}
        if sources <= near_input:
            near_input |= results
        masked = node.op_type in _KEEPS_LARGE and not masking.isdisjoint(node.input) and sources <= near_input
        if (_is_boolean(node) or masked or sources <= masks) and results.isdisjoint(outputs):
            masks |= results
    return masks


def find_unbounded_tensors(graph: onnx.GraphProto) -> set[str]:
    """Tensors that can be infinite or NaN for some input, because of a masking constant or because the network tests them for NaN."""
    found = set(_find_masking_constants(graph))
    for node in graph.node:
        if node.op_type in _KEEPS_LARGE and not found.isdisjoint(node.input):
            found.update(node.output)
    return found | {node.input[0] for node in graph.node if node.op_type in {"IsInf", "IsNaN"}}


def _is_boolean(node: onnx.NodeProto) -> bool:
    casts = node.op_type == "Cast" and any(attribute.name == "to" and attribute.i == onnx.TensorProto.BOOL for attribute in node.attribute)
    return casts or node.op_type in _BOOLEAN


def _find_masking_constants(graph: onnx.GraphProto) -> Iterator[str]:
    """Names of the constants with an infinite or very large value."""
    inner = (node for node in graph.node if node.op_type == "Constant")
    constants = [(node.output[0], attribute.t) for node in inner for attribute in node.attribute if attribute.HasField("t")]
    constants += [(weight.name, weight) for weight in graph.initializer]
    return (name for name, tensor in constants if _is_masking(tensor))


def _is_masking(tensor: onnx.TensorProto) -> bool:
    values = numpy_helper.to_array(tensor)
    return values.dtype.kind == "f" and not bool((np.abs(values) <= LARGEST_SENT).all())
