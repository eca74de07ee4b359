"""The numerical precision of an ONNX file, and the tolerance for comparing its outputs.

Accelerators round integers and short floats differently from the CPU. OpenVINO differs by 2.5 % for
a quantised ResNet-18.
"""

from __future__ import annotations

import re

import numpy as np

from drlctl.runtime.inference import onnx_fields as fields
from drlctl.runtime.inference.deviation import TOLERANCE, Tensors, measure_deviation
from drlctl.runtime.inference.onnx_fields import read_field

ROUNDED_SHARE, ROUNDED_TOLERANCE = 0.05, 0.5
"""The results of a graph with fewer bits than float32 may differ by this share of the largest one,
and by this relative difference.
"""
QUANTISED = re.compile(rb"^Q[A-Z]|[Qq]uantize|Integer|NBits|Bnb4|FpQ4")
"""Matches the quantised operators of ONNX and ONNX Runtime, such as QLinearConv and MatMulNBits."""
SHORT_FLOATS = frozenset((10, 16))
"""ONNX's numbers of float16 and bfloat16. Only quantised operators use shorter floats."""


def has_full_precision(model: bytes) -> bool:
    """Whether an ONNX file has neither quantised operators nor floats of 16 bits."""
    function_nodes = read_field(model, fields.MODEL_FUNCTION, fields.FUNCTION_NODE)
    graphs = read_field(model, fields.MODEL_GRAPH)
    return not any(map(_graph_rounds, graphs)) and not any(map(_node_rounds, function_nodes))


def _graph_rounds(graph: bytes) -> bool:
    types = read_field(graph, fields.GRAPH_WEIGHT, fields.TENSOR_TYPE)
    types += read_field(
        graph, fields.GRAPH_INPUT, fields.INPUT_TYPE, fields.TYPE_TENSOR, fields.ELEMENT_TYPE
    )
    nodes = read_field(graph, fields.GRAPH_NODE)
    return not SHORT_FLOATS.isdisjoint(types) or any(map(_node_rounds, nodes))


def _node_rounds(node: bytes) -> bool:
    if any(map(QUANTISED.search, read_field(node, fields.NODE_TYPE))):
        return True

    types = read_field(node, fields.NODE_ATTRIBUTE, fields.ATTRIBUTE_TENSOR, fields.TENSOR_TYPE)
    for attribute in read_field(node, fields.NODE_ATTRIBUTE):
        if read_field(attribute, fields.ATTRIBUTE_NAME) == [b"to"]:  # of a Cast
            types += read_field(attribute, fields.ATTRIBUTE_INTEGER)
    subgraphs = read_field(node, fields.NODE_ATTRIBUTE, fields.ATTRIBUTE_GRAPH)
    return not SHORT_FLOATS.isdisjoint(types) or any(map(_graph_rounds, subgraphs))


def agree(found: Tensors, expected: Tensors, *, is_exact: bool) -> bool:
    """Whether two results of a graph differ only by rounding.

    `is_exact`: whether the graph has full precision.
    """
    if is_exact or len(found) != len(expected):
        return measure_deviation(found, expected).relative <= TOLERANCE
    return all(map(_agree_roughly, found, expected, strict=False))


def _agree_roughly(found: np.ndarray, expected: np.ndarray) -> bool:
    difference = measure_deviation([found], [expected])
    if expected.dtype == object:  # texts
        return not difference.absolute

    largest = np.abs(expected[np.isfinite(expected)].astype(np.float64)).max(initial=0)
    if difference.absolute > ROUNDED_SHARE * largest:
        return False
    return expected.dtype.kind != "f" or difference.relative <= ROUNDED_TOLERANCE
