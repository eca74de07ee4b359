"""A user's ONNX file: reading it, what it declares, and its preparation for cuts.

The preparation fixes no shape in the operators, so the graph still takes every input that the file
takes. It only notes the shapes of a typical request, by which cuts are chosen.
"""

from __future__ import annotations

import heapq
import math
import os
import tempfile
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from graphlib import TopologicalSorter
from pathlib import Path
from typing import get_args

import msgspec
import numpy as np
import onnx
import onnxruntime as ort
from onnx import TensorProto, external_data_helper, helper, numpy_helper, version_converter

from drlctl.runtime.artifacts.tensor_types import TEXT, TensorType
from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.inference.boxes import SIZE_INPUT
from drlctl.runtime.messages import DType
from drlctl.runtime.models.graph.basics import (
    collect_shapes,
    collect_weights,
    list_reads,
    read_attributes,
)
from drlctl.runtime.models.graph.cut_points import count_node_flops
from drlctl.runtime.models.graph.skeleton import make_skeleton, read_weights, restore_weights
from drlctl.runtime.models.graph.trial import (
    Weights,
    make_trial_options,
    open_serialised,
    open_trial_session,
)
from drlctl.runtime.models.spec.formats import check_formats

MIN_OPSET = 13
"""Older graphs are converted.

Since opset 13, quantised weights can have a scale for each channel.
"""
MIN_IR_VERSION = 7
"""ONNX IR version for MIN_OPSET. Older ones list all weights as inputs."""
MAX_BYTES = 2**31 - 1
"""Limit of protobuf."""
_NOT_TWICE = ["MatMulAddFusion"]
"""The optimisations of ONNX Runtime that fail if they run twice on a graph.

They would add tensors with the same names.
"""
_WEIGHTS = (
    TensorProto.FLOAT,
    TensorProto.FLOAT16,
    TensorProto.DOUBLE,
    TensorProto.INT8,
    TensorProto.UINT8,
)
_KEEPS_VALUES = frozenset(
    {
        "Cast",
        "DequantizeLinear",
        "Flatten",
        "Identity",
        "QuantizeLinear",
        "Reshape",
        "Squeeze",
        "Unsqueeze",
    }
)
"""Operators that change only the shape or the precision of their input."""


def read_graph(path: Path) -> onnx.ModelProto:
    """Read an ONNX file, with its external weights inside.

    Raises InvalidModel unless ONNX Runtime loads it too.
    """
    model, content = parse_graph(path)
    with _blame_file(path):
        open_serialised(content, make_trial_options(model, optimised=False))
    return model


def parse_graph(path: Path) -> tuple[onnx.ModelProto, bytes]:
    """Like `read_graph` without its trial session, but also with the model's bytes."""
    check_formats(path, path.name)
    with _blame_file(path):
        content = path.read_bytes()
        model = onnx.load_model_from_string(content)
        external = list(filter(external_data_helper.uses_external_data, _walk_tensors(model)))
        for tensor in external:
            _read_external(tensor, path)

        # One that is listed twice is sent once.
        outputs = {value.name: value for value in model.graph.output}
        has_twins = len(outputs) < len(model.graph.output)
        del model.graph.output[:]
        model.graph.output.extend(outputs.values())

        if external or has_twins:
            content = model.SerializeToString()
        if len(content) > MAX_BYTES:
            raise ValueError(
                f"it has {len(content)} bytes with its weights, at most {MAX_BYTES} are allowed"
            )
    return model, content


@contextmanager
def _blame_file(path: Path) -> Iterator[None]:
    """Raise InvalidModel for any error of the block."""
    try:
        yield
    # Exceptions of the file system, protobuf, onnx and ONNX Runtime have no common base.
    except Exception as exc:
        raise InvalidModel(
            f"{path} is not an ONNX file that ONNX Runtime can load: {exc}; if the file is damaged"
            " or incomplete, download or export it again"
        ) from exc


def fix_size_input(model: onnx.ModelProto) -> None:
    """Replace a detector's SIZE_INPUT with the fixed size of its images, if it has both."""
    images, *further = list_inputs(model)
    sides = (read_tensor_type(images).shape or ())[2:]
    if [value.name for value in further] == [SIZE_INPUT] and len(sides) == 2 and all(sides):
        model.graph.initializer.append(
            numpy_helper.from_array(
                np.array([sides[::-1]], read_tensor_type(further[0]).dtype), SIZE_INPUT
            )
        )
        model.graph.input.remove(further[0])


def external_files(path: Path) -> set[str]:
    """Names of the files in which an ONNX file has its weights. Raises InvalidModel."""
    check_formats(path, path.name)
    with _blame_file(path):
        model = onnx.load(path, format="protobuf", load_external_data=False)

    return {
        entry.value
        for tensor in _walk_tensors(model)
        for entry in tensor.external_data
        if entry.key == "location"
    }


def _walk_tensors(model: onnx.ModelProto) -> Iterator[onnx.TensorProto]:
    """The weights and constants of a model, also those in its functions and nested graphs."""
    yield from _walk_graph(model.graph)
    for function in model.functions:
        yield from _walk_attributes(function.attribute_proto)
        for node in function.node:
            yield from _walk_attributes(node.attribute)


def _walk_graph(graph: onnx.GraphProto) -> Iterator[onnx.TensorProto]:
    yield from graph.initializer
    for sparse in graph.sparse_initializer:
        yield from (sparse.values, sparse.indices)
    for node in graph.node:
        yield from _walk_attributes(node.attribute)


def _walk_attributes(attributes: Iterable[onnx.AttributeProto]) -> Iterator[onnx.TensorProto]:
    for attribute in attributes:
        if attribute.HasField("t"):
            yield attribute.t
        if attribute.HasField("sparse_tensor"):
            yield from (attribute.sparse_tensor.values, attribute.sparse_tensor.indices)
        if attribute.HasField("g"):
            yield from _walk_graph(attribute.g)


def _locate_weights(location: str, model_path: Path) -> Path:
    """The file that a model names for its weights. Raises ValueError if it may not read that.

    The name must be in the model's folder. If it is a link, it must stay there, or lead to where
    the model's own link leads, or into the hub's cache that has the model.
    """
    folder = model_path.parent.resolve()
    named = Path(os.path.normpath(folder / location))
    target = named.resolve()
    stores = (folder, model_path.resolve().parent, *_list_hub_stores(folder))
    if not (named.is_relative_to(folder) and any(map(target.is_relative_to, stores))):
        raise ValueError(f"its weights {location!r} are not inside its folder; copy them there")
    return target


def _list_hub_stores(folder: Path) -> list[Path]:
    """Where the hub's cache keeps the contents of a snapshot's folder; empty for other folders.

    The files in CACHE/models--OWNER--NAME/snapshots are links into the `blobs` beside it. Large
    ones lead on to CACHE/blobs, which all repositories share. Source: huggingface_hub 2.9.
    """
    for parent in folder.parents:
        repository = parent.parent
        if parent.name == "snapshots" and repository.name.startswith("models--"):
            return [repository / "blobs", repository.parent / "blobs"]
    return []


def _read_external(tensor: onnx.TensorProto, model_path: Path) -> None:
    """Load a tensor's external data."""
    place = external_data_helper.ExternalDataInfo(tensor)
    path = _locate_weights(place.location, model_path)
    with path.open("rb") as file:
        file.seek(place.offset or 0)
        tensor.raw_data = file.read(min(place.length or MAX_BYTES, path.stat().st_size))

    tensor.data_location = TensorProto.DEFAULT
    del tensor.external_data[:]


# ----------------------------------------------------------------
# What a file declares


def list_inputs(model: onnx.ModelProto) -> list[onnx.ValueInfoProto]:
    """The graph's inputs, without the weights that older files list among them.

    Raises InvalidModel if there is none.
    """
    weights = {
        tensor.name
        for tensor in (
            *model.graph.initializer,
            *(sparse.values for sparse in model.graph.sparse_initializer),
        )
    }
    inputs = [value for value in model.graph.input if value.name not in weights]
    if not inputs:
        raise InvalidModel("an ONNX model must have an input, got none")
    return inputs


def read_tensor_type(value: onnx.ValueInfoProto) -> TensorType:
    """The declared type of an input or output.

    Negative lengths are variable. Raises InvalidModel if messages cannot carry it.
    """
    kind = value.type.tensor_type
    dtype = helper.tensor_dtype_to_np_dtype(kind.elem_type).name if kind.elem_type else None
    if dtype not in (*get_args(DType), "object"):
        got = dtype or str(value.type.WhichOneof("value")).removesuffix("_type")
        raise InvalidModel(
            f"{value.name!r} has the type {got}, but inputs and outputs must be tensors of text,"
            f" {', '.join(get_args(DType))}"
        )

    shape = [
        extent.dim_value if extent.HasField("dim_value") and extent.dim_value >= 0 else None
        for extent in kind.shape.dim
    ]
    fields = {
        "name": value.name,
        "dtype": TEXT if dtype == "object" else dtype,
        "shape": shape if kind.HasField("shape") else None,
    }
    return msgspec.convert(fields, TensorType)


def find_last_operators(model: onnx.ModelProto) -> dict[str, str]:
    """Name of an output -> the last operator that changes its values; empty if none does."""
    producers = {name: node for node in model.graph.node for name in node.output}
    found = {}
    for value in model.graph.output:
        node = producers.get(value.name)
        while node is not None and node.op_type in _KEEPS_VALUES:
            node = producers.get(node.input[0])
        found[value.name] = node.op_type if node else ""
    return found


def read_class_labels(model: onnx.ModelProto) -> tuple[str, ...]:
    """Read the names of the classes in a classical model.

    The converters of scikit-learn and XGBoost write them. For other models, there are none.
    """
    for node in reversed(model.graph.node):
        for attribute in node.attribute:
            if (
                node.domain == "ai.onnx.ml"
                and attribute.name.startswith("classlabels_")
                and (attribute.strings or attribute.ints)
            ):
                return tuple(name.decode(errors="replace") for name in attribute.strings) or tuple(
                    map(str, attribute.ints)
                )
    return ()


def detect_precision(model: onnx.ModelProto) -> str:
    """How a file stores its weights: "quantised", "float16", or "" for full precision."""
    if any(
        part in node.op_type
        for node in model.graph.node
        for part in ("uantizeLinear", "QLinear", "Integer", "NBits")
    ):
        return "quantised"
    if any(tensor.data_type == TensorProto.FLOAT16 for tensor in _walk_tensors(model)):
        return "float16"
    return ""


def describe_layers(model: onnx.ModelProto) -> tuple[int, list[int]]:
    """The number of convolutions, and the number of weights of each matrix product with weights."""
    sizes = {tensor.name: math.prod(tensor.dims) for tensor in model.graph.initializer}
    for node in model.graph.node:
        if node.op_type in ("Transpose", "Identity") and node.input[0] in sizes:
            sizes[node.output[0]] = sizes[node.input[0]]
    factors = [node.input[1] for node in model.graph.node if node.op_type in ("MatMul", "Gemm")]
    num_convolutions = sum(node.op_type == "Conv" for node in model.graph.node)
    return num_convolutions, [sizes[name] for name in factors if name in sizes]


def measure_graph(model: onnx.ModelProto) -> tuple[int, int]:
    """Number of parameters, and FLOPs for one input.

    Operators count only if the model has their shapes.
    """
    graph = model.graph
    shapes = collect_shapes(graph)
    num_parameters = sum(
        math.prod(tensor.dims) for tensor in _walk_graph(graph) if tensor.data_type in _WEIGHTS
    )
    return num_parameters, sum(count_node_flops(node, shapes) for node in graph.node)


# ----------------------------------------------------------------
# Changes


def replace_maps(model: onnx.ModelProto) -> onnx.ModelProto:
    """Replace each list of N maps from class to score by an output tensor [N, C].

    A ZipMap makes such lists. The result is a copy, or the model itself if it returns none.
    """
    zipped = {node.output[0] for node in model.graph.node if node.op_type == "ZipMap"}
    if zipped.isdisjoint(value.name for value in model.graph.output):
        return model

    model = deepcopy(model)
    for node in model.graph.node:
        if node.op_type == "ZipMap":
            node.CopyFrom(helper.make_node("Identity", node.input, node.output))

    for value in model.graph.output:
        if value.name in zipped:
            value.CopyFrom(
                helper.make_tensor_value_info(value.name, TensorProto.FLOAT, [None, None])
            )

    if all(each.domain not in {"", "ai.onnx"} for each in model.opset_import):
        model.opset_import.add(domain="", version=MIN_OPSET)
    del model.graph.value_info[:]
    return model


def simplified(model: onnx.ModelProto) -> onnx.ModelProto:
    """Return a copy with its constants computed, and its normalisations folded into layers.

    The copy has at least MIN_OPSET if it can be converted.

    Quantised and float16 files are not folded, because ONNX Runtime would rewrite them for this
    processor.
    Raises the errors of ONNX Runtime.
    """
    is_folded = not detect_precision(model)
    whole, model = model, make_skeleton(model) if is_folded else deepcopy(model)
    weights = read_weights(whole, model)
    own = list_inputs(model)
    del model.graph.value_info[:], model.graph.input[:]

    # Weights that are also inputs could be replaced, so nothing that depends on them would be
    # folded.
    model.graph.input.extend(own)
    model.ir_version = max(model.ir_version, MIN_IR_VERSION)
    for extent in (
        extent
        for value in model.graph.input
        for extent in value.type.tensor_type.shape.dim
        if extent.dim_value < 0
    ):
        extent.Clear()

    for value in model.graph.output:
        value.type.tensor_type.ClearField("shape")
    _sort(model.graph)
    model = _upgrade_opset(model)
    if is_folded:
        model = _fold(model, weights)

    _make_activations_unsigned(model.graph)
    for number, node in enumerate(model.graph.node):
        node.name = f"{node.op_type}_{number}"  # names may be missing, and the quantiser needs them
    return model


def record_shapes(model: onnx.ModelProto, example: Sequence[np.ndarray]) -> onnx.ModelProto:
    """A copy that notes the type and shape which each tensor has for an example.

    Raises the errors of ONNX Runtime.

    A run shows them also where ONNX cannot infer them: for operators of other domains, and for
    shapes that depend on values.
    """
    whole, model = model, make_skeleton(model)
    weights = read_weights(whole, model)
    del model.graph.value_info[:]
    feed = {value.name: tensor for value, tensor in zip(model.graph.input, example, strict=True)}
    types = _find_element_types(model, weights) | {
        value.name: value.type.tensor_type.elem_type for value in model.graph.input
    }
    probe = deepcopy(model)
    del probe.graph.output[:]
    probe.graph.node.extend(
        helper.make_node("Shape", [name], [f"drlctl_shape_{number}"])
        for number, name in enumerate(types)
    )
    probe.graph.output.extend(
        onnx.ValueInfoProto(name=f"drlctl_shape_{number}") for number in range(len(types))
    )
    shapes = open_trial_session(probe, weights, optimised=False).run(None, feed)
    del weights  # the result can have their memory
    values = {
        name: helper.make_tensor_value_info(name, types[name], shape.tolist())
        for name, shape in zip(types, shapes, strict=True)
    }
    for value in (*model.graph.input, *model.graph.output):
        value.CopyFrom(values.pop(value.name, value))

    model.graph.value_info.extend(values.values())
    return restore_weights(model, whole)


def _find_element_types(model: onnx.ModelProto, weights: Weights) -> dict[str, int]:
    """Name -> ONNX's element type, of each tensor that an operator computes."""
    probe = deepcopy(model)
    del probe.graph.output[:]
    probe.graph.output.extend(
        onnx.ValueInfoProto(name=name) for node in model.graph.node for name in node.output if name
    )
    outputs = open_trial_session(probe, weights, optimised=False).get_outputs()
    names = {
        value.name: value.type.removeprefix("tensor(").removesuffix(")")
        for value in outputs
        if value.type.startswith("tensor(")
    }
    return {name: TensorProto.DataType.Value(kind.upper()) for name, kind in names.items()}


def _sort(graph: onnx.GraphProto) -> None:
    """Put each operator behind those whose results it reads, and keep the order otherwise.

    ONNX Runtime accepts any order.
    """
    producers = {
        name: index for index, node in enumerate(graph.node) for name in node.output if name
    }
    sorter = TopologicalSorter(
        {
            index: {producers[name] for name in list_reads(node) if name in producers}
            for index, node in enumerate(graph.node)
        }
    )
    sorter.prepare()
    ready: list[int] = []
    nodes = []
    while sorter.is_active():
        for index in sorter.get_ready():
            heapq.heappush(ready, index)
        first = heapq.heappop(ready)
        nodes.append(graph.node[first])
        sorter.done(first)

    del graph.node[:]
    graph.node.extend(nodes)


def _upgrade_opset(model: onnx.ModelProto) -> onnx.ModelProto:
    """The model converted to at least MIN_OPSET.

    If that fails, it is returned unchanged, and can still be cut.
    """
    version = next(
        (each.version for each in model.opset_import if each.domain in {"", "ai.onnx"}), MIN_OPSET
    )
    if version >= MIN_OPSET:
        return model
    try:
        return version_converter.convert_version(model, MIN_OPSET)
    except Exception:  # noqa: BLE001  # the converter's exceptions have no common base
        return model


def _make_activations_unsigned(graph: onnx.GraphProto) -> None:
    """Shift the int8 tensors between a quantisation and its only dequantisation to uint8.

    They stand for the same values.

    On x86, ONNX Runtime computes a layer in integers only after this change, which it makes itself
    if it has both operators (`QDQS8ToU8Transformer`). A cut separates them, so the next layer would
    run in floats, more slowly and with other rounding.
    """
    uses = Counter(
        [
            *(name for node in graph.node for name in list_reads(node)),
            *(value.name for value in graph.output),
        ]
    )
    weights = collect_weights(graph)
    quantisers = {node.output[0]: node for node in graph.node if node.op_type == "QuantizeLinear"}
    for node in graph.node:
        if node.op_type != "DequantizeLinear" or node.input[0] not in quantisers:
            continue
        if uses[node.input[0]] > 1 or uses[node.output[0]] > 1:
            continue

        pair = (quantisers[node.input[0]], node)
        # The input 2 of both operators is the zero point. Each must be one constant of int8, whose
        # type is that of the integers.
        zeros = [weights[name] for each in pair for name in each.input[2:] if name in weights]
        declares_type = "output_dtype" in read_attributes(pair[0])
        kinds = [(zero.data_type, math.prod(zero.dims)) for zero in zeros]
        if declares_type or kinds != [(TensorProto.INT8, 1)] * 2:
            continue

        for each, zero in zip(pair, zeros, strict=True):
            each.input[2] = f"drlctl_unsigned_{zero.name}"
            if each.input[2] not in weights:
                shifted = np.asarray(numpy_helper.to_array(zero).astype(np.int16) + 128, np.uint8)
                weights[each.input[2]] = numpy_helper.from_array(shifted, each.input[2])
                graph.initializer.append(weights[each.input[2]])


def _fold(model: onnx.ModelProto, weights: Weights) -> onnx.ModelProto:
    """The model of a skeleton after ONNX Runtime's basic optimisations, with its weights inside."""
    options = make_trial_options(model, weights)
    options.intra_op_num_threads = 0  # all cores compute the constants
    options.add_session_config_entry("session.disable_prepacking", "1")  # the session never runs
    options.graph_optimization_level = ort.GraphOptimizationLevel.ORT_ENABLE_BASIC
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "folded.onnx"
        options.optimized_model_filepath = str(path)
        ort.InferenceSession(
            model.SerializeToString(),
            options,
            providers=["CPUExecutionProvider"],
            disabled_optimizers=_NOT_TWICE,
        )
        return onnx.load(path)
