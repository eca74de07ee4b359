"""Division of a graph into stages, at automatic cuts or after named submodules."""

from __future__ import annotations

import ast
from collections.abc import Sequence

import numpy as np
import onnx

from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.models.graph.backbone import find_backbone, find_exit_outputs
from drlctl.runtime.models.graph.cut_points import (
    CutPoint,
    choose_cuts,
    find_cuts,
    keep_finite_cuts,
)
from drlctl.runtime.models.graph.staged_graph import StagedGraph

SCOPES_KEY = "pkg.torch.onnx.name_scopes"
"""Key of the metadata in which torch's exporter lists the submodules of a node, outermost first."""


def find_stages(
    model: onnx.ModelProto, after: Sequence[str], max_stages: int, examples: Sequence[np.ndarray]
) -> tuple[tuple[CutPoint, ...], tuple[CutPoint, ...]]:
    """Find all possible cuts, and the chosen ones.

    The graph must have inferred shapes. The cuts are chosen after the submodules `after`, or
    automatically if there are none. `examples` has an array for each input, and rules out the
    places whose tensors may not be finite.

    Raises InvalidModel if the graph cannot be cut in this way.
    """
    candidates = find_cuts(model.graph)
    if examples:
        candidates = keep_finite_cuts(model, candidates, examples)
    if after:
        return candidates, find_cuts_after(model.graph, candidates, after)
    return candidates, choose_cuts(candidates, max_stages)


def stage_at(
    model: onnx.ModelProto, cuts: Sequence[CutPoint], declared: Sequence[onnx.ValueInfoProto] = ()
) -> StagedGraph:
    """Cut a graph at `cuts`, beginning with the input.

    The last exit's head is after the last cut.
    """
    outputs = find_exit_outputs(model.graph)
    ends = {exit: number for number, cut in enumerate(cuts) for exit in cut.exits} | {
        len(outputs) - 1: len(cuts) - 1
    }
    missing = [exit for exit in range(len(outputs)) if exit not in ends]
    if missing:
        raise InvalidModel(
            f"there must be a cut at every exit, but none is at exits {missing}; cuts are"
            f" {[cut.position for cut in cuts]}"
        )

    return StagedGraph(
        model,
        [cut.tensors for cut in cuts],
        outputs,
        [ends[exit] for exit in range(len(outputs))],
        declared,
    )


def find_cuts_after(
    graph: onnx.GraphProto, candidates: Sequence[CutPoint], names: Sequence[str]
) -> tuple[CutPoint, ...]:
    """The input, and the cut after the last node of each named submodule, such as "features.3".

    Raises InvalidModel for an unknown submodule, and for a place that cannot be cut.
    """
    scopes = [_read_scopes(node) for node in find_backbone(graph).nodes]
    by_position = {candidate.position: candidate for candidate in candidates}
    cuts = [candidates[0]]
    for name in names:
        inside = [index for index, scope in enumerate(scopes) if name in scope]
        if not inside:
            existing = sorted({each for scope in scopes for each in scope[1:-1]})
            raise InvalidModel(
                f"the backbone has no submodule {name!r}; use some of {', '.join(existing)}"
            )

        cut = by_position.get(inside[-1] + 1)
        if cut is None or cut.position <= cuts[-1].position:
            raise InvalidModel(
                f"cannot cut after {name!r}: it must be before the last layer and after the"
                " previous cut, and its output must be finite"
            )
        cuts.append(cut)
    return tuple(cuts)


def _read_scopes(node: onnx.NodeProto) -> list[str]:
    """The names of the submodules that contain a node, and last the call of the node itself."""
    text = next((entry.value for entry in node.metadata_props if entry.key == SCOPES_KEY), "[]")
    return ast.literal_eval(text)
