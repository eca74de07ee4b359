"""Tests of making the batch axis of segments dynamic."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import onnx
import pytest
from onnx import TensorProto, helper, numpy_helper

from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.models.graph.batch_axis import BATCH, enable_batches, open_batch_axis
from drlctl.runtime.models.graph.staged_graph import read_tensor_spec
from drlctl.runtime.models.graph.trial import NO_WEIGHTS, Weights, open_trial_session


def graph(
    nodes: list[onnx.NodeProto],
    constants: dict[str, list[int]],
    inputs: tuple[int, ...],
    outputs: tuple[int, ...],
) -> onnx.ModelProto:
    """A float model x -> y with batch size one and integer constants."""
    weights = [
        numpy_helper.from_array(np.array(values, np.int64), name)
        for name, values in constants.items()
    ]
    body = helper.make_graph(
        nodes,
        "segment",
        [helper.make_tensor_value_info("x", TensorProto.FLOAT, inputs)],
        [helper.make_tensor_value_info("y", TensorProto.FLOAT, outputs)],
        initializer=weights,
    )
    return helper.make_model(body, opset_imports=[helper.make_opsetid("", 18)], ir_version=10)


def batched(single: onnx.ModelProto, weights: Weights = NO_WEIGHTS) -> tuple[onnx.ModelProto, str]:
    """`enable_batches` of a model with fixed shapes."""
    return enable_batches(
        single,
        [read_tensor_spec(value, value.name) for value in single.graph.input],
        {"x": 2},
        weights,
    )


def test_every_segment_of_a_built_model_is_open(digits_model: Path) -> None:
    """All segments of a built model have a dynamic batch axis, and the manifest says so."""
    for info in load_manifest(digits_model).variants.values():
        assert all(file.any_batch for file in info.segments.values())
        for file in list(info.segments.values())[::7]:
            segment = onnx.load(digits_model / file.path, load_external_data=False)
            assert [
                value.type.tensor_type.shape.dim[0].dim_param for value in segment.graph.output
            ] == [BATCH]


def test_weights_kept_elsewhere_are_those_of_the_check() -> None:
    """A segment whose weights are stored separately can be converted, and keeps the references to
    them.
    """
    single = graph([helper.make_node("MatMul", ["x", "w"], ["y"])], {}, (1, 3), (1, 2))
    reference = TensorProto(
        name="w", data_type=TensorProto.FLOAT, dims=(3, 2), data_location=TensorProto.EXTERNAL
    )
    reference.external_data.add(key="location", value="weights")
    single.graph.initializer.append(reference)
    opened, reason = batched(single, {"w": np.arange(6, dtype=np.float32).reshape(3, 2)})
    assert not reason
    assert list(opened.graph.initializer) == [reference]


@pytest.mark.parametrize("allowzero", [0, 1])
def test_constant_reshape_keeps_its_batch(allowzero: int) -> None:
    """A reshape with a constant shape gets a dynamic batch, and others with the same constant stay
    the same.
    """
    nodes = [
        helper.make_node("Reshape", ["x", "flat"], ["rows"], allowzero=allowzero),
        helper.make_node("Reshape", ["bias", "flat"], ["row"]),
        helper.make_node("Cast", ["row"], ["offset"], to=TensorProto.FLOAT),
        helper.make_node("Add", ["rows", "offset"], ["y"]),
    ]
    single = graph(nodes, {"flat": [1, 6], "bias": [0, 1, 2, 3, 4, 5]}, (1, 2, 3), (1, 6))
    opened, _ = batched(single)
    x = np.arange(24, dtype=np.float32).reshape(4, 2, 3)
    (y,) = open_trial_session(opened).run(None, {"x": x})
    np.testing.assert_array_equal(y, x.reshape(4, 6) + np.arange(6))


def test_no_constant_is_left_unread() -> None:
    """Constants that are not used after the conversion are removed."""
    single = graph(
        [helper.make_node("Reshape", ["x", "flat"], ["y"])],
        {"flat": [1, 6], "other": [1]},
        (1, 2, 3),
        (1, 6),
    )
    assert {tensor.name for tensor in open_batch_axis(single).graph.initializer} == {"y_shape"}


def test_model_given_is_left_alone() -> None:
    """The conversion does not change its input."""
    single = graph([helper.make_node("Relu", ["x"], ["y"])], {}, (1, 3), (1, 3))
    before = single.SerializeToString(deterministic=True)
    open_batch_axis(single)
    assert single.SerializeToString(deterministic=True) == before


@pytest.mark.parametrize("shape", [(), (2, 3)])
def test_no_leading_axis_of_one_is_refused(shape: tuple[int, ...]) -> None:
    """An input without a leading axis of one is refused."""
    with pytest.raises(InvalidConfig, match="must have a leading batch axis of one"):
        open_batch_axis(graph([helper.make_node("Relu", ["x"], ["y"])], {}, shape, shape))


@pytest.mark.parametrize(
    ("nodes", "constants"),
    [
        ([helper.make_node("ReduceSum", ["x", "axes"], ["y"], keepdims=1)], {"axes": [0]}),
        ([helper.make_node("Slice", ["x", "from", "to"], ["y"])], {"from": [0], "to": [1]}),
    ],
)
def test_batch_that_does_not_reach_the_output_is_refused(
    nodes: list[onnx.NodeProto], constants: dict[str, list[int]]
) -> None:
    """A model whose output has no batch axis is refused."""
    with pytest.raises(InvalidConfig, match="y"):
        open_batch_axis(graph(nodes, constants, (1, 3), (1, 3)))


def test_mixed_batch_is_refused() -> None:
    """A model that mixes the rows of a batch is detected by running it, and stays as it was."""
    single = graph([helper.make_node("Softmax", ["x"], ["y"], axis=0)], {}, (1, 3), (1, 3))
    kept, reason = batched(single)
    assert kept is single
    assert "mixes its batch" in reason


@pytest.mark.parametrize("axes", [[], [0, 1], [-2, -1]])
def test_rows_that_meet_only_for_rare_inputs_are_not_batched(axes: list[int]) -> None:
    """The largest value of the whole batch changes the prediction only if it is above 100, which
    random rows never are.
    """
    nodes = [
        helper.make_node("ReduceMax", ["x", "axes"], ["top"]),
        helper.make_node("Cast", ["limit"], ["floor"], to=TensorProto.FLOAT),
        helper.make_node("Max", ["top", "floor"], ["scale"]),
        helper.make_node("Div", ["x", "scale"], ["y"]),
    ]
    assert "ReduceMax" in batched(graph(nodes, {"limit": [100], "axes": axes}, (1, 3), (1, 3)))[1]


@pytest.mark.parametrize(("rows", "opened"), [(4, True), (1, False)])
def test_indices_are_tried_within_their_table(rows: int, *, opened: bool) -> None:
    """A segment with integer indices is converted if it runs with small ones."""
    table = numpy_helper.from_array(np.ones((rows, 3), np.float32), "table")
    body = helper.make_graph(
        [helper.make_node("Gather", ["table", "x"], ["y"])],
        "segment",
        [helper.make_tensor_value_info("x", TensorProto.INT64, (1, 40))],
        [helper.make_tensor_value_info("y", TensorProto.FLOAT, (1, 40, 3))],
        initializer=[table],
    )
    model = helper.make_model(body, opset_imports=[helper.make_opsetid("", 18)], ir_version=10)
    assert (batched(model)[1] == "") == opened
