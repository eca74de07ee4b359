"""Finds the tensors of an ONNX graph that should not be sent across a cut.

A mask is a boolean tensor, or one that hides values with a masking constant such as minus infinity,
as an attention mask does. Such values do not survive a codec like float16. This module only names
the tensors, and its callers act on them:

    find_recomputed_masks    backbone.py leaves these out of every cut, and sends the tensors that
                             they are computed from. So each segment, which is the part of the
                             network between two cuts, computes its masks again.
    find_unbounded_tensors   cut_points.py avoids the cuts that would still have to send one of
                             these.

A node in this module is an operator of the graph.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

import numpy as np
import onnx
from onnx import numpy_helper

from drlctl.runtime.models.graph.basics import list_reads, read_attributes

RANDOM = frozenset(
    {
        "Bernoulli",
        "Multinomial",
        "RandomNormal",
        "RandomNormalLike",
        "RandomUniform",
        "RandomUniformLike",
    }
)
"""Operators with random results. Source: ONNX operators, opset 18."""
_BOOLEAN = frozenset({
    "And", "Equal", "Greater", "GreaterOrEqual", "IsInf", "IsNaN", "Less", "LessOrEqual", "Not",
    "Or", "Xor",
})  # fmt: skip
"""Operators with a boolean result. Source: ONNX operators, opset 18."""
_WEIGHTED = frozenset({"Conv", "ConvTranspose", "Einsum", "GRU", "Gemm", "LSTM", "MatMul", "RNN"})
"""Layers with weights. Their results are sent and not computed again."""
LARGEST_SENT = 65504.0
"""Largest finite float16.

A constant with a larger magnitude, or with NaN, counts as a masking constant.
"""
_KEEPS_LARGE = frozenset((
    "Add", "Cast", "Concat", "Expand", "Gather", "Identity", "Mul", "Neg", "Reshape",
    "ScatterElements", "ScatterND", "Slice", "Squeeze", "Sub", "Tile", "Transpose", "Unsqueeze",
    "Where",
))  # fmt: skip
"""Operators whose results can have the infinite values of their inputs."""


def find_recomputed_masks(
    graph: onnx.GraphProto, nodes: Sequence[onnx.NodeProto], outputs: Collection[str]
) -> set[str]:
    """The masks that each segment computes again.

    The operator of such a mask is never a layer with weights, and never random.

    There are three kinds: boolean results, the graph's inputs combined with a masking constant, and
    what is computed from masks alone.
    `nodes`: all that depend on an input, in their order. `outputs`: those of the graph, which are
    never masks.
    """
    masking = set(_find_masking_constants(graph))
    # The inputs, and what follows from them without a layer or random numbers.
    near_input = {value.name for value in graph.input}
    computed = near_input | {name for node in nodes for name in node.output if name}
    masks = set[str]()
    for node in nodes:
        if node.op_type in _WEIGHTED | RANDOM:
            continue
        # What the operator reads, without constants.
        sources = computed.intersection(list_reads(node))
        results = {name for name in node.output if name}
        if sources <= near_input:
            near_input |= results

        masked = (
            node.op_type in _KEEPS_LARGE
            and not masking.isdisjoint(node.input)
            and sources <= near_input
        )
        if (_is_boolean(node) or masked or sources <= masks) and results.isdisjoint(outputs):
            masks |= results
    return masks


def find_unbounded_tensors(graph: onnx.GraphProto) -> set[str]:
    """Find the tensors that can be infinite or NaN for some input.

    They follow from a masking constant, or the network tests them for NaN.
    """
    found = set(_find_masking_constants(graph))
    for node in graph.node:
        if node.op_type in _KEEPS_LARGE and not found.isdisjoint(node.input):
            found.update(node.output)
    return found | {node.input[0] for node in graph.node if node.op_type in {"IsInf", "IsNaN"}}


def _is_boolean(node: onnx.NodeProto) -> bool:
    casts = node.op_type == "Cast" and read_attributes(node)["to"] == onnx.TensorProto.BOOL
    return casts or node.op_type in _BOOLEAN


def _find_masking_constants(graph: onnx.GraphProto) -> Iterator[str]:
    """Names of the constants with an infinite or very large value."""
    inner = (node for node in graph.node if node.op_type == "Constant")
    constants = [
        (node.output[0], attribute.t)
        for node in inner
        for attribute in node.attribute
        if attribute.HasField("t")
    ]
    constants += [(weight.name, weight) for weight in graph.initializer]
    return (name for name, tensor in constants if _is_masking(tensor))


def _is_masking(tensor: onnx.TensorProto) -> bool:
    values = numpy_helper.to_array(tensor)
    return values.dtype.kind == "f" and not bool((np.abs(values) <= LARGEST_SENT).all())
