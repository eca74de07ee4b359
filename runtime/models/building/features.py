"""The features of a graph at its cuts, and their values on examples. Heads are fitted to them."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from copy import deepcopy
from typing import Any

import numpy as np
import onnx
from msgspec.structs import replace
from onnx import TensorProto

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.artifacts.manifest import VariantInput
from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.host.threads import map_in_threads
from drlctl.runtime.inference.deviation import Tensors
from drlctl.runtime.inference.own_inputs import OwnInputs
from drlctl.runtime.media.images import Frame, ImageFiles
from drlctl.runtime.models.graph.basics import append_node, find_channel_axis
from drlctl.runtime.models.graph.onnx_file import list_inputs
from drlctl.runtime.models.graph.staged_graph import StagedGraph
from drlctl.runtime.models.graph.trial import open_trial_session

FEATURE_TYPES = ("float32", "float16", "uint8")

Preparation = VariantInput | Callable[[Tensors], Tensors]
"""A variant's own preprocessing, or the function from an example to the full model's inputs."""


def find_features(graph: StagedGraph, cut: int) -> tuple[str, tuple[int, ...]] | None:
    """The name and the shape of the largest tensor of features at a cut."""
    tensors = zip(graph.cuts[cut], graph.get_specs(cut), strict=True)
    found = [
        (name, spec.shape)
        for name, spec in tensors
        if spec.dtype in FEATURE_TYPES and len(spec.shape) > 1 and spec.shape[0] == 1
    ]
    return max(found, key=lambda pair: math.prod(pair[1]), default=None)


def append_pooling(model: onnx.ModelProto, graph: StagedGraph, cut: int) -> str:
    """Append nodes that reduce a cut's features to float32 [N, F].

    Flat features stay as they are. Returns the name of the nodes' output.
    """
    found = find_features(graph, cut)
    if found is None:
        raise InvalidModel(f"partition point {cut} has no suitable features")
    name, shape = found
    tensor = append_node(model, "Cast", name, to=TensorProto.FLOAT)
    if len(shape) == 2:
        return tensor

    axis = find_channel_axis(shape)
    if axis != 1:
        tensor = append_node(model, "Transpose", tensor, perm=[0, axis, *range(1, axis)])
    mean = append_node(model, "GlobalAveragePool", tensor)
    square = append_node(model, "GlobalAveragePool", append_node(model, "Mul", tensor, tensor))
    variance = append_node(
        model, "Relu", append_node(model, "Sub", square, append_node(model, "Mul", mean, mean))
    )
    return append_node(
        model,
        "Flatten",
        append_node(model, "Concat", mean, append_node(model, "Sqrt", variance), axis=1),
    )


def observe_examples(
    model: onnx.ModelProto, names: Sequence[str], examples: Examples, preparation: Preparation
) -> list[np.ndarray]:
    """The flattened values [N, F] of each named tensor. Raises the errors of ONNX Runtime."""
    opened = deepcopy(model)
    del opened.graph.output[:]
    opened.graph.output.extend(onnx.ValueInfoProto(name=name) for name in dict.fromkeys(names))
    session = open_trial_session(opened)
    inputs = [value.name for value in list_inputs(model)]
    read = _make_reader(examples, preparation)

    def run(index: int) -> Any:
        return session.run(list(names), dict(zip(inputs, read(index), strict=True)))

    rows = map_in_threads(run, range(len(examples.labels)))
    return [np.stack(column).reshape(len(rows), -1) for column in zip(*rows, strict=True)]


def _make_reader(examples: Examples, preparation: Preparation) -> Callable[[int], Tensors]:
    """The function from the index of an example to a graph's inputs.

    It decodes a file as a node does.
    """
    if not isinstance(preparation, VariantInput):
        return lambda index: preparation(examples.inputs(index))
    own = OwnInputs(preparation)
    if isinstance(examples.images, ImageFiles) and preparation.images is not None:
        _, channels, height, width = preparation.input.shape
        files = ImageFiles(
            examples.images.files, channels, Frame(height, width, preparation.images)
        )
        examples = replace(examples, images=files)
    return lambda index: own.convert([own.resize(examples.inputs(index)[0])])
