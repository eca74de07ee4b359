"""Graph variants: functions that convert a staged fp32 graph to another precision.

A staged graph is an ONNX graph with cuts. `cuts[k]` names the tensors that pass from one stage to
the next, and `cuts[0]` the inputs. A conversion renames tensors, so it must also translate the
cuts. All functions in VARIANTS get the `calibration` inputs, but only `int8` uses them, to measure
the ranges of the activations.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from copy import deepcopy

import onnx
from onnxruntime.transformers.float16 import convert_float_to_float16
from onnxruntime.transformers.onnx_model import OnnxModel

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.models.graph.staged_graph import StagedGraph
from drlctl.runtime.models.graph.trial import Inputs, open_trial_session
from drlctl.runtime.models.quantise.quantisation import quantise

# ----------------------------------------------------------------
# Half precision: weights and activations in float16, which halves the size of files and of tensors
# at cuts.
#
# It is meant for GPUs. ONNX Runtime's CPU provider has no float16 convolutions for x86 processors,
# and converts to float32 around them, so it takes more time than fp32 there.


def fp16(graph: StagedGraph, calibration: Sequence[Inputs]) -> StagedGraph:
    """Convert the graph to float16, except its inputs and logits.

    Weights outside the range of float16 are clipped. Activations above 65504 overflow.
    Raises InvalidModel if the converted graph does not run.
    """
    model = deepcopy(graph.model)
    try:
        converted = convert_float_to_float16(model, keep_io_types=True)
        # The converter appends its casts at the end.
        OnnxModel(converted).topological_sort(is_deterministic=True)
        renamed = _find_cast_names(converted.graph)
        staged = graph.replace_model(_infer_types(converted), renamed)
        open_trial_session(staged.model)
    # The exceptions of the converter, onnx and ONNX Runtime have no common base.
    except Exception as exc:
        raise InvalidModel(
            f"the network cannot be converted to half precision: {exc}; remove `fp16` from its"
            " variants"
        ) from exc
    return staged


def _infer_types(model: onnx.ModelProto) -> onnx.ModelProto:
    """Infer the model's types anew.

    The converter sets wrong ones after operators that stay in float32.
    """
    shapes = {value.name: value.type.tensor_type.shape for value in model.graph.value_info}
    bare = deepcopy(model)
    del bare.graph.value_info[:]
    inferred = onnx.shape_inference.infer_shapes(bare)
    for value in inferred.graph.value_info:
        if value.name in shapes:
            value.type.tensor_type.shape.CopyFrom(shapes[value.name])
    return inferred


def _find_cast_names(graph: onnx.GraphProto) -> dict[str, str]:
    """Float input or output of the graph -> the float16 tensor that replaces it inside."""
    outputs = {value.name for value in graph.output}
    casts = [
        (node.input[0], node.output[0], node.attribute[0].i)
        for node in graph.node
        if node.op_type == "Cast"
    ]
    floats = {
        value.name
        for value in graph.input
        if value.type.tensor_type.elem_type == onnx.TensorProto.FLOAT
    }
    at_inputs = {
        source: result
        for source, result, to in casts
        if source in floats and to == onnx.TensorProto.FLOAT16
    }
    at_outputs = {
        result: source
        for source, result, to in casts
        if result in outputs and to == onnx.TensorProto.FLOAT
    }
    return at_inputs | at_outputs


NUM_CALIBRATION = 64
MIN_CALIBRATION = 4
MAX_CALIBRATION_BYTES = 32 << 20
"""Largest total size of the calibration inputs.

It does not reduce their number below MIN_CALIBRATION.
"""
ACTIVATIONS = ("Clip", "Relu")


def take_calibration_inputs(examples: Examples, num: int = NUM_CALIBRATION) -> list[Inputs]:
    """The inputs of the first examples, at most `num`."""
    num_bytes = sum(each.nbytes for each in examples.inputs(0))
    num_kept = max(MIN_CALIBRATION, MAX_CALIBRATION_BYTES // max(1, num_bytes))
    return [examples.inputs(index) for index in range(min(num, num_kept, len(examples.labels)))]


def fp32(graph: StagedGraph, calibration: Sequence[Inputs]) -> StagedGraph:
    """Return the graph as it is."""
    return graph


def int8(graph: StagedGraph, calibration: Sequence[Inputs]) -> StagedGraph:
    """Quantise the graph to uint8 activations and int8 weights.

    A cut between quantised operators sends integers, which take a quarter of the bytes. Other cuts
    keep their floats.
    Raises InvalidModel if the network has too few layers that can be quantised.
    """
    quantised = quantise(graph.model, calibration)
    renamed = _find_integer_tensors(quantised.graph)
    existing = {name for node in quantised.graph.node for name in node.output}
    for node in reversed(graph.model.graph.node):
        # The quantiser made it a part of the operator before it.
        if node.op_type in ACTIVATIONS and node.input[0] not in existing:
            renamed[node.input[0]] = renamed.get(node.output[0], node.output[0])
    return graph.replace_model(quantised, renamed)


def _find_integer_tensors(graph: onnx.GraphProto) -> dict[str, str]:
    """Map each tensor that is read only in quantised form to the quantised tensor, by name."""
    readers = Counter(name for node in graph.node for name in {*node.input})
    readers.update(value.name for value in graph.output)
    return {
        node.input[0]: node.output[0]
        for node in graph.node
        if node.op_type == "QuantizeLinear" and readers[node.input[0]] == 1
    }


VARIANTS: dict[str, Callable[[StagedGraph, Sequence[Inputs]], StagedGraph]] = {
    "fp32": fp32,
    "fp16": fp16,
    "int8": int8,
}
