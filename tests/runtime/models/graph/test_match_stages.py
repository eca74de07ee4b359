"""Tests of giving a variant the same stages as a reference graph."""

from __future__ import annotations

import numpy as np
import onnx
import pytest

from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.models.graph.match_stages import stage_like
from drlctl.runtime.models.graph.staged_graph import StagedGraph
from tests.support.models.graphs import (
    CHANNELS,
    SHAPE,
    GraphWriter,
    assert_splits_transparently,
    chain_of_blocks,
    run,
)
from tests.support.models.stages import stage


@pytest.fixture(scope="module")
def reference() -> StagedGraph:
    """Three residual blocks with an exit after the first."""
    return stage(chain_of_blocks(3, (1,)))


def prefixed(*ops: str, at_skip: bool = False) -> onnx.ModelProto:
    """The same blocks after additional operators."""
    writer = GraphWriter(7)
    source = "x"
    for op in ops:
        source = writer.add(op, source)

    at = writer.conv(source)
    outputs = []
    for number in range(3):
        first = writer.conv(at)
        skip = "x" if at_skip and number == 0 else at
        at = writer.add("Relu", writer.add("Add", skip, writer.conv(writer.add("Relu", first))))
        if number == 0:
            outputs.append(writer.head(at))
    return writer.model([*outputs, writer.head(at)])


def check(model: onnx.ModelProto, reference: StagedGraph) -> None:
    graph = stage_like(model, reference)
    assert graph.exit_ends == reference.exit_ends
    assert [len(cut) for cut in graph.cuts] == [len(cut) for cut in reference.cuts]
    image = np.random.default_rng(0).normal(size=SHAPE).astype(np.float32)
    assert_splits_transparently(graph, [image], run(model, [image]))


def test_other_widths_are_alike(reference: StagedGraph) -> None:
    """A variant with other weights and channels gets the same cuts."""
    slim = chain_of_blocks(3, (1,), seed=5, channels=4)
    wide = chain_of_blocks(3, (1,), seed=6, channels=8)
    check(slim, reference)
    assert [spec.shape[1] for spec in stage_like(wide, reference).get_specs(1)] == [8] * len(
        reference.cuts[1]
    )


@pytest.mark.slow
@pytest.mark.parametrize("ops", [(), ("Neg",), ("Neg", "Tanh", "Abs")])
def test_a_prefix_joins_the_first_stage(reference: StagedGraph, ops: tuple[str, ...]) -> None:
    """Additional operators after the input become part of the first stage."""
    check(prefixed(*ops), reference)


def test_a_narrow_layer_moves_the_cut(reference: StagedGraph) -> None:
    """A further chain at a cut is cut where its tensor is smallest, and the exit there gets its
    result.
    """
    writer = GraphWriter(7)
    before = writer.block(writer.conv("x"))
    writer.channels = 1
    few = writer.add("Relu", writer.conv(before, in_channels=CHANNELS))
    writer.channels = CHANNELS
    wide = writer.conv(few, in_channels=1)
    narrow = writer.model([writer.head(wide), writer.head(writer.block(writer.block(wide)))])
    check(narrow, reference)
    assert stage_like(narrow, reference).get_specs(reference.exit_ends[0])[0].shape[1] == 1


@pytest.mark.parametrize(
    ("model", "message"),
    [
        (chain_of_blocks(2, (1,)), "operation 14 is GlobalAveragePool in place of Conv"),
        (chain_of_blocks(3), "operation 6 is Conv in place of GlobalAveragePool"),
        (prefixed("Neg", at_skip=True), "does not match the reference"),
    ],
    ids=["a block less", "no early exit", "other wiring"],
)
def test_other_topologies_are_refused(
    reference: StagedGraph, model: onnx.ModelProto, message: str
) -> None:
    """The error for another topology says where the graphs differ."""
    with pytest.raises(InvalidModel, match=message):
        stage_like(model, reference)
