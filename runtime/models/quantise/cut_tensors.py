"""Quantisation of tensors that layers use as floats, where a cut sends them.

    x -- Mul 1/s -- Add -l/s -- QuantizeLinear -|- DequantizeLinear -- Mul s -- Add l

Each channel has its own scale s and lowest value l, because some channels of a transformer have much larger values than the others.
QuantizeLinear and DequantizeLinear could do this alone, but ONNX Runtime needs ten times as long for it.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence

import numpy as np
import onnx
from onnx import TensorProto, helper, numpy_helper

from drlctl.runtime.models.graph.basics import channel_axis
from drlctl.runtime.models.graph.trial import Inputs, observe
from drlctl.runtime.models.quantise.integer_weights import LEVELS

SMALLEST_SCALE = 1e-20
LARGEST_ERROR = 0.02
"""Largest rounding error of a quantised tensor, relative to its standard deviation (root mean square over all values)."""


def quantise_cut_tensors(
    quantised: onnx.GraphProto, model: onnx.ModelProto, names: Sequence[str], examples: Sequence[Inputs]
) -> dict[str, str]:
    """Quantise the named tensors of a graph in place if 8 bits are enough for them.  Returns the new name of each.

    `model`: the original graph with inferred shapes, in which the tensors are measured.  All operators read the quantised values, so that
    the network gives the same answer with and without a cut.
    """
    values = {value.name: value.type.tensor_type for value in model.graph.value_info}
    computed = {name for node in quantised.node for name in node.output}
    floats = [name for name in names if name in computed and name in values and values[name].elem_type == TensorProto.FLOAT]
    found: dict[str, list[tuple[np.ndarray, np.ndarray, float]]] = defaultdict(list)
    axes = {name: channel_axis([extent.dim_value for extent in values[name].shape.dim]) for name in floats}
    for measured in observe(model, floats, examples):
        for name, value in measured.items():
            others = tuple(axis for axis in range(value.ndim) if axis != axes[name])
            found[name].append((value.min(others), value.max(others), float(value.var(dtype=np.float64))))
    stored = {}
    for name, parts in found.items():
        lowest = np.min([part[0] for part in parts], axis=0)
        highest = np.max([part[1] for part in parts], axis=0)
        scales = np.maximum((highest - lowest) / LEVELS, SMALLEST_SCALE)
        error = math.sqrt(float(np.square(scales).mean()) / 12)  # of a uniform distribution
        if error <= LARGEST_ERROR * math.sqrt(np.mean([part[2] for part in parts])):
            shape = [-1, *[1] * (len(values[name].shape.dim) - 1 - axes[name])]
            stored[name] = _quantise(quantised, name, scales.reshape(shape), lowest.reshape(shape))
    return stored


def _quantise(graph: onnx.GraphProto, name: str, scales: np.ndarray, lowest: np.ndarray) -> str:
    """Insert the operators behind the tensor, and return the name of the integers."""
    constants = {"gain": 1 / scales, "offset": -lowest / scales, "scale": scales, "lowest": lowest, "one": np.ones(())}
    graph.initializer.extend(numpy_helper.from_array(value.astype(np.float32), f"{name}/{key}") for key, value in constants.items())
    graph.initializer.append(numpy_helper.from_array(np.zeros((), np.uint8), f"{name}/none"))
    chain = [("Mul", "gain", "scaled"), ("Add", "offset", "shifted"), ("QuantizeLinear", "one", "sent"),
             ("DequantizeLinear", "one", "received"), ("Mul", "scale", "rescaled"), ("Add", "lowest", "restored")]  # fmt: skip
    nodes = []
    for node in graph.node:
        node.input[:] = [f"{name}/restored" if each == name else each for each in node.input]
        nodes.append(node)
        if name in node.output:
            source = name
            for operator, constant, result in chain:
                zero = [f"{name}/none"] if "Linear" in operator else []
                nodes.append(
                    helper.make_node(operator, [source, f"{name}/{constant}", *zero], [f"{name}/{result}"], name=f"{name}/{result}")
                )
                source = f"{name}/{result}"
    del graph.node[:]
    graph.node.extend(nodes)
    return f"{name}/sent"
