"""Choice of the convolutions that are quantised: those that lose little precision and gain time.

Precision and time are estimated from the graph and measured activations, never from timings, so
every machine builds the same stages.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
import onnx
from onnx import numpy_helper

from drlctl.runtime.models.graph.basics import collect_readers, collect_shapes, collect_weights
from drlctl.runtime.models.graph.cut_points import count_node_flops
from drlctl.runtime.models.quantise.integer_weights import LEVELS

FOLLOWING = ("Add", "Clip", "Concat", "MaxPool", "Relu")
"""Operators that are quantised too if one of their inputs comes from a quantised operator."""
LARGEST_ERROR = 0.1
"""The largest error that rounding its input may cause in a convolution's output.

The error is relative to the output's standard deviation.

Most layers are near 0.02. Depthwise convolutions behind a Hardswish reach 0.9, because some of
their channels have much smaller values.
"""
MIN_FLOPS = 60
"""The FLOPs that integer kernels must do for each value converted between float and integers.

It was measured with AVX2.
"""
CONVERSION_VALUES = 10_000
"""Fixed cost of a conversion between float and integers, expressed as a number of converted values.
"""


class Activation(NamedTuple):
    """Statistics of one tensor over all calibration inputs."""

    lowest: float
    highest: float
    means: np.ndarray
    """float64 [C], for a tensor [1, C, ...]"""
    squares: np.ndarray
    """float64 [C], means of the squared values."""

    @property
    def scale(self) -> float:
        """Step between two quantised values."""
        return (max(0.0, self.highest) - min(0.0, self.lowest)) / LEVELS


def choose_layers(
    graph: onnx.GraphProto, activations: Mapping[str, Activation]
) -> list[onnx.NodeProto]:
    """Choose the convolutions to quantise, and the operators between them, in graph order.

    The first convolution stays in float. So do those that compute outputs, because a confidence
    could never exceed the largest in the sample. `activations` has the statistics of the inputs and
    outputs of all convolutions.
    """
    weights = collect_weights(graph)
    convolutions = [node for node in graph.node if node.op_type == "Conv"]
    sensitive = [
        node
        for node in convolutions[1:]
        if node.input[1] in weights
        and estimate_input_error(node, numpy_helper.to_array(weights[node.input[1]]), activations)
        > LARGEST_ERROR
    ]
    in_float = {node.output[0] for node in (convolutions[0], *sensitive)}
    in_float |= _find_source_convolutions(
        graph, {node.input[0] for node in sensitive} | {value.name for value in graph.output}
    )
    chosen = _add_following(graph, {node.output[0] for node in convolutions} - in_float)
    shapes = collect_shapes(graph)
    kept = {
        node.output[0]
        for group in _group_connected(chosen)
        if _gains_time(graph, group, shapes)
        for node in group
    }
    return [node for node in chosen if node.output[0] in kept]


def estimate_input_error(
    node: onnx.NodeProto, weight: np.ndarray, activations: Mapping[str, Activation]
) -> float:
    """Estimate the error of a convolution's output if its input is quantised with one scale.

    The error is relative to the output's standard deviation.
    """
    output = activations[node.output[0]]
    variance = float((output.squares - np.square(output.means)).sum())
    # Of a uniform distribution.
    noise = (
        float(np.square(weight, dtype=np.float64).sum())
        * activations[node.input[0]].scale ** 2
        / 12
    )
    if variance > 0:
        return math.sqrt(noise / variance)
    return 0.0


def _find_source_convolutions(graph: onnx.GraphProto, wanted: set[str]) -> set[str]:
    """Find the outputs of the convolutions from which the wanted tensors are computed.

    Only those without another layer in between count. They would round their outputs, which is as
    bad as rounding the wanted tensors.
    """
    found = set[str]()
    for node in reversed(graph.node):
        if wanted.isdisjoint(node.output):
            continue
        if node.op_type == "Conv":
            found.add(node.output[0])
        elif node.op_type not in ("Gemm", "MatMul"):
            wanted = wanted | set(node.input)
    return found


def _add_following(graph: onnx.GraphProto, convolutions: set[str]) -> list[onnx.NodeProto]:
    """The convolutions with these outputs, and the FOLLOWING operators that read their results."""
    chosen = []
    reached = set[str]()
    for node in graph.node:
        if node.output[0] in convolutions or (
            node.op_type in FOLLOWING and not reached.isdisjoint(node.input)
        ):
            chosen.append(node)
            reached.update(node.output)
    return chosen


def _group_connected(nodes: Sequence[onnx.NodeProto]) -> list[list[onnx.NodeProto]]:
    """Groups of nodes that exchange tensors."""
    groups: list[tuple[set[str], list[onnx.NodeProto]]] = []
    for node in nodes:
        tensors = {*node.input, *node.output}
        members = [node]
        apart = []
        for group in groups:
            if group[0].isdisjoint(node.input):
                apart.append(group)
            else:
                tensors = tensors | group[0]
                members = group[1] + members
        groups = [*apart, (tensors, members)]
    return [members for _, members in groups]


def _gains_time(
    graph: onnx.GraphProto, group: Sequence[onnx.NodeProto], shapes: Mapping[str, tuple[int, ...]]
) -> bool:
    """Whether integer kernels save more time in a group than conversions at its borders take."""
    produced = {name for node in group for name in node.output}
    readers = collect_readers(graph)
    constants = {tensor.name for tensor in graph.initializer}
    entering = {name for node in group for name in node.input if name} - produced - constants
    leaving = {
        name
        for name in produced
        if not readers[name]
        or any(graph.node[at].output[0] not in produced for at in readers[name])
    }
    num_values = sum(
        math.prod(shapes.get(name, ())) + CONVERSION_VALUES for name in entering | leaving
    )
    return (
        sum(count_node_flops(node, shapes) for node in group if node.op_type == "Conv")
        >= MIN_FLOPS * num_values
    )
