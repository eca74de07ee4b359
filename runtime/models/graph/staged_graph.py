"""An ONNX graph with cuts, from which segments are extracted as models of their own.

A cut is a list of tensors that separates the nodes before it from those after it. With skip
connections it has several tensors. The nodes of a segment are found backwards from its outputs, up
to its inputs and weights. If this search reaches an input of the whole graph, the tensors do not
separate it.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from copy import deepcopy
from functools import cached_property

import msgspec
import onnx
from onnx import helper

from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.models.graph.basics import collect_values, collect_weights, list_reads
from drlctl.runtime.models.graph.skeleton import make_skeleton, replace_weights, restore_weights

IR_VERSION = 10
"""ONNX IR version of the segments. ONNX Runtime 1.18 and later can load it."""


class StagedGraph:
    """The graph of one variant, with its cuts and exits.

    `cuts[k]` has the names of the tensors at cut k, and `cuts[0]` the graph's inputs. Exit e is
    after `exit_ends[e]` stages, and its prediction has the tensors `exit_outputs[e]`.

    The model notes the shapes of a typical request. `declared`: its inputs with the shapes that
    they may have, if a user's network says so. Segments then take all shapes that can follow from
    these.
    """

    def __init__(
        self,
        model: onnx.ModelProto,
        cuts: Sequence[Sequence[str]],
        exit_outputs: Sequence[Sequence[str]],
        exit_ends: Sequence[int],
        declared: Sequence[onnx.ValueInfoProto] = (),
    ) -> None:
        inferred = onnx.shape_inference.infer_shapes(make_skeleton(model), strict_mode=not declared)
        self.model = restore_weights(inferred, model)
        self.cuts = tuple(tuple(cut) for cut in cuts)
        self.exit_outputs = tuple(tuple(outputs) for outputs in exit_outputs)
        self.exit_ends = tuple(exit_ends)
        self.declared = tuple(declared)

    def replace_model(self, model: onnx.ModelProto, renamed: Mapping[str, str]) -> StagedGraph:
        """The same cuts and exits on another model.

        `renamed`: the names that inner tensors have there, if they differ.
        """
        cuts = [self.cuts[0], *([renamed.get(name, name) for name in cut] for cut in self.cuts[1:])]
        return StagedGraph(model, cuts, self.exit_outputs, self.exit_ends, self.declared)

    def drop_cuts(self, dropped: Collection[int]) -> StagedGraph:
        """Return this graph without some of the cuts 1..S.

        Raises InvalidModel if an exit needs one, or if none would remain.
        """
        kept = [cut for cut in range(self.num_stages + 1) if cut not in dropped]
        early = self.exit_ends[:-1]
        if not set(early).isdisjoint(dropped) or kept[-1] <= max(early, default=0):
            raise InvalidModel(
                f"the partition points {sorted(dropped)} change the output, and an exit needs one"
                " of them"
            )

        ends = [*map(kept.index, early), len(kept) - 1]
        return StagedGraph(
            self.model, [self.cuts[cut] for cut in kept], self.exit_outputs, ends, self.declared
        )

    @property
    def is_varying(self) -> bool:
        """Whether the shape of a tensor at a cut or of an output can depend on the input."""
        names = (name for tensors in (*self.cuts, *self.exit_outputs) for name in tensors)
        return not all(has_fixed_shape(self._infer_allowed(name)) for name in names)

    @property
    def num_stages(self) -> int:
        """S, the number of stages."""
        return len(self.cuts) - 1

    @property
    def size_bytes(self) -> int:
        """Size of the whole graph with its weights, in the form in which segments are stored."""
        model = replace_weights(self.model, ())
        del model.graph.value_info[:]
        strip_metadata(model.graph)

        # Protobuf serialises a message to tell its size, so it gets one weight at a time.
        weights = self.model.graph.initializer
        weight_bytes = sum(_count_field_bytes(weight.ByteSize()) for weight in weights)
        graph_bytes = _count_field_bytes(model.graph.ByteSize() + weight_bytes)
        model.ClearField("graph")
        return int(model.ByteSize()) + graph_bytes

    @cached_property
    def ranks(self) -> dict[str, int]:
        """Name of a tensor -> its number of axes."""
        return {name: len(value.type.tensor_type.shape.dim) for name, value in self._values.items()}

    def get_specs(self, cut: int) -> tuple[TensorSpec, ...]:
        """Shape and dtype of each tensor of a cut."""
        return tuple(read_tensor_spec(self._values.get(name), name) for name in self.cuts[cut])

    def get_output_specs(self) -> tuple[tuple[TensorSpec, ...], ...]:
        """Shape and dtype of the tensors of each exit's prediction."""
        return tuple(
            tuple(read_tensor_spec(self._values.get(name), name) for name in outputs)
            for outputs in self.exit_outputs
        )

    def list_segments(self) -> list[tuple[int, int, int | None]]:
        """All segments (start, stop, exit) of this graph."""
        return list_all_segments(self.exit_ends)

    def extract(self, start: int, stop: int, exit: int | None) -> onnx.ModelProto:
        """Extract stages [start, stop) and the head of `exit`, if there is one, as a model."""
        inputs = self.cuts[start]
        outputs = self.cuts[stop] if exit is None else self.exit_outputs[exit]
        nodes, weights = self._find_needed(inputs, outputs)
        return self._assemble(inputs, outputs, nodes, weights)

    def _find_needed(
        self, inputs: Sequence[str], outputs: Sequence[str]
    ) -> tuple[set[int], set[str]]:
        """Indices of the nodes and names of the weights between `inputs` and `outputs`."""
        nodes: set[int] = set()
        weights: set[str] = set()
        seen = {*inputs, ""}  # "" is an optional input that is left out
        stack = list(outputs)
        while stack:
            name = stack.pop()
            if name in seen:
                continue

            seen.add(name)
            if name in self._weights:
                weights.add(name)
            elif name in self._producers:
                nodes.add(self._producers[name])
                stack.extend(list_reads(self.model.graph.node[self._producers[name]]))
            else:
                raise InvalidModel(
                    f"cut {list(inputs)} does not separate {list(outputs)} from the graph's input"
                    f" {name!r}"
                )
        return nodes, weights

    def _assemble(
        self, inputs: Sequence[str], outputs: Sequence[str], nodes: set[int], weights: set[str]
    ) -> onnx.ModelProto:
        body = [node for index, node in enumerate(self.model.graph.node) if index in nodes]
        out_values = []
        for name in outputs:
            value = deepcopy(self._infer_allowed(name))
            # A skip connection past this segment; ONNX needs a node between input and output.
            if name in inputs:
                value.name = f"{name}_passed"
                body.append(helper.make_node("Identity", [name], [value.name]))
            out_values.append(value)

        graph = helper.make_graph(
            body,
            "segment",
            [self._infer_allowed(name) for name in inputs],
            out_values,
            initializer=[weight for name, weight in self._weights.items() if name in weights],
        )
        strip_metadata(graph)
        model = helper.make_model(
            graph, opset_imports=list(self.model.opset_import), producer_name="drlctl"
        )
        model.ir_version = min(self.model.ir_version, IR_VERSION)
        check_well_formed(model)
        return model

    def _infer_allowed(self, name: str) -> onnx.ValueInfoProto:
        """The type of a tensor for all requests. Lengths that ONNX cannot infer are variable."""
        typical = self._values[name]
        if not self.declared:
            return typical

        kind = typical.type.tensor_type
        inferred = self._inferred.get(name, onnx.ValueInfoProto()).type.tensor_type
        if not inferred.HasField("shape") and self._ranks_can_vary:
            return helper.make_tensor_value_info(name, kind.elem_type, None)

        shape = [one.dim_value if one.HasField("dim_value") else None for one in inferred.shape.dim]
        extents = [one.dim_value for one in kind.shape.dim]
        # An inferred shape that contradicts the typical request is not trusted.
        if len(shape) != len(extents) or any(
            one not in (None, other) for one, other in zip(shape, extents, strict=True)
        ):
            shape = [None] * len(extents)
        return helper.make_tensor_value_info(name, kind.elem_type, shape)

    @cached_property
    def _ranks_can_vary(self) -> bool:
        """Whether a tensor can have another number of axes for another input."""
        has_loose_input = any(
            not value.type.tensor_type.HasField("shape") for value in self.declared
        )
        return has_loose_input or any(
            node.op_type in ("If", "Loop", "Squeeze") for node in self.model.graph.node
        )

    @cached_property
    def _inferred(self) -> dict[str, onnx.ValueInfoProto]:
        """The shapes that follow from the declared inputs."""
        model = make_skeleton(self.model)
        del model.graph.value_info[:], model.graph.input[:], model.graph.output[:]
        model.graph.input.extend(self.declared)
        return collect_values(onnx.shape_inference.infer_shapes(model, data_prop=True).graph)

    @cached_property
    def _producers(self) -> dict[str, int]:
        return {
            name: index for index, node in enumerate(self.model.graph.node) for name in node.output
        }

    @cached_property
    def _weights(self) -> dict[str, onnx.TensorProto]:
        return collect_weights(self.model.graph)

    @cached_property
    def _values(self) -> dict[str, onnx.ValueInfoProto]:
        return collect_values(self.model.graph)


def list_all_segments(exit_ends: Sequence[int]) -> list[tuple[int, int, int | None]]:
    """List all segments as (start, stop, exit).

    These are the stages i..j without an exit, and the stages i..exit_ends[e] with the head of exit
    e.
    """
    bodies: list[tuple[int, int, int | None]] = [
        (i, j, None) for j in range(1, exit_ends[-1] + 1) for i in range(j)
    ]
    return bodies + [(i, end, exit) for exit, end in enumerate(exit_ends) for i in range(end + 1)]


def has_fixed_shape(value: onnx.ValueInfoProto) -> bool:
    """Whether the lengths of all axes of a tensor are known."""
    kind = value.type.tensor_type
    return kind.HasField("shape") and all(extent.HasField("dim_value") for extent in kind.shape.dim)


def _count_field_bytes(message_bytes: int) -> int:
    """The size of a message inside another: a tag, its length in groups of 7 bits, and itself."""
    return 1 + max(1, math.ceil(message_bytes.bit_length() / 7)) + message_bytes


def strip_metadata(graph: onnx.GraphProto) -> None:
    """Remove the exporter's metadata, such as stack traces.

    It has paths of the host, and would make up most of a segment without weights.
    """
    for node in graph.node:
        node.ClearField("metadata_props")
        node.ClearField("doc_string")


def check_well_formed(model: onnx.ModelProto) -> None:
    """Raise onnx's ValidationError unless the model is valid.

    External weights count as inputs, because onnx would open their files.
    """
    checked = deepcopy(model)
    weights = [
        tensor
        for tensor in model.graph.initializer
        if tensor.data_location == onnx.TensorProto.EXTERNAL
    ]
    kept = [
        tensor
        for tensor in model.graph.initializer
        if tensor.data_location != onnx.TensorProto.EXTERNAL
    ]
    del checked.graph.initializer[:]
    checked.graph.initializer.extend(kept)
    checked.graph.input.extend(
        helper.make_tensor_value_info(tensor.name, tensor.data_type, tensor.dims)
        for tensor in weights
    )
    for value in (*checked.graph.input, *checked.graph.output):
        # The checker requires a shape, but ONNX Runtime does not.
        value.type.tensor_type.shape.SetInParent()
    onnx.checker.check_model(checked)


def read_tensor_spec(value: onnx.ValueInfoProto | None, name: str) -> TensorSpec:
    """Shape and dtype of a typed ONNX value.

    Raises InvalidModel if the shape is not fixed, or if nodes cannot send the dtype.
    """
    if value is None or not value.type.tensor_type.HasField("shape"):
        raise InvalidModel(f"tensor {name!r} has no known shape")
    kind = value.type.tensor_type
    shape = tuple(extent.dim_value for extent in kind.shape.dim)
    dtype = helper.tensor_dtype_to_np_dtype(kind.elem_type).name
    if not has_fixed_shape(value):
        raise InvalidModel(f"tensor {name!r} has no fixed shape, but {shape}")

    try:
        return msgspec.convert({"shape": shape, "dtype": dtype}, TensorSpec)
    except msgspec.ValidationError as exc:
        raise InvalidModel(f"tensor {name!r} cannot cross a link: {exc}") from exc
