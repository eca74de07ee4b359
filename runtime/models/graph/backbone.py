"""The backbone of an ONNX graph in topological order, and where early exits branch off.

    input -- n0 -- n1 -- n2 -- n3 -- n4 -- output 1 (the full model)
                     \\
                      b0 -- b1 -- output 0             exit 0 branches off at position 2

Position k is after k nodes of the backbone. The backbone contains the nodes that the last output
needs. The further nodes of an earlier output are the head of that exit. Nodes that depend on no
input are constants and belong to neither.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import onnx

from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.models.graph.basics import list_reads
from drlctl.runtime.models.graph.masks import RANDOM, find_recomputed_masks

PREDICTION_KEY = "drlctl.answer"
"""The key of a graph's metadata that marks its outputs as one prediction.

The entries of a dictionary are such outputs.
"""


class Backbone(msgspec.Struct, frozen=True, kw_only=True):
    """The nodes of the backbone in order, the lifetimes of tensors, and the exits."""

    nodes: tuple[onnx.NodeProto, ...]
    born: dict[str, int]
    """Tensor -> first position at which it exists; 0 for inputs of the graph.

    Masks are left out, because they are never sent.
    """
    gone: dict[str, int]
    """Tensor -> first position at which it is no longer needed."""
    branches: tuple[int, ...]
    """Position at which each early exit branches off, rising."""
    end: int
    """Last position that can be a cut.

    After it comes the last exit's head, which is the last layer with weights.
    """

    def list_alive(self, position: int) -> tuple[str, ...]:
        """The tensors that exist at a position and are needed after it, in computation order."""
        return tuple(
            name for name, born in self.born.items() if born <= position < self.gone.get(name, 0)
        )


def find_backbone(graph: onnx.GraphProto) -> Backbone:
    """Find the backbone of a graph, whose outputs belong to exits as `find_exit_outputs` describes.

    Masks are computed again in each segment that needs them, from the tensors that they depend on.
    So a padding mask, which is boolean or has values like minus infinity, does not prevent cuts.
    Raises InvalidModel if an output depends on no input, if a constant is random, or if exits do
    not branch off at rising depth.
    """
    dependent = find_dependent_nodes(graph)
    _check_constants(graph, dependent)
    exits = find_exit_outputs(graph)
    nodes, born, branches, end = _lay_out(graph, dependent, exits)
    _check_depths([*(position for position, _ in branches), end], len(nodes))

    # A tensor is needed until the end if it is an output, until a branch if an exit takes it, and
    # else until its last reader.
    gone = dict.fromkeys(exits[-1], len(nodes) + 1)
    for position, taken in branches:
        gone |= {name: max(gone.get(name, 0), position + 1) for name in taken}

    masks = find_recomputed_masks(graph, nodes, {name for outputs in exits for name in outputs})
    for at, node in reversed(list(enumerate(nodes, start=1))):
        # Later segments compute a mask again, so the inputs of its node are needed as long as the
        # mask is.
        used = max([at, *(gone.get(name, 0) for name in node.output if name in masks)])
        gone |= {name: max(gone.get(name, 0), used) for name in list_reads(node) if name in born}

    return Backbone(
        nodes=tuple(nodes),
        born={name: at for name, at in born.items() if name not in masks},
        gone=gone,
        branches=tuple(position for position, _ in branches),
        end=end,
    )


def mark_as_one_prediction(graph: onnx.GraphProto) -> None:
    """Mark a graph's outputs as parts of one prediction, so that they are not taken for exits."""
    graph.metadata_props.add(key=PREDICTION_KEY, value="tensors")


def find_exit_outputs(graph: onnx.GraphProto) -> tuple[tuple[str, ...], ...]:
    """The outputs of each exit, shallowest first.

    Several outputs are the logits of one exit each if they have equal shapes and branch off at
    different depths. Otherwise they are one prediction of several tensors, such as classes and
    boxes, and so are the entries of a dictionary.
    """
    outputs = tuple(output.name for output in graph.output)
    each = tuple((output,) for output in outputs)
    shapes = {
        tuple(extent.dim_value for extent in output.type.tensor_type.shape.dim)
        for output in graph.output
    }
    if len(outputs) == 1:
        return each
    if len(shapes) > 1 or any(entry.key == PREDICTION_KEY for entry in graph.metadata_props):
        return (outputs,)

    _, _, branches, end = _lay_out(graph, find_dependent_nodes(graph), each)
    if len({end, *(position for position, _ in branches)}) == len(outputs):
        return each
    return (outputs,)


Branch = tuple[int, set[str]]
"""The position at which an early exit branches off, and the tensors that its head uses."""


def _lay_out(
    graph: onnx.GraphProto, dependent: Sequence[onnx.NodeProto], exits: Sequence[Sequence[str]]
) -> tuple[list[onnx.NodeProto], dict[str, int], list[Branch], int]:
    """Lay out the backbone of a graph.

    Returns its nodes, the first position of each tensor, the branches of early exits, and the last
    possible cut.
    """
    deepest = _find_needed(dependent, exits[-1])
    nodes = [node for index, node in enumerate(dependent) if index in deepest]
    born = {value.name: 0 for value in graph.input}
    born |= {name: at for at, node in enumerate(nodes, start=1) for name in node.output if name}
    branches = [_find_branch(dependent, deepest, born, outputs) for outputs in exits[:-1]]
    return nodes, born, branches, _find_last_weighted(graph, nodes)


def _find_branch(
    nodes: Sequence[onnx.NodeProto], deepest: set[int], born: dict[str, int], outputs: Sequence[str]
) -> Branch:
    """The position at which an early exit leaves the backbone, and the tensors that it takes.

    `deepest`: the backbone's node indices.
    """
    head = [nodes[index] for index in _find_needed(nodes, outputs) - deepest]
    taken = {name for node in head for name in list_reads(node) if name in born} or set(outputs)
    return max(born[name] for name in taken), taken


def find_dependent_nodes(graph: onnx.GraphProto) -> list[onnx.NodeProto]:
    """The nodes whose result depends on a graph input, in graph order."""
    reached = {value.name for value in graph.input}
    found = []
    for node in graph.node:
        if not reached.isdisjoint(list_reads(node)):
            reached.update(name for name in node.output if name)
            found.append(node)
    return found


def _check_constants(graph: onnx.GraphProto, dependent: Sequence[onnx.NodeProto]) -> None:
    computed = {name for node in dependent for name in node.output}
    drawn = [
        node.op_type
        for node in graph.node
        if node.op_type in RANDOM and computed.isdisjoint(node.output)
    ]
    if drawn:
        raise InvalidModel(
            "the network draws random numbers that do not depend on its input"
            f" ({', '.join(drawn)}), so each node would draw other ones; draw them once, in its"
            " constructor, as a buffer"
        )


def _find_needed(nodes: Sequence[onnx.NodeProto], outputs: Sequence[str]) -> set[int]:
    """Indices of the `nodes` that the outputs need."""
    wanted = set(outputs)
    needed = set[int]()
    for index in reversed(range(len(nodes))):
        if not wanted.isdisjoint(nodes[index].output):
            needed.add(index)
            wanted.update(list_reads(nodes[index]))

    if not needed:
        raise InvalidModel(
            f"output {', '.join(outputs)} depends on no operation on the input, so the model cannot"
            " be split"
        )
    return needed


def _find_last_weighted(graph: onnx.GraphProto, nodes: Sequence[onnx.NodeProto]) -> int:
    """Index of the last node with a weight matrix, or of the last node if there is none.

    Weights may be converted first.
    """
    matrices = {weight.name for weight in graph.initializer if len(weight.dims) > 1}
    computed = {name for node in find_dependent_nodes(graph) for name in node.output}
    for node in graph.node:
        is_matrix = not matrices.isdisjoint(node.input) or any(
            len(attribute.t.dims) > 1 for attribute in node.attribute
        )
        if is_matrix and computed.isdisjoint(node.output):
            matrices.update(node.output)

    weighted = [index for index, node in enumerate(nodes) if not matrices.isdisjoint(node.input)]
    if weighted:
        return weighted[-1]
    return len(nodes) - 1


def _check_depths(depths: Sequence[int], num_nodes: int) -> None:
    if depths[-1] < 1:
        raise InvalidModel(
            "it has no layer with weights after its first operation, so there is nothing to cut"
        )
    if depths[0] < 1 or list(depths) != sorted(set(depths)):
        raise InvalidModel(
            f"exits branch off after {list(depths)} of {num_nodes} operations, but these numbers"
            " must rise from at least 1; return the logits shallowest first, from different depths"
        )
