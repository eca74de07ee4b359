"""Tests of converting graphs to half precision that the standard converter breaks."""

from __future__ import annotations

import numpy as np
import pytest
from onnx import numpy_helper

from drlctl.runtime.models.graph.staged_graph import StagedGraph
from drlctl.runtime.models.quantise.graph_variants import fp16
from tests.support.models.graphs import CHANNELS, SHAPE, GraphWriter, run
from tests.support.models.stages import stage


def chain(writer: GraphWriter) -> list[str]:
    """Convolutions with a float input."""
    return [writer.head(writer.block(writer.conv("x")))]


def cascade(writer: GraphWriter) -> list[str]:
    """A graph whose second exit adds the logits of the first."""
    at = writer.block(writer.conv("x"))
    first = writer.head(at)
    return [first, writer.add("Add", writer.head(writer.block(at)), first)]


def largest(writer: GraphWriter) -> list[str]:
    """A graph with TopK, which stays in float32."""
    writer.weights.append(numpy_helper.from_array(np.array([2], np.int64), "k"))
    flat = writer.add("Flatten", writer.block(writer.conv("x")), axis=2)
    writer.add("TopK", flat, "k", axis=1)
    writer.nodes[-1].output.append("indices")
    return [writer.add("Gemm", writer.nodes[-1].output[0], writer.weight(2, 3))]


def resized(writer: GraphWriter) -> list[str]:
    """A graph with Resize, whose scales stay in float32."""
    writer.weights.append(numpy_helper.from_array(np.array([1, 1, 2, 2], np.float32), "scales"))
    pooled = writer.add("AveragePool", writer.conv("x"), kernel_shape=[2, 2], strides=[2, 2])
    return [
        writer.head(writer.add("Add", writer.add("Resize", writer.conv(pooled), "", "scales"), "x"))
    ]


@pytest.mark.slow
@pytest.mark.parametrize("write", [chain, cascade, resized])
def test_graphs_survive_in_half_precision(write: object) -> None:
    """The converted graph gives float32's results up to rounding, whole and split at any cut."""
    writer = GraphWriter()
    graph = stage(writer.model(write(writer)))  # type: ignore[operator]
    check(graph)


def test_spared_operators_keep_their_type() -> None:
    """A graph with an operator that has no float16 version can be converted."""
    writer = GraphWriter()
    model = writer.model(largest(writer))
    check(stage(model))


def check(graph: StagedGraph) -> None:
    """Convert a graph, and run it as a whole and in two parts."""
    halved = fp16(graph, np.zeros((1, *SHAPE), np.float32))
    image = np.random.default_rng(0).normal(size=(1, CHANNELS, *SHAPE[2:])).astype(np.float32)
    for exit, end in enumerate(graph.exit_ends):
        (expected,) = run(graph.extract(0, end, exit), [image])
        for cut in range(end + 1):
            tensors = run(halved.extract(0, cut, None), [image]) if cut else [image]
            (got,) = run(halved.extract(cut, end, exit), tensors)
            assert got.dtype == np.float32
            np.testing.assert_allclose(got, expected, rtol=0, atol=0.01 * np.abs(expected).max())

    for cut in range(1, graph.num_stages + 1):
        assert {spec.dtype for spec in halved.get_specs(cut)} == {"float16"}
