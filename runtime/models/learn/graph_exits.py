"""Add early exits to an exported graph.  Needs the `train` extra.

This works for networks that `drlctl.runtime.models.learn.exits` cannot trace.  The network itself does not change.  Each exit is a linear
classifier of pooled features, and is fitted to labelled examples.
Source: Alain & Bengio, "Understanding intermediate layers using linear classifier probes", ICLR workshop 2017.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from copy import deepcopy

import msgspec
import numpy as np
import onnx
import torch
from onnx import TensorProto, helper, numpy_helper

from drlctl.runtime.artifacts.examples import Examples, sample_indices
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.models.graph.backbone import exit_outputs, find_backbone
from drlctl.runtime.models.graph.basics import channel_axis
from drlctl.runtime.models.graph.cut_points import find_cuts, finite_cuts
from drlctl.runtime.models.graph.trial import Inputs, observe
from drlctl.runtime.models.learn.exits import spread

MAX_FITTED = 2000
"""Largest number of examples to which the classifiers are fitted."""
LARGEST_FRACTION = 0.95
"""An exit after a larger share of the FLOPs would save no time."""
DECAY = 1e-3
"""Weight of the classifiers' squared norm in the loss."""
NUM_STEPS = 100
"""Steps of L-BFGS."""


class Feature(msgspec.Struct, frozen=True, kw_only=True):
    """A tensor from which an exit can branch off."""

    tensor: str
    axes: tuple[int, ...]
    """Axes over which it is averaged: rows and columns, or tokens."""
    compute_fraction: float
    """Share of the network's FLOPs before it."""


def add_graph_exits(model: onnx.ModelProto, examples: Examples, num_exits: int, num_classes: int) -> onnx.ModelProto:
    """A copy of a graph with one output of logits [1, num_classes] and `num_exits` more before it, spread evenly over the FLOPs.

    Raises InvalidConfig if the graph has another output, or too few features.
    """
    chosen = choose_features(model, examples.inputs(0), num_exits)
    index = sample_indices(len(examples.labels), MAX_FITTED)
    values = _pooled(model, chosen, [examples.inputs(each) for each in index])
    labels = torch.from_numpy(examples.labels[index])
    extended = deepcopy(model)
    outputs = []
    for number, (feature, pooled) in enumerate(zip(chosen, values, strict=True)):
        weight, bias = _fit(torch.from_numpy(pooled), labels, num_classes)
        outputs.append(_append_head(extended.graph, f"exit_head_{number}", feature, weight, bias))
    logits = [helper.make_tensor_value_info(name, TensorProto.FLOAT, [1, num_classes]) for name in outputs] + list(model.graph.output)
    del extended.graph.output[:]
    extended.graph.output.extend(logits)
    return onnx.shape_inference.infer_shapes(extended, strict_mode=True)


def choose_features(model: onnx.ModelProto, example: Inputs, num_exits: int) -> list[Feature]:
    """The features closest to equal shares of the FLOPs.  Raises InvalidConfig like `add_graph_exits`."""
    if len(exit_outputs(model.graph)) > 1 or len(model.graph.output) > 1:
        raise InvalidConfig(f"exits can be added to a network with one output of logits, and this one has {len(model.graph.output)}")
    found = find_features(model, example)
    return [found[index] for index in spread([feature.compute_fraction for feature in found], num_exits)]


def find_features(model: onnx.ModelProto, example: Inputs) -> list[Feature]:
    """The tensors that are the only result of the layers before them, besides the graph's input.  One for each number of FLOPs."""
    backbone = find_backbone(model.graph)
    inputs = {value.name for value in model.graph.input}
    cuts = finite_cuts(model, find_cuts(model.graph), example)
    features: dict[int, Feature] = {}
    for cut in cuts:
        computed = [(name, spec) for name, spec in zip(cut.tensors, cut.specs, strict=True) if name not in inputs]
        share = cut.flops / cuts[-1].flops
        if len(computed) != 1 or not 0 < share <= LARGEST_FRACTION:
            continue
        ((name, spec),) = computed
        if spec.dtype == "float32" and 2 <= len(spec.shape) <= 4 and backbone.born[name] == cut.position:
            channels = channel_axis(spec.shape)
            axes = tuple(axis for axis in range(1, len(spec.shape)) if axis != channels)
            features[cut.flops] = Feature(tensor=name, axes=axes, compute_fraction=share)
    return list(features.values())


def _pooled(model: onnx.ModelProto, features: Sequence[Feature], examples: Sequence[Inputs]) -> list[np.ndarray]:
    """For each feature its averages, float32 [N, number of channels]."""
    axes = {feature.tensor: feature.axes for feature in features}
    rows = defaultdict(list)
    for values in observe(model, list(axes), examples):
        for name, value in values.items():
            rows[name].append(value.mean(axes[name]))
    return [np.concatenate(rows[name]) for name in axes]


def _fit(features: torch.Tensor, labels: torch.Tensor, num_classes: int) -> tuple[np.ndarray, np.ndarray]:
    """Weight [num_classes, F] and bias [num_classes] of a linear classifier, by L-BFGS on standardised features."""
    mean = features.mean(0)
    std = features.std(0) + 1e-6
    scaled = (features - mean) / std
    weight = torch.zeros(num_classes, features.shape[1], requires_grad=True)
    bias = torch.zeros(num_classes, requires_grad=True)
    optimiser = torch.optim.LBFGS([weight, bias], max_iter=NUM_STEPS, line_search_fn="strong_wolfe")

    def loss() -> torch.Tensor:
        optimiser.zero_grad()
        value = torch.nn.functional.cross_entropy(scaled @ weight.T + bias, labels) + DECAY * weight.square().sum()
        torch.autograd.backward(value)
        return value

    with torch.enable_grad():
        optimiser.step(loss)  # type: ignore[no-untyped-call]  # missing in torch
    folded = weight.detach() / std
    return folded.numpy(), (bias.detach() - folded @ mean).numpy()


def _append_head(graph: onnx.GraphProto, name: str, feature: Feature, weight: np.ndarray, bias: np.ndarray) -> str:
    """Append pooling and a linear layer, and return the name of the logits."""
    pooled = feature.tensor
    if feature.axes:
        pooled = f"{name}_pooled"
        graph.initializer.append(numpy_helper.from_array(np.array(feature.axes, dtype=np.int64), f"{name}_axes"))
        graph.node.append(helper.make_node("ReduceMean", [feature.tensor, f"{name}_axes"], [pooled], name=pooled, keepdims=0))
    graph.initializer.append(numpy_helper.from_array(weight, f"{name}_weight"))
    graph.initializer.append(numpy_helper.from_array(bias, f"{name}_bias"))
    graph.node.append(helper.make_node("Gemm", [pooled, f"{name}_weight", f"{name}_bias"], [name], name=name, transB=1))
    return name
