"""Tests of storing weights separately from graphs."""

from __future__ import annotations

import msgspec
import numpy as np
import onnx
import pytest
from onnx import helper

from drlctl.runtime.artifacts.examples import draw_examples
from drlctl.runtime.artifacts.manifest import count_payload_bytes
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.models.graph.skeleton import MIN_DETACHED_BYTES
from drlctl.runtime.models.graph.staged_graph import StagedGraph
from drlctl.runtime.models.graph.trial import open_trial_session
from drlctl.runtime.models.graph.weights import detach_weights, list_detached_names
from drlctl.runtime.models.quantise.graph_variants import int8
from tests.support.models.graphs import SHAPE, assert_splits_transparently, chain_of_blocks, run
from tests.support.models.stages import stage

pytestmark = pytest.mark.usefixtures("_small_layers_gain_time")

CHANNELS = 16


def quantised() -> StagedGraph:
    """The int8 variant of a network with uint8 images."""
    model = chain_of_blocks(2, (1,), channels=CHANNELS)
    cast = helper.make_node("Cast", ["image"], ["x"], name="cast", to=onnx.TensorProto.FLOAT)
    model.graph.node.insert(0, cast)
    model.graph.input[0].CopyFrom(
        helper.make_tensor_value_info("image", onnx.TensorProto.UINT8, SHAPE)
    )
    graph = stage(onnx.shape_inference.infer_shapes(model, strict_mode=True))
    examples = draw_examples([TensorSpec(shape=SHAPE, dtype="uint8")], 16, np.random.default_rng(0))
    return int8(graph, [examples.inputs(index) for index in range(16)])


@pytest.fixture(scope="module", params=["fp32", "int8"])
def graph(request: pytest.FixtureRequest) -> StagedGraph:
    """A staged residual network with an early exit, in both variants."""
    return (
        stage(chain_of_blocks(2, (1,), channels=CHANNELS))
        if request.param == "fp32"
        else quantised()
    )


@pytest.mark.slow
def test_detached_segments_give_the_same_bits(graph: StagedGraph) -> None:
    """A segment gives exactly the same results with separately stored weights."""
    thin, arrays = detach_weights(graph)
    for segment in graph.list_segments():
        part = thin.extract(*segment)
        session = open_trial_session(part, arrays)
        specs = [
            TensorSpec(shape=tuple(value.shape), dtype=np_dtype(value.type))
            for value in session.get_inputs()
        ]
        tensors = [draw_examples([spec], 1, np.random.default_rng(3)).images[0] for spec in specs]
        feeds = {
            value.name: tensor for value, tensor in zip(session.get_inputs(), tensors, strict=True)
        }
        for got, expected in zip(
            session.run(None, feeds), run(graph.extract(*segment), tensors), strict=True
        ):
            np.testing.assert_array_equal(got, expected, err_msg=str(segment))


def test_detached_segments_are_small(graph: StagedGraph) -> None:
    """A segment without weights contains no large tensor."""
    thin, arrays = detach_weights(graph)
    assert all(array.nbytes >= MIN_DETACHED_BYTES for array in arrays.values())
    assert len(arrays) >= 4
    whole, small = (
        len(each.extract(0, graph.num_stages, None).SerializeToString()) for each in (graph, thin)
    )
    inside = list_detached_names(thin.extract(0, graph.num_stages, None))
    assert whole - small > 0.95 * sum(arrays[name].nbytes for name in inside)


@pytest.mark.slow
def test_quantised_stages_split_transparently() -> None:
    """In int8, the parts of each cut compute exactly the same as the whole."""
    graph = quantised()
    image = draw_examples(
        [TensorSpec(shape=SHAPE, dtype="uint8")], 1, np.random.default_rng(4)
    ).images[0]
    wholes = [
        run(graph.extract(0, end, exit), [image])[0] for exit, end in enumerate(graph.exit_ends)
    ]
    assert "uint8" in {
        spec.dtype for cut in range(1, graph.num_stages) for spec in graph.get_specs(cut)
    }
    assert_splits_transparently(graph, [image], wholes, rtol=0)


def test_the_graph_is_left_alone(graph: StagedGraph) -> None:
    """Detaching weights does not change the original graph."""
    before = graph.model.SerializeToString(deterministic=True)
    detach_weights(graph)
    assert graph.model.SerializeToString(deterministic=True) == before


def test_payload_bytes() -> None:
    """`payload_bytes` is the sum over tensors of elements times the dtype's size."""
    specs = [TensorSpec(shape=(2, 3), dtype="float32"), TensorSpec(shape=(5,), dtype="uint8")]
    assert count_payload_bytes(specs) == 29
    assert count_payload_bytes([TensorSpec(shape=(), dtype="int64")]) == 8


def test_every_dtype_of_the_wire_has_a_size() -> None:
    """Every dtype of messages has a size."""
    for dtype in ("float32", "float16", "uint8", "int8", "int32", "int64"):
        spec = msgspec.convert({"shape": (3,), "dtype": dtype}, TensorSpec)
        assert count_payload_bytes([spec]) == np.zeros(3, dtype=dtype).nbytes


def np_dtype(kind: str) -> str:
    """The numpy dtype for ONNX Runtime's name of a tensor type."""
    return {"tensor(float)": "float32", "tensor(uint8)": "uint8"}[kind]
