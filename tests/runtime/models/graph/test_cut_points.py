"""Tests of finding cuts in a graph and choosing among them."""

from __future__ import annotations

import numpy as np
import onnx
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from onnx import TensorProto, helper

from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.models.graph.cut_points import (
    MAX_CUT_TENSORS,
    SAME_WORK_FRACTION,
    CutPoint,
    choose_cuts,
    find_cuts,
)
from drlctl.runtime.models.graph.partition import stage_at
from tests.support.models.graphs import (
    CHANNELS,
    SHAPE,
    SIDE,
    GraphWriter,
    assert_splits_transparently,
    chain_of_blocks,
    run,
)
from tests.support.models.stages import stage

SPEC = TensorSpec(shape=SHAPE, dtype="float32")
TENSOR_BYTES = 4 * 4 * 6 * 6
CONV_FLOPS = 2 * (4 * 6 * 6) * (4 * 3 * 3)
ELEMENTS = 4 * 6 * 6


def candidate(position: int, num_bytes: int, flops: int, exits: tuple[int, ...] = ()) -> CutPoint:
    return CutPoint(
        position=position,
        tensors=(f"t{position}",),
        specs=(SPEC,),
        num_bytes=num_bytes,
        flops=flops,
        exits=exits,
    )


def test_cuts_of_a_block_are_counted_by_hand() -> None:
    """Cuts of a residual block have hand-computed tensors, bytes and FLOPs."""
    found = find_cuts(chain_of_blocks(1).graph)
    conv, relu1, conv2, add, relu2 = CONV_FLOPS, ELEMENTS, CONV_FLOPS, ELEMENTS, ELEMENTS
    assert [(cut.tensors, cut.num_bytes, cut.flops) for cut in found[:7]] == [
        (("x",), TENSOR_BYTES, 0),
        (("t0",), TENSOR_BYTES, conv),
        (("t0", "t1"), 2 * TENSOR_BYTES, 2 * conv),
        (("t0", "t2"), 2 * TENSOR_BYTES, 2 * conv + relu1),
        (("t0", "t3"), 2 * TENSOR_BYTES, 2 * conv + relu1 + conv2),
        (("t4",), TENSOR_BYTES, 2 * conv + relu1 + conv2 + add),
        (("t5",), TENSOR_BYTES, 2 * conv + relu1 + conv2 + add + relu2),
    ]
    assert found[-1].tensors == ("t7",)
    assert found[-1].exits == (0,)


def test_exits_leave_where_their_heads_begin() -> None:
    """An early exit branches off at the output of its block, and its head is not part of the
    backbone.
    """
    found = find_cuts(chain_of_blocks(3, (1, 2)).graph)
    leaving = {exit: cut.position for cut in found for exit in cut.exits}
    assert leaving == {0: 6, 1: 11, 2: 18}
    assert [len(cut.tensors) for cut in found if cut.exits] == [1, 1, 1]


def test_a_head_that_reaches_far_back_keeps_its_tensors_alive() -> None:
    """A tensor that only an exit needs is part of all cuts before that exit."""
    writer = GraphWriter()
    early = writer.conv("x")
    late = writer.conv(writer.add("Relu", early))
    exit = writer.head(writer.add("Add", early, late))
    model = writer.model([exit, writer.head(writer.conv(late))])
    found = find_cuts(model.graph)
    assert [set(cut.tensors) for cut in found[1:5]] == [{"t0"}, {"t0", "t1"}, {"t0", "t2"}, {"t7"}]
    image = np.random.default_rng(0).normal(size=SHAPE).astype(np.float32)
    assert_splits_transparently(stage_at(model, found), [image], run(model, [image]))


def test_work_on_constants_is_in_no_stage() -> None:
    """Operations on constants belong to no stage."""
    writer = GraphWriter()
    shape = writer.add(
        "Constant", value=helper.make_tensor("shape", TensorProto.INT64, (4,), SHAPE)
    )
    bias = writer.add(
        "Relu",
        writer.add(
            "ConstantOfShape", shape, value=helper.make_tensor("v", TensorProto.FLOAT, (1,), (0.5,))
        ),
    )
    model = writer.model([writer.head(writer.conv(writer.add("Add", writer.conv("x"), bias)))])
    found = find_cuts(model.graph)
    assert [cut.tensors for cut in found] == [("x",), ("t3",), ("t4",), ("t5",), ("t6",), ("t7",)]
    image = np.random.default_rng(0).normal(size=SHAPE).astype(np.float32)
    graph = stage_at(model, found)
    assert_splits_transparently(graph, [image], run(model, [image]))
    assert [node.op_type for node in graph.extract(2, 3, None).graph.node] == ["Conv"]


def test_no_cut_is_larger_than_a_message() -> None:
    """Cuts above the size limit of a message are left out, and too large inputs are refused."""
    writer = GraphWriter()
    wide = writer.add(
        "Relu", writer.add("Expand", writer.conv("x"), writer.extents(2**18, CHANNELS, SIDE, SIDE))
    )
    narrow = writer.add("ReduceMean", wide, writer.extents(0), keepdims=1)
    assert [cut.tensors for cut in find_cuts(writer.model([writer.head(narrow)]).graph)[:3]] == [
        ("x",),
        ("t0",),
        ("t3",),
    ]
    writer = GraphWriter()
    with pytest.raises(InvalidModel, match="a message can have at most"):
        find_cuts(writer.model([writer.head(writer.conv("x"))], (1, CHANNELS, 2160, 3840)).graph)


@pytest.mark.slow
@pytest.mark.parametrize("widths", [(3, 3, 3), (3, 5, 4)])
def test_outputs_of_one_depth_or_of_several_shapes_are_one_prediction(
    widths: tuple[int, ...],
) -> None:
    """Three outputs, two of them from the same depth, are one exit, and every cut carries what they
    need.
    """
    writer = GraphWriter()
    backbone = writer.block("x")
    last = writer.block(backbone)
    model = writer.model(
        [
            writer.head(source, width)
            for source, width in zip((backbone, backbone, last), widths, strict=True)
        ]
    )
    image = np.random.default_rng(0).normal(size=SHAPE).astype(np.float32)
    graph = stage_at(model, find_cuts(model.graph))
    assert [len(exit) for exit in graph.exit_outputs] == [3]
    for cut in range(1, graph.num_stages + 1):
        prediction = run(
            graph.extract(cut, graph.num_stages, 0), run(graph.extract(0, cut, None), [image])
        )
        for found, expected in zip(prediction, run(model, [image]), strict=True):
            np.testing.assert_allclose(found, expected, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize(
    ("branches", "possible"), [(MAX_CUT_TENSORS, True), (MAX_CUT_TENSORS + 1, False)]
)
def test_no_cut_has_more_tensors_than_a_message(branches: int, *, possible: bool) -> None:
    """The cut across all branches exists only if a message can carry it."""
    writer = GraphWriter()
    results = [writer.conv("x") for _ in range(branches)]
    found = find_cuts(writer.model([writer.head(writer.conv(writer.add("Sum", *results)))]).graph)
    assert (tuple(results) in {cut.tensors for cut in found}) == possible
    assert max(len(cut.tensors) for cut in found) == MAX_CUT_TENSORS


def test_a_single_layer_is_refused() -> None:
    """A network with a single layer is refused."""
    writer = GraphWriter()
    model = writer.model([writer.conv("x")])
    with pytest.raises(InvalidModel, match="nothing to cut"):
        find_cuts(model.graph)


def test_an_output_without_input_is_refused() -> None:
    """A network whose output does not depend on its input is refused."""
    writer = GraphWriter()
    model = writer.model([writer.add("Relu", writer.weight(2, 3))])
    with pytest.raises(InvalidModel, match="depends on no operation"):
        find_cuts(model.graph)


def test_a_dominated_cut_is_dropped() -> None:
    """Of cuts with the same FLOPs before them, the one with the fewest bytes is kept."""
    found = [
        candidate(0, 100, 0),
        candidate(1, 400, 500),
        candidate(2, 200, 505),
        candidate(3, 200, 510),
        candidate(4, 50, 800),
        candidate(5, 10, 1000, (0,)),
    ]
    assert [cut.position for cut in choose_cuts(found)] == [0, 3, 4, 5]


def test_the_widest_gap_is_filled_first() -> None:
    """The next cut goes into the middle half of the largest gap, where it has the fewest bytes."""
    found = [candidate(index, 100 - index, 100 * index) for index in range(10)] + [
        candidate(10, 1, 1000, (0,))
    ]
    assert [cut.position for cut in choose_cuts(found, 2)] == [0, 7, 10]
    assert [cut.position for cut in choose_cuts(found, 3)] == [0, 5, 7, 10]


def test_what_must_be_there_is_there_or_refused() -> None:
    """Exits are always kept, and too few stages for them are refused."""
    found = [
        candidate(0, 10, 0),
        candidate(1, 900, 300, (0,)),
        candidate(2, 1, 301),
        candidate(3, 800, 600),
        candidate(4, 1, 1000, (1,)),
    ]
    assert [cut.position for cut in choose_cuts(found, 2)] == [0, 1, 4]
    with pytest.raises(InvalidModel, match="make 2 stages, at most 1"):
        choose_cuts(found, 1)


@pytest.mark.slow
def test_a_hundred_blocks() -> None:
    """A deep network gets eight stages with similar FLOPs."""
    found = find_cuts(chain_of_blocks(100, (25, 50)).graph)
    chosen = choose_cuts(found)
    assert len(found) == 504
    assert len(chosen) == 9
    assert all(cut.num_bytes <= TENSOR_BYTES for cut in chosen)
    shares = np.diff([cut.flops / found[-1].flops for cut in chosen])
    assert shares.min() > 0.05
    assert shares.max() < 0.26


@st.composite
def candidate_lists(draw: st.DrawFn) -> list[CutPoint]:
    """Ordered cuts with rising FLOPs, and the last exit at the end."""
    steps = draw(
        st.lists(
            st.tuples(st.integers(1, 1000), st.integers(0, 1000), st.booleans()),
            min_size=2,
            max_size=40,
        )
    )
    found, flops, exits = [], 0, 0
    for position, (num_bytes, step, leaves) in enumerate(steps):
        last = position == len(steps) - 1
        leaving = (exits,) if (leaves and position and exits < 3) or last else ()
        exits += len(leaving)
        found.append(candidate(position, num_bytes, flops, leaving))
        flops += step
    return found


@given(candidate_lists(), st.integers(4, 10))
def test_choices_are_few_in_order_and_complete(found: list[CutPoint], max_stages: int) -> None:
    """The choice keeps the order, the input and all exits, within the limit of stages."""
    chosen = choose_cuts(found, max_stages)
    assert 1 <= len(chosen) - 1 <= max_stages
    assert [cut for cut in found if cut in chosen] == list(chosen)
    assert chosen[0] == found[0]
    assert [cut for cut in found if cut.exits] == [cut for cut in chosen if cut.exits]


@given(candidate_lists())
def test_nothing_dominated_is_chosen(found: list[CutPoint]) -> None:
    """Without a limit, no chosen cut has more bytes than another with the same FLOPs."""
    chosen = choose_cuts(found, len(found))
    near = SAME_WORK_FRACTION * found[-1].flops
    for cut in chosen[1:]:
        others = [
            each
            for each in chosen
            if each != cut
            and each.num_bytes < cut.num_bytes
            and abs(each.flops - cut.flops) <= near
        ]
        assert cut.exits or not others


@st.composite
def residual_networks(draw: st.DrawFn) -> onnx.ModelProto:
    """Random networks in which each layer adds any earlier one's result, with exits anywhere."""
    writer = GraphWriter(draw(st.integers(0, 1000)))
    made, outputs = [writer.conv("x")], []
    for _ in range(draw(st.integers(2, 7))):
        made.append(writer.conv(made[-1]) if draw(st.booleans()) else writer.add("Relu", made[-1]))
        if draw(st.booleans()):
            made.append(writer.add("Add", made[-1], draw(st.sampled_from(["x", *made]))))
        if draw(st.integers(0, 3)) == 0:
            outputs.append(writer.head(made[-1]))
            made.append(writer.conv(made[-1]))
    return writer.model([*outputs, writer.head(writer.conv(made[-1]))])


@pytest.mark.slow
@settings(max_examples=25)
@given(residual_networks(), st.integers(0, 100))
def test_any_residual_network_splits_transparently(model: onnx.ModelProto, seed: int) -> None:
    """For random networks, the two parts of every cut compute the same as the whole."""
    image = np.random.default_rng(seed).normal(size=SHAPE).astype(np.float32)
    graph = stage_at(model, find_cuts(model.graph))
    assert_splits_transparently(graph, [image], run(model, [image]))
    assert stage(model, max_stages=8).exit_ends[-1] <= 8
