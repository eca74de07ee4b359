"""Tests that work on a model's skeleton gives the same results as on the model."""

from __future__ import annotations

import numpy as np
import onnx
import pytest
from onnx import numpy_helper

from drlctl.runtime.models.graph.onnx_file import record_shapes, simplified
from drlctl.runtime.models.graph.skeleton import make_skeleton, read_weights, restore_weights
from drlctl.runtime.models.graph.staged_graph import StagedGraph
from drlctl.runtime.models.graph.trial import open_trial_session

X = np.ones((1, 200), np.float32)


def make_model(opset: int = 17, num_columns: int = 200) -> onnx.ModelProto:
    """It has a large weight, a small one, an unread one, and a long list of indices."""
    model = onnx.parser.parse_model(
        f'<ir_version: 8, opset_import: ["": {opset}]> net (float[1,200] x) => (float[1,200] y)'
        "{ a = MatMul(x, large) b = Add(a, small) y = Gather<axis=1>(b, indices) }"
    )
    rng = np.random.default_rng(0)
    weights = {
        "large": rng.random((200, num_columns), np.float32),
        "small": np.ones(1, np.float32),
        "unread": rng.random(1000, np.float32),
        "indices": np.arange(200) % num_columns,
    }
    model.graph.initializer.extend(
        map(numpy_helper.from_array, weights.values(), weights, strict=True)
    )
    model.metadata_props.add(key="maker", value="us")
    return model


def test_a_skeleton_lacks_only_the_large_weights_of_layers() -> None:
    model = make_model()
    skeleton = make_skeleton(model)
    assert list(read_weights(model, skeleton)) == ["large"]
    assert skeleton.ByteSize() < model.ByteSize() - 200 * 200 * 4 + 100
    assert restore_weights(skeleton, model) == model == make_model()


@pytest.mark.parametrize("opset", [11, 17])
def test_a_prepared_graph_has_its_weights_and_its_prediction(opset: int) -> None:
    model = make_model(opset)
    prepared = record_shapes(simplified(model), [X])
    found, expected = (open_trial_session(one).run(None, {"x": X}) for one in (prepared, model))
    np.testing.assert_allclose(found, expected, rtol=1e-6)


@pytest.mark.parametrize("num_columns", [1, 12, 13, 200, 3000])
def test_a_staged_graph_has_the_shapes_and_the_size_that_onnx_finds(num_columns: int) -> None:
    model = make_model(num_columns=num_columns)
    graph = StagedGraph(model, [["x"], ["a"]], [["y"]], [1])
    assert graph.model == onnx.shape_inference.infer_shapes(model)
    assert graph.size_bytes == model.ByteSize()
