"""Tests of the choice of convolutions that are quantised."""

from __future__ import annotations

import numpy as np
import onnx
import pytest
import torch
from torch import nn

from drlctl.runtime.models.learn.export import export_graph
from drlctl.runtime.models.quantise.quantisation import quantise
from tests.support.models.graphs import run

pytestmark = pytest.mark.slow

CHANNELS, SIDE = 32, 32
EXAMPLES = [
    [image]
    for image in np.random.default_rng(0).normal(size=(8, 1, 3, SIDE, SIDE)).astype(np.float32)
]


def convolution(inputs: int, outputs: int, size: int = 3, groups: int = 1) -> nn.Conv2d:
    return nn.Conv2d(inputs, outputs, size, padding=size // 2, groups=groups)


def export(*layers: nn.Module) -> onnx.ModelProto:
    """The layers between a first and a last convolution."""
    torch.manual_seed(0)
    return export_graph(
        nn.Sequential(convolution(3, CHANNELS), *layers, convolution(CHANNELS, CHANNELS, 1)),
        torch.from_numpy(EXAMPLES[0][0]),
    )


def num_quantised(model: onnx.ModelProto) -> int:
    """Number of convolutions with int8 weights."""
    graph = quantise(model, EXAMPLES).graph
    restored = {node.output[0] for node in graph.node if node.op_type == "DequantizeLinear"}
    return sum(node.op_type == "Conv" and node.input[1] in restored for node in graph.node)


def test_all_but_the_first_and_the_last_are_quantised() -> None:
    assert num_quantised(export(*(convolution(CHANNELS, CHANNELS) for _ in range(3)))) == 3


def test_channels_of_very_different_size_stay_in_float() -> None:
    """A depthwise convolution that enlarges small channels needs exact inputs, so the one before it
    must not round its output.
    """
    before, depthwise, after = (
        convolution(CHANNELS, CHANNELS),
        convolution(CHANNELS, CHANNELS, groups=CHANNELS),
        convolution(CHANNELS, CHANNELS),
    )
    sizes = torch.logspace(-3, 0, CHANNELS).view(-1, 1, 1, 1)
    model = [
        before,
        nn.Hardswish(),
        depthwise,
        nn.Hardswish(),
        after,
        convolution(CHANNELS, CHANNELS),
    ]
    assert num_quantised(export(*model)) == 3
    for parameter in (before.weight, before.bias):
        parameter.data *= sizes.view(-1, *[1] * (parameter.ndim - 1))

    depthwise.weight.data /= sizes
    changed = export(*model)
    assert num_quantised(changed) == 2
    expected, got = (run(each, EXAMPLES[0])[0] for each in (changed, quantise(changed, EXAMPLES)))
    assert np.abs(got - expected).mean() < 0.03 * expected.std()


@pytest.mark.parametrize(("size", "expected"), [(1, 0), (5, 2)])
def test_layers_that_gain_less_time_than_their_conversions_take_stay_in_float(
    size: int, expected: int
) -> None:
    """A sigmoid has no integer kernel that ONNX Runtime finds here, so each layer has conversions
    on both sides.
    """
    layers = [
        nn.Sigmoid(),
        convolution(CHANNELS, CHANNELS, size),
        nn.Sigmoid(),
        convolution(CHANNELS, CHANNELS, size),
        nn.Sigmoid(),
    ]
    assert num_quantised(export(*layers)) == expected
