"""Cut a variant at the same places as its reference network.

A pruned or narrower network has the same sequence of operators with other shapes. It may also have
a further chain of operators. If there is a cut at the end of the chain, it moves to the smallest
tensor within.

    reference   input -- Cast -- Conv -- Relu -|- Conv -- ...
    variant     input -- Cast -- Resize -- Conv -- Relu -|- Conv -- ...
    variant     input -- Cast -- Conv -- Relu -- Conv -|- Conv -- Conv -- ...

Names of tensors differ between exports, so tensors are matched by the operators that compute them,
and their connections are compared. In this module, `ours` are the nodes of the reference, and
`theirs` those of the variant.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import zip_longest

import onnx

from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.models.graph.backbone import find_dependent_nodes
from drlctl.runtime.models.graph.basics import collect_shapes
from drlctl.runtime.models.graph.staged_graph import StagedGraph

Nodes = Sequence[onnx.NodeProto]


def stage_like(model: onnx.ModelProto, reference: StagedGraph) -> StagedGraph:
    """Cut `model` like `reference`.

    The model may have a further chain of operators, such as a resize or a narrow layer.
    Raises InvalidModel if operators, connections or outputs differ otherwise.
    """
    ours = find_dependent_nodes(reference.model.graph)
    theirs = find_dependent_nodes(model.graph)
    names = _match(reference, model.graph, ours, theirs)
    outputs = [output.name for output in model.graph.output]
    if (
        names is None
        or [names.get(name) for exit in reference.exit_outputs for name in exit] != outputs
    ):
        raise InvalidModel(_describe_mismatch(ours, theirs))
    shapes = collect_shapes(onnx.shape_inference.infer_shapes(model, strict_mode=True).graph)
    sources = {name: node.input for node in theirs for name in node.output}
    extra = sources.keys() - names.values()

    def find_smallest(tensor: str) -> str:
        """The smallest tensor of the extra chain that ends at `tensor`.

        If no chain ends there, it is `tensor` itself.
        """
        chain = [tensor]
        while before := [name for name in sources[chain[-1]] if name in extra]:
            chain.append(before[0])
        return min(chain, key=lambda name: math.prod(shapes[name]) if name in shapes else math.inf)

    cuts = [
        [value.name for value in model.graph.input],
        *([find_smallest(names[name]) for name in cut] for cut in reference.cuts[1:]),
    ]
    exits = [[names[name] for name in exit] for exit in reference.exit_outputs]
    return StagedGraph(model, cuts, exits, reference.exit_ends)


def _match(
    reference: StagedGraph, other: onnx.GraphProto, ours: Nodes, theirs: Nodes
) -> dict[str, str] | None:
    """Tensor of the reference -> tensor of the other graph, with the extra chain at any position.

    The result is None if they do not match.
    """
    num_extra = len(theirs) - len(ours)
    if num_extra < 0:
        return None

    inputs = dict(
        zip(
            (value.name for value in reference.model.graph.input),
            (value.name for value in other.input),
            strict=False,
        )
    )
    starts = range(len(ours)) if num_extra else range(1)
    found = (
        _match_tensors(dict(inputs), ours, theirs, start, start + num_extra) for start in starts
    )
    return next((names for names in found if names is not None), None)


def _match_tensors(
    names: dict[str, str], ours: Nodes, theirs: Nodes, start: int, stop: int
) -> dict[str, str] | None:
    """Extend the tensor mapping `names` to all tensors, or return None on a mismatch.

    The nodes [start, stop) of `theirs` are taken as the extra chain.
    """
    # The variant's inputs and computed tensors so far, without constants.
    known = set(names.values())
    for index, node in enumerate(ours):
        if index == start and stop > start:
            chain = theirs[start:stop]
            fed = next((name for name in chain[0].input if name in known), "")
            if not _is_chain(chain, fed, known):
                return None
            # Later nodes of the variant read the end of the chain, where those of the reference
            # read the tensor that feeds it.
            names = {
                name: chain[-1].output[0] if other == fed else other
                for name, other in names.items()
            }
            known.update(name for link in chain for name in link.output)

        other = theirs[index if index < start else index + stop - start]
        # Both nodes must read corresponding tensors in the same order. Weights are left out on both
        # sides.
        wired = [names[name] for name in node.input if name in names] == [
            name for name in other.input if name in known
        ]
        if node.op_type != other.op_type or not wired or len(node.output) != len(other.output):
            return None

        names |= dict(zip(node.output, other.output, strict=True))
        known.update(other.output)
    return names


def _is_chain(nodes: Nodes, fed: str, known: set[str]) -> bool:
    """Whether `fed` is the only computed input of the nodes from outside."""
    inside = {fed}
    for node in nodes:
        if any(name in known and name not in inside for name in node.input):
            return False
        inside.update(node.output)
    return True


def _describe_mismatch(ours: Nodes, theirs: Nodes) -> str:
    pairs = zip_longest(
        (node.op_type for node in ours), (node.op_type for node in theirs), fillvalue="nothing"
    )
    place, (here, there) = next(
        ((index, pair) for index, pair in enumerate(pairs) if pair[0] != pair[1]), (0, ("", ""))
    )
    if here:
        where = f"operation {place} is {there} in place of {here}"
    else:
        where = "the connections differ"

    return (
        f"the variant's graph does not match the reference: it has {len(theirs)} operations, the"
        f" reference {len(ours)}, and {where}; a variant may only change shapes and add one chain"
        " of operators"
    )
