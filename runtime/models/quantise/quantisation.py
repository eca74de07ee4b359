"""Static quantisation of a graph, to uint8 activations and int8 weights.

The biases are corrected for the rounding of the weights.

The int8 variant (graph_variants.py) calls `quantise`. The steps are:
    1. Store the tables of embeddings as int8.
    2. Quantise the matrix products (products.py).
    3. Choose the convolutions that gain time and lose little precision (layer_choice.py), and give
       them to ONNX Runtime's quantiser.
    4. Replace that quantiser's weights by finer ones, and correct the biases.
"""

from __future__ import annotations

import logging
import math
from collections import Counter, defaultdict
from collections.abc import Sequence
from copy import deepcopy

import numpy as np
import onnx
from onnx import helper, numpy_helper
from onnxruntime.quantization import QuantType
from onnxruntime.quantization.calibrate import CalibrationMethod, TensorData, TensorsData
from onnxruntime.quantization.qdq_quantizer import QDQQuantizer
from onnxruntime.quantization.quant_utils import add_pre_process_metadata

from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.models.graph.basics import (
    collect_readers,
    collect_values,
    collect_weights,
    drop_unused,
    read_attributes,
)
from drlctl.runtime.models.graph.trial import Inputs, observe
from drlctl.runtime.models.quantise.integer_weights import WEIGHT_LIMIT, compute_weight_scales
from drlctl.runtime.models.quantise.layer_choice import FOLLOWING, Activation, choose_layers
from drlctl.runtime.models.quantise.products import MIN_WEIGHTS, quantise_products


def quantise(model: onnx.ModelProto, examples: Sequence[Inputs]) -> onnx.ModelProto:
    """Quantise a graph with inferred shapes.

    `examples` are the calibration data, each with all inputs of the graph.

    The operators up to the first convolution stay in float. They normalise the input, which has no
    bits to spare, and with few input channels ONNX Runtime's float kernel is faster. The last
    layers stay in float too, because logits need the precision.
    Raises InvalidModel for a network without further convolutions, matrix products and embeddings.
    """
    quantised = deepcopy(model)
    num_tables = _quantise_tables(quantised.graph)
    num_products = quantise_products(quantised, examples)
    num_convolutions = sum(node.op_type == "Conv" for node in quantised.graph.node)
    if not num_tables + num_products and num_convolutions < 2:
        raise InvalidModel(
            "an int8 variant needs at least 2 convolutions or matrix products with constant"
            " weights, because the first convolution and the last layer stay in float; remove"
            " `int8` from the variants"
        )
    if num_convolutions < 2:
        return quantised

    return _quantise_convolutions(
        onnx.shape_inference.infer_shapes(quantised, strict_mode=True), model, examples
    )


def _quantise_tables(graph: onnx.GraphProto) -> int:
    """Store embedding tables as int8 with a scale for each column, and return their number."""
    tables = {
        tensor.name: tensor
        for tensor in graph.initializer
        if tensor.data_type == onnx.TensorProto.FLOAT and len(tensor.dims) == 2
    }
    readers = collect_readers(graph)
    found = set[str]()
    nodes = []
    for node in graph.node:
        nodes.append(node)
        table = tables.get(node.input[0]) if node.op_type == "Gather" else None
        by_row = all(attribute.i == 0 for attribute in node.attribute)
        if table is None or not by_row or math.prod(table.dims) < MIN_WEIGHTS:
            continue
        if any(graph.node[index].op_type != "Gather" for index in readers[table.name]):
            continue

        name = table.name
        if name not in found:
            found.add(name)
            values = numpy_helper.to_array(table)
            scales = np.maximum(
                np.abs(values).max(axis=0) / WEIGHT_LIMIT, np.finfo(np.float32).tiny
            )
            constants = {
                "integers": np.round(values / scales).astype(np.int8),
                "scale": scales,
                "zero": np.zeros(len(scales), np.int8),
            }
            graph.initializer.extend(
                numpy_helper.from_array(value, f"{name}_{key}") for key, value in constants.items()
            )

        result = node.output[0]
        node.input[0] = f"{name}_integers"
        node.output[0] = f"{result}_integers"
        nodes.append(
            helper.make_node(
                "DequantizeLinear",
                [node.output[0], f"{name}_scale", f"{name}_zero"],
                [result],
                name=result,
                axis=-1,
            )
        )

    del graph.node[:]
    graph.node.extend(nodes)
    drop_unused(graph)
    return len(found)


def _quantise_convolutions(
    partly_quantised: onnx.ModelProto, model: onnx.ModelProto, examples: Sequence[Inputs]
) -> onnx.ModelProto:
    """Quantise the convolutions of a graph, and operators after them.

    `partly_quantised`: the graph whose tables and products are quantised. `model`: the float graph,
    which gives the activations.
    """
    kinds = ("Conv", *FOLLOWING)
    activations = _measure(
        model, [node for node in partly_quantised.graph.node if node.op_type in kinds], examples
    )
    nodes = choose_layers(partly_quantised.graph, activations)
    if not nodes:
        return partly_quantised

    _add_biases(partly_quantised.graph, [node for node in nodes if node.op_type == "Conv"])
    # Marks the model as pre-processed: shapes are inferred, and normalisation is folded.
    add_pre_process_metadata(partly_quantised)
    ranges = {
        name: TensorData(lowest=np.float32(each.lowest), highest=np.float32(each.highest))
        for name, each in activations.items()
    }
    quantiser = QDQQuantizer(
        partly_quantised,
        per_channel=True,
        reduce_range=True,
        weight_qType=QuantType.QInt8,
        activation_qType=QuantType.QUInt8,
        tensors_range=TensorsData(CalibrationMethod.MinMax, ranges),
        nodes_to_quantize=[node.name for node in nodes],
        nodes_to_exclude=[],
        op_types_to_quantize=kinds,
        # `_refine_weights` does that, 20 times faster.
        extra_options={"QDQDisableWeightAdjustForInt32Bias": True},
    )

    # Its warnings are about scales that `_refine_weights` replaces.
    logging.getLogger().addFilter(_is_error)
    try:
        quantiser.quantize_model()
    finally:
        logging.getLogger().removeFilter(_is_error)

    quantiser.model.topological_sort()
    quantised: onnx.ModelProto = quantiser.model.model
    _keep_exact(quantised.graph, nodes)
    _refine_weights(quantised.graph, partly_quantised.graph, activations)
    return quantised


def _keep_exact(graph: onnx.GraphProto, chosen: Sequence[onnx.NodeProto]) -> None:
    """Let operators that stay in float read exact tensors.

    The quantiser gives all readers of a tensor the rounded one.
    """
    names = {node.name for node in chosen}
    results = {name for node in chosen for name in node.output}
    # In float -> QuantizeLinear -> DequantizeLinear, `exact` maps the first result back to the
    # float, and `restored` the second. Results of the chosen operators are left out, because
    # integer kernels compute no floats.
    exact = {
        node.output[0]: node.input[0]
        for node in graph.node
        if node.op_type == "QuantizeLinear" and node.input[0] not in results
    }
    restored = {
        node.output[0]: exact[node.input[0]]
        for node in graph.node
        if node.op_type == "DequantizeLinear" and node.input[0] in exact
    }
    for node in graph.node:
        if node.name not in names:
            node.input[:] = [restored.get(name, name) for name in node.input]


def _is_error(record: logging.LogRecord) -> bool:
    return record.levelno >= logging.ERROR


def _measure(
    model: onnx.ModelProto, nodes: Sequence[onnx.NodeProto], examples: Sequence[Inputs]
) -> dict[str, Activation]:
    """Statistics of all float tensors that the nodes read or write."""
    floats = {
        name
        for name, value in collect_values(model.graph).items()
        if value.type.tensor_type.elem_type == onnx.TensorProto.FLOAT
    }
    names = sorted({name for node in nodes for name in (*node.input, *node.output)} & floats)
    found: dict[str, list[Activation]] = defaultdict(list)
    for values in observe(model, names, examples):
        for name, value in values.items():
            found[name].append(_describe(value))
    return {name: _merge(each) for name, each in found.items()}


def _describe(value: np.ndarray) -> Activation:
    if value.ndim < 2:
        return Activation(float(value.min()), float(value.max()), np.zeros(0), np.zeros(0))
    rows = value[0].reshape(value.shape[1], -1)
    squares = np.einsum("ij,ij->i", rows, rows, dtype=np.float64)
    return Activation(
        float(value.min()),
        float(value.max()),
        rows.mean(axis=1, dtype=np.float64),
        squares / max(1, rows.shape[1]),
    )


def _merge(parts: Sequence[Activation]) -> Activation:
    lowest, highest, means, squares = zip(*parts, strict=True)
    return Activation(min(lowest), max(highest), np.mean(means, axis=0), np.mean(squares, axis=0))


def _add_biases(graph: onnx.GraphProto, convolutions: Sequence[onnx.NodeProto]) -> None:
    """Give every convolution a bias of its own."""
    tensors = collect_weights(graph)
    for node in convolutions:
        weight = tensors.get(node.input[1])
        given = node.input[2] if len(node.input) > 2 else ""
        if weight is None or (given and given not in tensors):
            continue
        if given:
            bias = numpy_helper.to_array(tensors[given])
        else:
            bias = np.zeros(weight.dims[0], np.float32)
        name = f"{node.output[0]}_bias"
        graph.initializer.append(numpy_helper.from_array(bias, name))
        node.input[:] = [*node.input[:2], name]


def _refine_weights(
    quantised: onnx.GraphProto, original: onnx.GraphProto, activations: dict[str, Activation]
) -> None:
    """Quantise the convolutions' weights more finely, and correct their biases.

    The scales are finer than those of the quantiser's 7 bits.

    The mean output that a convolution loses by the rounding of its weights is added to its bias.
    Source: Nagel et al., "Data-Free Quantization Through Weight Equalization and Bias Correction",
    ICCV 2019, section 4.2.
    """
    floats = collect_weights(original)
    convolutions = {node.name: node for node in original.node if node.op_type == "Conv"}
    stored = collect_weights(quantised)
    sources = {
        node.output[0]: node for node in quantised.node if node.op_type == "DequantizeLinear"
    }
    uses = Counter(name for node in quantised.node for name in node.input)
    for node in quantised.node:
        parts = [sources[name] for name in node.input if name in sources]
        if node.op_type != "Conv" or len(parts) != 3:
            continue

        # These three are DequantizeLinear nodes. The input 0 of each has the integers, and the
        # input 1 their scale.
        image, weight, bias = parts
        if uses[node.input[1]] > 1 or uses[weight.input[0]] > 1:
            continue  # convolutions with common weights need common scales

        before = convolutions[node.name]
        exact, shift = (
            numpy_helper.to_array(floats[name]).astype(np.float64) for name in before.input[1:]
        )
        groups = read_attributes(node).get("group", 1)
        image_scale = float(numpy_helper.to_array(stored[image.input[1]]))
        scales = compute_weight_scales(exact, shift, image_scale, groups)
        column = scales.reshape(-1, *[1] * (exact.ndim - 1))
        rounded = np.round(exact / column)
        shift = shift + _compute_mean_output(
            exact - rounded * column, activations[before.input[0]].means, groups
        )
        bias_scales = np.float32(image_scale) * scales
        values = {
            weight.input[0]: rounded.astype(np.int8),
            weight.input[1]: scales,
            bias.input[1]: bias_scales,
        }
        values[bias.input[0]] = np.round(shift / bias_scales).astype(np.int32)
        for name, value in values.items():
            stored[name].CopyFrom(numpy_helper.from_array(value, name))


def _compute_mean_output(weight: np.ndarray, means: np.ndarray, groups: int) -> np.ndarray:
    """The convolution's output, float64 [C_out], if the input has the channel means everywhere."""
    # [C_out, C_in / groups, *kernel] -> [groups, C_out / groups, C_in / groups]
    summed = weight.reshape(groups, -1, weight.shape[1], math.prod(weight.shape[2:])).sum(axis=3)
    return (summed * means.reshape(groups, 1, -1)).sum(axis=2).ravel()
