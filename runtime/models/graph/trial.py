"""ONNX Runtime sessions for checks during the build of a model."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator, Mapping, Sequence
from types import MappingProxyType

import numpy as np
import onnx
import onnxruntime as ort
from onnx import helper

from drlctl.runtime.models.graph.basics import collect_values
from drlctl.runtime.models.graph.skeleton import make_skeleton, read_weights

Inputs = Sequence[np.ndarray]
"""All inputs of one request, with a batch of one."""

Weights = Mapping[str, np.ndarray]
"""External weights of a graph by name (runtime/models/graph/weights.py)."""

NO_WEIGHTS: Weights = MappingProxyType({})
FATAL = 4
"""Highest severity of ONNX Runtime's log messages."""


def open_trial_session(
    model: onnx.ModelProto, weights: Weights = NO_WEIGHTS, *, optimised: bool = True
) -> ort.InferenceSession:
    """A session with one thread that logs no errors, because the caller handles them.

    Raises ONNX Runtime's own exceptions, whose only common base is Exception.
    """
    options = make_trial_options(model, weights, optimised=optimised)
    return open_serialised(model.SerializeToString(), options)


def open_serialised(content: bytes, options: ort.SessionOptions) -> ort.InferenceSession:
    """Like `open_trial_session`, for the bytes of a model."""
    session = ort.InferenceSession(
        content, options, providers=["CPUExecutionProvider"], enable_fallback=0
    )
    session._model_bytes = None  # it would keep them for a change of providers
    return session


def make_trial_options(
    model: onnx.ModelProto, weights: Weights = NO_WEIGHTS, *, optimised: bool = True
) -> ort.SessionOptions:
    """The options of a trial session. The weights must be kept until it is open."""
    options = ort.SessionOptions()
    options.intra_op_num_threads = 1
    options.log_severity_level = FATAL

    # A graph may name no file.
    options.add_session_config_entry(
        "session.model_external_initializers_file_folder_path", os.devnull
    )
    # An arena would keep the memory of weights that were rearranged.
    options.add_session_config_entry("session.use_device_allocator_for_initializers", "1")
    if not optimised:
        options.graph_optimization_level = ort.GraphOptimizationLevel.ORT_DISABLE_ALL

    outside = [
        tensor.name
        for tensor in model.graph.initializer
        if tensor.data_location == onnx.TensorProto.EXTERNAL
    ]
    options.add_external_initializers(
        outside, [ort.OrtValue.ortvalue_from_numpy(weights[name]) for name in outside]
    )
    return options


# ----------------------------------------------------------------
# Values of inner tensors. Those of a detector for images of 640x640 need gigabytes, so they are
# computed in groups.

MAX_GROUP_BYTES = 2**27


def observe(
    model: onnx.ModelProto, names: Sequence[str], examples: Sequence[Inputs]
) -> Iterator[dict[str, np.ndarray]]:
    """Yield the values of the named tensors of a graph with inferred shapes.

    Each item has one group of tensors for one example. Raises the same errors as
    `open_trial_session`.
    """
    known = collect_values(model.graph)
    inputs = [value.name for value in model.graph.input]
    opened = make_skeleton(model)
    weights = read_weights(model, opened)
    for group in _split_groups([known[name] for name in names if name not in inputs]):
        del opened.graph.output[:]
        opened.graph.output.extend(group)
        session = open_trial_session(opened, weights)
        wanted = [value.name for value in group]
        for example in examples:
            yield dict(
                zip(
                    wanted,
                    session.run(wanted, dict(zip(inputs, example, strict=True))),
                    strict=True,
                )
            )

    for example in examples:
        yield {name: value for name, value in zip(inputs, example, strict=True) if name in names}


def _split_groups(values: Sequence[onnx.ValueInfoProto]) -> Iterator[list[onnx.ValueInfoProto]]:
    """Consecutive tensors with at most MAX_GROUP_BYTES together, or a single one."""
    group: list[onnx.ValueInfoProto] = []
    size = 0
    for value in values:
        kind = value.type.tensor_type
        num_bytes = (
            math.prod(extent.dim_value for extent in kind.shape.dim)
            * helper.tensor_dtype_to_np_dtype(kind.elem_type).itemsize
        )
        if group and size + num_bytes > MAX_GROUP_BYTES:
            yield group
            group = []
            size = 0
        group.append(value)
        size += num_bytes

    if group:
        yield group
