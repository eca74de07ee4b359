"""Static quantisation of matrix products with constant weights, the layers of transformers.

    x -- Mul 1/f -- QuantizeLinear -- DequantizeLinear -- MatMul -- Add
                       f W, int8 -- DequantizeLinear -----'         |
                                     b, int32 -- DequantizeLinear --'

Some channels of x have much larger values than the others. The factors f divide them and multiply
their weights, so that one scale fits all channels. Source: Xiao et al., "SmoothQuant", ICML 2023,
equation 4. The exponent alpha is chosen for each x.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence

import msgspec
import numpy as np
import onnx
from onnx import TensorProto, helper, numpy_helper

from drlctl.runtime.models.graph.basics import collect_readers, drop_unused, read_attributes
from drlctl.runtime.models.graph.trial import Inputs, observe
from drlctl.runtime.models.quantise.integer_weights import LEVELS, compute_weight_scales

MIN_WEIGHTS = 1024
"""Smaller layers stay in float, because they would gain neither time nor space."""
EXPONENTS = (0.0, 0.5, 0.65, 0.8, 0.95)
"""Candidates for alpha. With 0, all factors are 1."""
SMALLEST_RANGE = 1e-4
"""Channels with a smaller range, relative to the widest one, count as this wide."""
NUM_ROWS = 256
"""Number of sampled input rows on which the candidates for alpha are compared."""


class Product(msgspec.Struct, frozen=True, kw_only=True):
    """A MatMul or Gemm with constant weights, and the addition of its bias."""

    source: str
    """Name of the input tensor x."""
    weight: str
    is_transposed: bool
    bias: str
    """Name of the bias constant, or "" if there is none."""
    result: str
    """Name of the output tensor, after the bias is added."""
    nodes: tuple[int, ...]
    """Indices of its nodes."""


class Channels(msgspec.Struct, frozen=True, kw_only=True):
    """Statistics of the K channels of a product's input, over all examples."""

    lowest: np.ndarray
    highest: np.ndarray
    mean: np.ndarray
    """Mean of each channel, float64 [K] like `lowest` and `highest`."""
    rows: np.ndarray
    """A random sample of the input's rows, float32 [R, K]."""


def quantise_products(model: onnx.ModelProto, examples: Sequence[Inputs]) -> int:
    """Quantise the products of a graph with inferred shapes in place, and return their number.

    The last layer in front of each output stays in float, because logits need the precision.
    """
    graph = model.graph
    by_source: dict[str, list[Product]] = defaultdict(list)
    products = find_products(graph)
    for product in products:
        by_source[product.source].append(product)

    channels = _measure(model, sorted(by_source), examples)
    weights = {
        tensor.name: numpy_helper.to_array(tensor)
        for tensor in graph.initializer
        if tensor.data_type == TensorProto.FLOAT
    }
    uses = Counter(product.weight for product in products)

    # Index of an old node -> the new nodes in its place.
    added: dict[int, list[onnx.NodeProto]] = defaultdict(list)
    for source, users in by_source.items():
        # Each matrix is [K, outputs]. Products with the same input share its K factors and its
        # quantisation.
        matrices = [
            weights[user.weight].T if user.is_transposed else weights[user.weight] for user in users
        ]

        # With factors, each use would need its own copy of the weights.
        is_shared = any(uses[user.weight] > 1 for user in users)
        factors = _choose_factors(
            channels[source], matrices, EXPONENTS[:1] if is_shared else EXPONENTS
        )
        scale, nodes = _quantise_source(graph, source, channels[source], factors)
        added[users[0].nodes[0]] += nodes
        for user, matrix in zip(users, matrices, strict=True):
            bias = weights[user.bias] if user.bias else np.zeros(matrix.shape[1], np.float32)
            means = channels[source].mean / factors
            added[user.nodes[0]] += _quantise_product(
                graph, user, matrix * factors[:, None], bias, means=means, scale=scale
            )

    removed = {index for product in products for index in product.nodes}
    kept = [
        [*added[index], *([] if index in removed else [node])]
        for index, node in enumerate(graph.node)
    ]
    del graph.node[:]
    graph.node.extend(node for nodes in kept for node in nodes)
    drop_unused(graph)
    return len(products)


def find_products(graph: onnx.GraphProto) -> list[Product]:
    """The products with at least MIN_WEIGHTS weights, in the order of the graph."""
    weights: dict[str, tuple[int, ...]] = {
        tensor.name: tuple(tensor.dims)
        for tensor in graph.initializer
        if tensor.data_type == TensorProto.FLOAT
    }
    readers = collect_readers(graph)
    heads = find_last_layers(graph)
    outputs = {value.name for value in graph.output}
    found = []
    for index, node in enumerate(graph.node):
        if index in heads or not _multiplies_by_weights(node, weights):
            continue

        settings = read_attributes(node)
        is_transposed = bool(settings.get("transB"))
        shape = weights[node.input[1]]
        width = _count_columns(shape, is_transposed=is_transposed)
        nodes: tuple[int, ...] = (index,)
        bias = "".join(node.input[2:])  # the optional third input of a Gemm
        result = node.output[0]

        # An Add of a constant counts as the bias, if nothing else reads the product.
        if not bias and len(readers[result]) == 1 and result not in outputs:
            reader = readers[result][0]
            bias = _find_added_bias(graph.node[reader], result, weights, width)
            if bias:
                nodes = (index, reader)
                result = graph.node[reader].output[0]

        has_usable_bias = not bias or weights.get(bias) == (width,)
        if _is_plain(settings) and math.prod(shape) >= MIN_WEIGHTS and has_usable_bias:
            found.append(
                Product(
                    source=node.input[0],
                    weight=node.input[1],
                    is_transposed=is_transposed,
                    bias=bias,
                    result=result,
                    nodes=nodes,
                )
            )
    return found


def _multiplies_by_weights(node: onnx.NodeProto, weights: dict[str, tuple[int, ...]]) -> bool:
    """Whether a node multiplies a computed tensor by a matrix of weights."""
    if node.op_type not in {"MatMul", "Gemm"}:
        return False
    return node.input[0] not in weights and len(weights.get(node.input[1], ())) == 2


def _count_columns(shape: tuple[int, ...], *, is_transposed: bool) -> int:
    """The number of outputs of a product with weights of this shape."""
    return shape[0] if is_transposed else shape[1]


def _find_added_bias(
    node: onnx.NodeProto, product: str, weights: dict[str, tuple[int, ...]], width: int
) -> str:
    """The name of the weights [width] that a node adds to the tensor `product`, or else ""."""
    others = [name for name in node.input if name != product]
    if node.op_type == "Add" and others and weights.get(others[0]) == (width,):
        return others[0]
    return ""


def _is_plain(settings: Mapping[str, object]) -> bool:
    """Whether a product with these attributes neither transposes its input nor scales its terms."""
    is_unscaled = settings.get("alpha", 1.0) == settings.get("beta", 1.0) == 1.0
    return is_unscaled and not settings.get("transA")


def find_last_layers(graph: onnx.GraphProto) -> set[int]:
    """Indices of the last node with a weight matrix in front of each output."""
    matrices = {tensor.name for tensor in graph.initializer if len(tensor.dims) > 1}
    found = set()
    for value in graph.output:
        wanted = {value.name}
        for index in reversed(range(len(graph.node))):
            node = graph.node[index]
            if wanted.isdisjoint(node.output):
                continue
            if not matrices.isdisjoint(node.input):
                found.add(index)
                break
            wanted.update(node.input)
    return found


def _measure(
    model: onnx.ModelProto, names: Sequence[str], examples: Sequence[Inputs]
) -> dict[str, Channels]:
    rng = np.random.default_rng(0)
    num_rows = math.ceil(NUM_ROWS / len(examples))
    parts: dict[str, list[Channels]] = defaultdict(list)
    for values in observe(model, names, examples):
        for name, value in values.items():
            table = value.reshape(-1, value.shape[-1])
            rows = table[rng.integers(0, len(table), min(num_rows, len(table)))]
            parts[name].append(
                Channels(
                    lowest=table.min(0),
                    highest=table.max(0),
                    mean=table.mean(0, dtype=np.float64),
                    rows=rows,
                )
            )

    return {
        name: Channels(
            lowest=np.min([part.lowest for part in found], axis=0).astype(np.float64),
            highest=np.max([part.highest for part in found], axis=0).astype(np.float64),
            mean=np.mean([part.mean for part in found], axis=0),
            rows=np.concatenate([part.rows for part in found]),
        )
        for name, found in parts.items()
    }


def _choose_factors(
    channels: Channels, matrices: Sequence[np.ndarray], exponents: Sequence[float]
) -> np.ndarray:
    """Choose the SmoothQuant factors, float64 [K].

    They are those of the exponent with the smallest quantisation error on the sampled rows.
    """
    candidates = [_compute_factors(channels, matrices, exponent) for exponent in exponents]
    if len(candidates) == 1:
        return candidates[0]

    exact = [channels.rows @ matrix for matrix in matrices]
    errors = []
    for factors in candidates:
        scale, zero = _compute_range(channels, factors)
        # Inputs and weights are rounded to integers and scaled back, as in the quantised graph.
        rows = (np.clip(np.round(channels.rows / factors / scale) + zero, 0, LEVELS) - zero) * scale
        error = 0.0
        for matrix, wanted in zip(matrices, exact, strict=True):
            scaled = matrix * factors[:, None]
            scales = compute_weight_scales(scaled.T, np.zeros(scaled.shape[1]), scale)
            error += float(
                np.square(
                    rows.astype(np.float32)
                    @ (np.round(scaled / scales) * scales).astype(np.float32)
                    - wanted
                ).sum()
            )
        errors.append(error)
    return candidates[int(np.argmin(errors))]


def _compute_factors(
    channels: Channels, matrices: Sequence[np.ndarray], exponent: float
) -> np.ndarray:
    """SmoothQuant's factors, with a geometric mean of 1."""
    # The largest magnitude of each channel, [K]: first in the input, then in the weights.
    ranges = [
        np.maximum(np.abs(channels.lowest), np.abs(channels.highest)),
        np.max([np.abs(matrix).max(1) for matrix in matrices], axis=0),
    ]
    if not exponent or not all(each.any() for each in ranges):
        return np.ones(len(channels.mean))
    inputs, weights = (np.log(np.maximum(each, SMALLEST_RANGE * each.max())) for each in ranges)
    logarithms = exponent * inputs - (1 - exponent) * weights
    return np.exp(logarithms - logarithms.mean())


def _compute_range(channels: Channels, factors: np.ndarray) -> tuple[float, int]:
    """Quantisation scale and zero point of the input after it is divided by `factors`."""
    lowest = min(0.0, float((channels.lowest / factors).min()))
    highest = max(0.0, float((channels.highest / factors).max()))
    scale = float(np.float32((highest - lowest) / LEVELS)) or 1.0
    return scale, round(-lowest / scale)


def _quantise_source(
    graph: onnx.GraphProto, source: str, channels: Channels, factors: np.ndarray
) -> tuple[float, list[onnx.NodeProto]]:
    """The scale of the input `source`, and the nodes that quantise it.

    Their constants are added to the graph.
    """
    scale, zero = _compute_range(channels, factors)
    constants = {"scale": np.float32(scale), "zero": np.uint8(zero)}
    divided = source
    nodes = []
    if not np.all(factors == 1):
        constants["gain"] = (1 / factors).astype(np.float32)
        divided = f"{source}_divided"
        nodes.append(helper.make_node("Mul", [source, f"{source}_gain"], [divided], name=divided))

    graph.initializer.extend(
        numpy_helper.from_array(np.asarray(value), f"{source}_{name}")
        for name, value in constants.items()
    )
    stored = f"{source}_integers"
    restored = f"{source}_restored"
    parameters = [f"{source}_scale", f"{source}_zero"]
    nodes.append(helper.make_node("QuantizeLinear", [divided, *parameters], [stored], name=stored))
    nodes.append(
        helper.make_node("DequantizeLinear", [stored, *parameters], [restored], name=restored)
    )
    return scale, nodes


def _quantise_product(
    graph: onnx.GraphProto,
    product: Product,
    matrix: np.ndarray,
    bias: np.ndarray,
    *,
    means: np.ndarray,
    scale: float,
) -> list[onnx.NodeProto]:
    """The nodes of a quantised product.

    The bias is corrected for the mean error that rounding the weights causes.
    """
    scales = compute_weight_scales(matrix.T, bias, scale)
    rounded = np.round(matrix / scales)
    shift = bias + means @ (matrix - rounded * scales)
    bias_scales = np.float32(scale) * scales
    name = product.result
    constants = {
        "weight": rounded.astype(np.int8),
        "weight_scale": scales,
        "bias": np.round(shift / bias_scales).astype(np.int32),
        "bias_scale": bias_scales,
        # ONNX Runtime uses integer kernels only if there are zero points.
        "weight_zero": np.zeros(len(scales), np.int8),
        "bias_zero": np.zeros(len(scales), np.int32),
    }
    graph.initializer.extend(
        numpy_helper.from_array(value, f"{name}_{key}") for key, value in constants.items()
    )
    parts = [(f"{name}_{key}", axis) for key, axis in (("weight", 1), ("bias", 0))]
    return [
        *(
            helper.make_node(
                "DequantizeLinear",
                [part, f"{part}_scale", f"{part}_zero"],
                [f"{part}_float"],
                name=part,
                axis=axis,
            )
            for part, axis in parts
        ),
        helper.make_node(
            "MatMul",
            [f"{product.source}_restored", f"{name}_weight_float"],
            [f"{name}_product"],
            name=f"{name}_product",
        ),
        helper.make_node("Add", [f"{name}_product", f"{name}_bias_float"], [name], name=name),
    ]
