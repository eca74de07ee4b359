"""Merges graphs that differ only in the shapes of their inputs and outputs.

The resolutions of a variant are such graphs, and one session can then run them all. ONNX Runtime
packs int8 weights for each session, so that is the only way to share them.

The package onnx would add 40 MB to a device, so the few fields that lead to the shapes are declared
here. Protobuf keeps all others as they are.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

_FIELDS = {
    "Model": [("graph", 7, "Graph")],
    "Graph": [("input", 11, "Value"), ("output", 12, "Value")],
    "Value": [("type", 2, "Type")],
    "Type": [("tensor", 1, "Tensor")],
    "Tensor": [("shape", 2, "Shape")],
    "Shape": [("axes", 1, "Axis")],
    "Axis": [],
}
"""Message -> the name, number and type of each field. Source: onnx.proto."""
_REPEATED = ("input", "output", "axes")


def merge_shapes(graphs: Sequence[bytes]) -> bytes | None:
    """One ONNX file whose axes are free where those of these files differ.

    The result is None if they differ otherwise too.
    """
    models = list(map(_declare_model().FromString, graphs))
    for axes in zip(*map(_list_axes, models), strict=False):
        if len({axis.SerializeToString() for axis in axes}) > 1:
            for axis in axes:
                axis.Clear()

    merged, *others = {model.SerializeToString() for model in models}
    return None if others else merged


def _list_axes(model: Any) -> list[Any]:
    values = [*model.graph.input, *model.graph.output]
    return [axis for value in values for axis in value.type.tensor.shape.axes]


@cache
def _declare_model() -> Any:
    file = descriptor_pb2.FileDescriptorProto(name="shapes.proto")
    for name, fields in _FIELDS.items():
        message = file.message_type.add(name=name)
        for field, number, kind in fields:
            label = "LABEL_REPEATED" if field in _REPEATED else "LABEL_OPTIONAL"
            message.field.add(
                name=field, number=number, label=label, type="TYPE_MESSAGE", type_name=f".{kind}"
            )

    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("Model"))
