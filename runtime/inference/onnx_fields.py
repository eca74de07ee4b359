"""Reads single fields of ONNX files, which are protobuf messages.

The package onnx would add 40 MB to a device. The numbers are those of onnx.proto.
"""

from __future__ import annotations

from typing import Any

from google.protobuf.empty_pb2 import Empty
from google.protobuf.unknown_fields import UnknownFieldSet

MODEL_GRAPH, MODEL_FUNCTION, FUNCTION_NODE = 7, 25, 7
GRAPH_NODE, GRAPH_WEIGHT, GRAPH_INPUT = 1, 5, 11
NODE_INPUT, NODE_TYPE, NODE_ATTRIBUTE = 1, 4, 5
ATTRIBUTE_NAME, ATTRIBUTE_INTEGER, ATTRIBUTE_TENSOR, ATTRIBUTE_GRAPH = 1, 3, 5, 6
TENSOR_SHAPE, TENSOR_TYPE, TENSOR_NAME, TENSOR_PLACE, KEY, VALUE = 1, 2, 8, 13, 1, 2
INPUT_TYPE, TYPE_TENSOR, ELEMENT_TYPE = 2, 1, 1


def read_field(message: bytes, *path: int) -> list[Any]:
    """The values of the field with this number, or with these numbers of nested fields.

    Parsed as `Empty`, all fields of a message are unknown, and so stay raw.
    """
    values = [message]
    for number in path:
        values = [
            field.data
            for value in values
            for field in UnknownFieldSet(Empty.FromString(value))
            if field.field_number == number
        ]
    return values
