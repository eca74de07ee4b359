"""Variable batch sizes for segments that were exported with a batch of one.

The first dimension of each input becomes a symbol, and shape inference finds the other shapes. Only
the target shapes of Reshape nodes are constants that contain the batch size. There 1 is replaced by
0, which copies the dimension from the input.

Two checks show that the segment still computes each row separately: the symbol must reach every
output, and random rows must have the same results alone and in a batch. A segment whose shapes are
variable already needs only the second check.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import deepcopy

import numpy as np
import onnx
import onnxruntime as ort
from onnx import numpy_helper

from drlctl.runtime.artifacts.examples import draw_tensor
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.models.graph.basics import collect_weights, drop_unused, read_attributes
from drlctl.runtime.models.graph.staged_graph import check_well_formed, has_fixed_shape
from drlctl.runtime.models.graph.trial import NO_WEIGHTS, Weights, open_trial_session

BATCH = "batch"
"""Name of the variable dimension."""

NUM_ROWS = 3
"""The size of the batch that is compared with its single rows."""
ANY_INTEGER, ANY_INDEX = (-128, 255), (0, 1)
"""The ranges of random integers.

The first is for quantised values and images, and the second for indices into tables of unknown
size.
"""
_ACROSS_ROWS = frozenset({
    "Compress", "DynamicQuantizeLinear", "DynamicQuantizeLSTM", "DynamicQuantizeMatMul",
    "If", "Loop", "NonMaxSuppression", "NonZero", "Scan", "Unique",
})  # fmt: skip
"""Operators whose branch, scale or number of results depends on all rows."""


def enable_batches(
    segment: onnx.ModelProto,
    typical: Sequence[TensorSpec],
    ranks: Mapping[str, int],
    weights: Weights = NO_WEIGHTS,
    *,
    is_tried: bool = False,
) -> tuple[onnx.ModelProto, str]:
    """Give a segment a variable batch size, if its rows can be computed together.

    Args:
        segment: The segment's graph.
        typical: The inputs of one request.
        ranks: The number of axes of each tensor, by name.
        weights: The weights that are stored outside the segment.
        is_tried: Whether each of its stages has passed the check with random rows.

    Returns:
        The new segment and "", or the unchanged segment and the reason why its rows must run one at
            a time.
    """
    try:
        _check_operators(segment.graph, ranks)
        if any(spec.shape[:1] != (1,) for spec in typical):
            raise InvalidConfig("an input has no batch axis")
        if all(map(has_fixed_shape, segment.graph.input)):
            opened = open_batch_axis(segment)
        else:
            opened = segment
        if not is_tried:
            check_batch_axis(segment, opened, typical, weights)
    except InvalidConfig as exc:
        return segment, str(exc)
    return opened, ""


def _check_operators(graph: onnx.GraphProto, ranks: Mapping[str, int]) -> None:
    """Raise InvalidConfig for operators through which one row can change another's prediction.

    A check with random rows may not reveal them.
    """
    constants = collect_weights(graph)
    for node in graph.node:
        if node.op_type in _ACROSS_ROWS or (
            node.op_type.startswith("Reduce") and _reduces_first_axis(node, constants, ranks)
        ):
            raise InvalidConfig(f"its operator {node.op_type} looks at all rows of a batch at once")


def _reduces_first_axis(
    node: onnx.NodeProto, constants: Mapping[str, onnx.TensorProto], ranks: Mapping[str, int]
) -> bool:
    """Whether a Reduce operator may reduce the batch axis.

    Also True if it has no axes, which means all, or unknown ones.
    """
    axes = read_attributes(node).get("axes")
    if len(node.input) > 1 and node.input[1] in constants:
        axes = numpy_helper.to_array(constants[node.input[1]]).reshape(-1).tolist()
    # The axis -rank is the axis 0.
    return not axes or 0 in axes or -ranks.get(node.input[0], 1) >= min(axes)


def open_batch_axis(segment: onnx.ModelProto) -> onnx.ModelProto:
    """A copy of a segment in which each input and output [1, ...] becomes [batch, ...].

    Raises InvalidConfig if an input or output has no leading dimension of 1, or if a constant in
    the graph fixes the batch size.
    """
    model = deepcopy(segment)
    del model.graph.value_info[:]  # these shapes have a batch of one; they are inferred anew below
    for value in model.graph.input:
        _open(value)

    expected = [_open(value) for value in model.graph.output]
    _keep_first_axis(model)
    for value in model.graph.output:
        # So that the inference does not use the expected shapes.
        value.type.tensor_type.ClearField("shape")

    try:
        inferred = onnx.shape_inference.infer_shapes(model, strict_mode=True, data_prop=True)
    except onnx.shape_inference.InferenceError as exc:
        raise InvalidConfig(f"the batch axis cannot be opened: {exc}") from exc

    for value, found, shape in zip(
        model.graph.output, inferred.graph.output, expected, strict=True
    ):
        if _get_shape(found) != shape:
            raise InvalidConfig(
                f"output {value.name!r} must have shape {shape} for a batch, got"
                f" {_get_shape(found)}"
            )
        value.CopyFrom(found)

    check_well_formed(model)
    return model


def check_batch_axis(
    single: onnx.ModelProto,
    batched: onnx.ModelProto,
    typical: Sequence[TensorSpec],
    weights: Weights,
) -> None:
    """Compare the results of random rows alone and in a batch.

    Raises InvalidConfig if they differ, or if the segment does not run.

    Floats may differ by 1e-4 of the largest value, and quantised values by one step, because
    kernels for batches add in another order.
    """
    session = open_trial_session(single, weights)
    try:
        rows, alone = _run_rows(typical, session, ANY_INTEGER)
    except InvalidConfig:  # integers may be indices of a small table
        rows, alone = _run_rows(typical, session, ANY_INDEX)

    try:
        together = _run(
            session if batched is single else open_trial_session(batched, weights),
            [np.concatenate(column) for column in zip(*rows, strict=True)],
        )
    except Exception as exc:  # ONNX Runtime's exceptions have no common base
        raise InvalidConfig(f"a batch of {NUM_ROWS} does not run: {exc}") from exc

    # `alone` is [row][output], so `expected` has this output of each single row.
    for value, found, *expected in zip(batched.graph.output, together, *alone, strict=True):
        if any(row.shape != (1, *found.shape[1:]) for row in expected):
            raise InvalidConfig(f"output {value.name!r} has no batch axis")
        wanted = np.concatenate(expected).astype(np.float64)
        if found.dtype.kind == "f":
            tolerance = 1e-4 * float(np.abs(wanted[np.isfinite(wanted)]).max(initial=0.0))
        else:
            tolerance = 1.0 if found.dtype in (np.int8, np.uint8) else 0.0
        if found.shape != wanted.shape or not np.allclose(found, wanted, rtol=0.0, atol=tolerance):
            raise InvalidConfig(
                f"output {value.name!r} differs between single rows and a batch of {NUM_ROWS}, so"
                " the model mixes its batch"
            )


Rows = list[list[np.ndarray]]


def _run_rows(
    specs: Sequence[TensorSpec], session: ort.InferenceSession, limits: tuple[int, int]
) -> tuple[Rows, Rows]:
    """Random rows, and their results. Raises InvalidConfig if the model does not take them."""
    rng = np.random.default_rng(0)
    rows = [[_sample(spec, rng, *limits) for spec in specs] for _ in range(NUM_ROWS)]
    try:
        return rows, [_run(session, row) for row in rows]
    except Exception as exc:  # ONNX Runtime's exceptions have no common base
        raise InvalidConfig(f"random rows do not run: {exc}") from exc


def _open(value: onnx.ValueInfoProto) -> list[int | str]:
    """Make the first dimension variable, and return the new shape."""
    shape = _get_shape(value)
    if not shape or shape[0] != 1:
        raise InvalidConfig(
            f"tensor {value.name!r} must have a leading batch axis of one, got shape {shape}"
        )
    value.type.tensor_type.shape.dim[0].dim_param = BATCH
    return _get_shape(value)


def _get_shape(value: onnx.ValueInfoProto) -> list[int | str]:
    return [extent.dim_param or extent.dim_value for extent in value.type.tensor_type.shape.dim]


def _keep_first_axis(model: onnx.ModelProto) -> None:
    """Replace the constant target shapes [1, ...] of Reshape nodes by [0, ...]."""
    graph = model.graph
    weights = collect_weights(graph)
    for node in graph.node:
        if node.op_type != "Reshape" or node.input[0] in weights or node.input[1] not in weights:
            continue
        target = numpy_helper.to_array(weights[node.input[1]]).copy()
        literal = [
            attribute
            for attribute in node.attribute
            if attribute.name == "allowzero" and attribute.i
        ]
        if not target.size or target[0] != 1 or (literal and not target.all()):
            continue

        for attribute in literal:
            attribute.i = 0  # allowzero gives zeros another meaning; the old shape had none
        target[0] = 0
        name = f"{node.output[0]}_shape"
        graph.initializer.append(numpy_helper.from_array(target, name))
        node.input[1] = name
    drop_unused(graph)


def _sample(spec: TensorSpec, rng: np.random.Generator, lowest: int, highest: int) -> np.ndarray:
    dtype = np.dtype(spec.dtype)
    if dtype.kind not in "iu":
        return draw_tensor(spec, rng)
    info = np.iinfo(dtype)
    return rng.integers(
        max(info.min, lowest), min(info.max, highest), size=spec.shape, endpoint=True
    ).astype(dtype)


def _run(session: ort.InferenceSession, tensors: list[np.ndarray]) -> list[np.ndarray]:
    names = [value.name for value in session.get_inputs()]
    return session.run(None, dict(zip(names, tensors, strict=True)))
