"""Possible cuts of a graph, and the choice of a few good ones.

Every position of the backbone is a possible cut. Its tensors are those computed before and needed
after it. The choice has two steps:

    1. Drop a cut if another one has no more bytes and about the same FLOPs before it.
    2. Starting with the cuts at the exits, add a cut in the widest gap in FLOPs until there are
       enough stages.

partition.py calls `find_cuts`, then `keep_finite_cuts` if it has examples, and then `choose_cuts`.
backbone.py explains positions.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import pairwise

import msgspec
import numpy as np
import onnx
from msgspec.structs import replace

from drlctl.runtime.artifacts.manifest import count_payload_bytes
from drlctl.runtime.errors import InvalidConfig, InvalidModel
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.models.graph.backbone import find_backbone
from drlctl.runtime.models.graph.basics import collect_shapes, collect_values, read_attributes
from drlctl.runtime.models.graph.masks import find_unbounded_tensors
from drlctl.runtime.models.graph.staged_graph import read_tensor_spec
from drlctl.runtime.models.graph.trial import observe
from drlctl.runtime.transport.codecs.payload import MAX_TENSOR_BYTES, MAX_TENSORS

# ----------------------------------------------------------------
# FLOPs of an ONNX node, estimated from shapes because no times are measured before the cuts are
# chosen.

Shapes = Mapping[str, tuple[int, ...]]

_FREE = frozenset((
    "Cast", "Concat", "Constant", "Dropout", "Expand", "Flatten", "Gather", "Identity",
    "Pad", "Reshape", "Slice", "Split", "Squeeze", "Tile", "Transpose", "Unsqueeze",
))  # fmt: skip
"""Operators that only move data."""


def count_node_flops(node: onnx.NodeProto, shapes: Shapes) -> int:
    """FLOPs of one node, 2 per multiply-accumulate; 0 if shapes are unknown.

    For operators other than convolutions, matrix products and recurrent layers, it is the number of
    elements in the largest tensor.
    Source: Molchanov et al., "Pruning Convolutional Neural Networks for Resource Efficient
    Inference", ICLR 2017, appendix A.1.
    """
    if node.op_type in _FREE:
        return 0
    ins = [shapes.get(name, ()) for name in node.input]
    outs = [shapes.get(name, ()) for name in node.output]
    match node.op_type:
        case "Conv" | "ConvInteger" | "FusedConv":
            return 2 * math.prod(outs[0]) * math.prod(ins[1][1:])
        case "QLinearConv":
            return 2 * math.prod(outs[0]) * math.prod(ins[3][1:])
        case "ConvTranspose":
            return 2 * math.prod(ins[0]) * math.prod(ins[1][1:])
        case (
            "Gemm"
            | "MatMul"
            | "MatMulInteger"
            | "QLinearMatMul"
            | "FusedGemm"
            | "FusedMatMul"
            | "QGemm"
            | "MatMulNBits"
        ):
            return 2 * math.prod(outs[0]) * _find_inner_extent(node, ins)
        case "LSTM" | "GRU" | "RNN":
            return 2 * math.prod(ins[0][:2]) * (math.prod(ins[1]) + math.prod(ins[2]))
        case _:
            return max((math.prod(shape) for shape in (*ins, *outs) if shape), default=0)


def _find_inner_extent(node: onnx.NodeProto, ins: Sequence[tuple[int, ...]]) -> int:
    """The dimension over which a matrix product sums."""
    transposed = read_attributes(node).get("transA")
    if ins[0]:
        return ins[0][0 if transposed else -1]
    return 0


MAX_STAGES = 8
MAX_CUT_TENSORS = 16
"""Places with more tensors, such as those inside dense blocks, are not cut."""
SAME_WORK_FRACTION = 0.02
"""Cuts are alternatives if the FLOPs before them differ by at most this share of the backbone's."""
MIDDLE_FRACTION = 0.25
"""A gap is split at the smallest cut that leaves at least this share of it on both sides."""


class CutPoint(msgspec.Struct, frozen=True, kw_only=True):
    """A possible cut of the backbone."""

    position: int
    """Number of backbone nodes before it."""
    tensors: tuple[str, ...]
    specs: tuple[TensorSpec, ...]
    """Shape and dtype of each tensor."""
    num_bytes: int
    """Sum of the tensors' sizes."""
    flops: int
    """Estimated FLOPs of the backbone before it."""
    exits: tuple[int, ...] = ()
    """Exits that branch off here."""


def find_cuts(graph: onnx.GraphProto) -> tuple[CutPoint, ...]:
    """All possible cuts whose tensors can be sent, from the input to the last exit's head.

    `graph`: has inferred shapes, and its outputs are the exits' logits, shallowest first. Raises
    InvalidModel if exits do not branch off at rising depths, if the tensors at an exit cannot be
    sent, or if there is no cut.
    """
    backbone = find_backbone(graph)
    values = collect_values(graph)
    shapes = collect_shapes(graph)
    exits = {at: exit for exit, at in enumerate(backbone.branches)}
    fused = _find_fused_tensors(graph, backbone.nodes)
    found = []
    flops = 0
    for position in range(backbone.end + 1):
        if position:
            tensors = backbone.list_alive(position)
        else:
            tensors = tuple(value.name for value in graph.input)

        required = position == 0 or position in exits
        specs = _find_specs(tensors, values, required=required)
        if specs is not None and (
            required or (len(specs) <= MAX_CUT_TENSORS and fused.isdisjoint(tensors))
        ):
            leaving = (exits[position],) if position in exits else ()
            size = count_payload_bytes(specs)
            found.append(
                CutPoint(
                    position=position,
                    tensors=tensors,
                    specs=specs,
                    num_bytes=size,
                    flops=flops,
                    exits=leaving,
                )
            )
        flops += count_node_flops(backbone.nodes[position], shapes)

    # The last exit gets the last cut, which must be neither the input nor the cut of an early exit.
    if found[-1].exits or not found[-1].position:
        raise InvalidModel(
            f"no place before the last layer has at most {MAX_CUT_TENSORS} tensors that can be sent"
        )
    return (*found[:-1], replace(found[-1], exits=(len(exits),)))


def _find_fused_tensors(graph: onnx.GraphProto, nodes: Sequence[onnx.NodeProto]) -> set[str]:
    """Find the float tensors that ONNX Runtime never computes.

    It skips them because it fuses dequantisation, layer and quantisation.
    """
    readers = Counter(name for node in graph.node for name in node.input)
    computed = {name for node in nodes for name in node.output}
    results = {
        node.input[0]
        for node in nodes
        if node.op_type == "QuantizeLinear" and readers[node.input[0]] == 1
    }
    return (results & computed) | {
        node.output[0] for node in nodes if node.op_type == "DequantizeLinear"
    }


def choose_cuts(
    candidates: Sequence[CutPoint], max_stages: int = MAX_STAGES
) -> tuple[CutPoint, ...]:
    """Choose at most `max_stages` + 1 of the candidates, in their order.

    The chosen ones have small tensors, and similar FLOPs between them.

    The first and the last candidate, and those at exits, are always chosen. Raises InvalidModel if
    these are too many.
    """
    wanted = {candidates[0].position, candidates[-1].position}
    fixed = [
        candidate for candidate in candidates if candidate.exits or candidate.position in wanted
    ]
    if len(fixed) - 1 > max_stages:
        raise InvalidModel(
            f"the cuts at the exits make {len(fixed) - 1} stages, at most {max_stages} are allowed;"
            " increase max_stages"
        )

    good = _drop_dominated(candidates, fixed)
    chosen = fixed
    while len(chosen) - 1 < max_stages and (best := _fill_widest_gap(chosen, good)) is not None:
        chosen = sorted([*chosen, best], key=lambda candidate: candidate.position)
    return tuple(chosen)


def _drop_dominated(candidates: Sequence[CutPoint], fixed: Sequence[CutPoint]) -> list[CutPoint]:
    """The candidates for which no other one has at most as many bytes and about the same FLOPs.

    Among equals the last one is kept. It is after the activation, which ONNX Runtime fuses with the
    operator before it.
    """
    near = SAME_WORK_FRACTION * candidates[-1].flops
    kept = list(fixed)
    for candidate in sorted(candidates, key=lambda each: (each.num_bytes, -each.position)):
        if all(
            other.num_bytes > candidate.num_bytes or abs(other.flops - candidate.flops) > near
            for other in kept
        ):
            kept.append(candidate)
    return kept


def _fill_widest_gap(chosen: Sequence[CutPoint], good: Sequence[CutPoint]) -> CutPoint | None:
    """The best cut in the widest gap in FLOPs that has a candidate."""
    for before, after in sorted(pairwise(chosen), key=lambda gap: gap[0].flops - gap[1].flops):
        inside = [
            candidate for candidate in good if before.position < candidate.position < after.position
        ]
        if not inside:
            continue

        margin = MIDDLE_FRACTION * (after.flops - before.flops)
        central = [
            each for each in inside if before.flops + margin <= each.flops <= after.flops - margin
        ]
        if central:
            return min(central, key=lambda each: (each.num_bytes, -each.position))

        middle = (before.flops + after.flops) / 2
        return min(
            inside, key=lambda each: (abs(each.flops - middle), each.num_bytes, -each.position)
        )
    return None


def _find_specs(
    names: Sequence[str], values: Mapping[str, onnx.ValueInfoProto], *, required: bool
) -> tuple[TensorSpec, ...] | None:
    """Shapes and dtypes of tensors.

    If they cannot be sent, it returns None, or raises InvalidModel if they are `required`.
    """
    try:
        specs = tuple(read_tensor_spec(values.get(name), name) for name in names)
        if len(specs) > MAX_TENSORS:
            raise InvalidModel(
                f"{len(specs)} tensors must be sent at the input or where an exit branches off, but"
                f" a message can have at most {MAX_TENSORS}; concatenate them, or let the exit"
                " branch off elsewhere"
            )
        if count_payload_bytes(specs) > MAX_TENSOR_BYTES:
            raise InvalidModel(
                f"{', '.join(names)} must be sent and have {count_payload_bytes(specs)} bytes, but"
                f" a message can have at most {MAX_TENSOR_BYTES}; use a smaller input, or let the"
                " exit branch off elsewhere"
            )
        return specs
    except InvalidModel:
        if required:
            raise
        return None


# ----------------------------------------------------------------
# Cuts with finite tensors. Nodes refuse NaN and infinity, which some networks have between layers,
# such as in attention masks.
#
# An example shows them only if it has padding. So constants such as minus infinity are also
# followed through the graph, up to the softmax.


def keep_finite_cuts(
    model: onnx.ModelProto, candidates: Sequence[CutPoint], examples: Sequence[np.ndarray]
) -> tuple[CutPoint, ...]:
    """The candidates whose tensors are finite for every input.

    `examples`: one array for each input of the model, with inferred shapes.

    Raises InvalidModel if the graph does not run, or if tensors at the input or at an exit are not
    finite for the examples.
    """
    names = sorted({name for candidate in candidates for name in candidate.tensors})
    infinite = _find_infinite(model, names, examples)
    required = [candidate for candidate in candidates if candidate.exits or not candidate.position]
    lost = [
        candidate.position for candidate in required if not infinite.isdisjoint(candidate.tensors)
    ]
    if lost:
        raise InvalidModel(
            f"an example has NaN or infinity after {lost} operations, where an exit branches off or"
            " the last layer begins, but tensors at these cuts must be finite; let the exit branch"
            " off elsewhere"
        )

    infinite |= find_unbounded_tensors(model.graph)
    return tuple(
        candidate
        for candidate in candidates
        if candidate in required or infinite.isdisjoint(candidate.tensors)
    )


def _find_infinite(
    model: onnx.ModelProto, names: Sequence[str], examples: Sequence[np.ndarray]
) -> set[str]:
    """The named tensors that have NaN or infinity for the examples."""
    found = set()
    try:
        for values in observe(model, names, [examples]):
            found |= {
                name
                for name, value in values.items()
                if value.dtype.kind == "f" and not np.isfinite(value).all()
            }
    except Exception as exc:  # ONNX Runtime's exceptions have no common base
        raise InvalidModel(f"ONNX Runtime does not run the network on an example: {exc}") from exc
    return found


def spread(fractions: Sequence[float], count: int) -> list[int]:
    """Rising indices of the `count` places that divide the FLOPs most evenly.

    `fractions`: the share of the FLOPs before each place.

    Raises InvalidConfig if there are fewer places.
    """
    if not 1 <= count <= len(fractions):
        raise InvalidConfig(
            f"cannot add {count} exits; this network has places for 1..{len(fractions)}"
        )

    chosen = [-1]
    for number in range(count):
        target = (number + 1) / (count + 1)
        # Leaves a place for each later exit.
        allowed = range(chosen[-1] + 1, len(fractions) - (count - 1 - number))
        chosen.append(min(allowed, key=lambda index: abs(fractions[index] - target)))
    return chosen[1:]
