"""Facts about a user's PyTorch network.

Needs the `train` extra, so it is imported only for such a network.
"""

from __future__ import annotations

import inspect
from collections.abc import Sequence

import numpy as np
import torch
from torch import nn

from drlctl.runtime.artifacts.text_input import TOKEN_INPUTS
from drlctl.runtime.models.graph.onnx_file import find_last_operators
from drlctl.runtime.models.graph.pooling import pool_predictions
from drlctl.runtime.models.learn.export import export_graph, wrap_torch_module
from drlctl.runtime.models.learn.trained_network import make_own_network
from drlctl.runtime.models.spec.zoo import ModelSpec


def list_argument_names(spec: ModelSpec) -> list[str]:
    """The parameters of `forward`, for a specification without named inputs.

    Raises InvalidModel, like the other functions.
    """
    return list(inspect.signature(make_own_network(spec).forward).parameters)


def try_module(
    spec: ModelSpec, inputs: Sequence[np.ndarray]
) -> tuple[dict[str, np.ndarray], dict[str, str]]:
    """The network's outputs by name, and their last operators if one of them is a single number.

    Only the exported graph shows whether such a number is a probability. Several scores show that
    by their sum.
    """
    network = make_own_network(spec)
    outputs = pool_predictions(wrap_torch_module(network), spec.pooling, list(spec.inputs))(inputs)
    if all(tensor.size != 1 for tensor in outputs.values()):
        return outputs, {}
    model = export_graph(network, list(map(torch.tensor, inputs)), keeps_names=False)
    return outputs, dict(zip(outputs, find_last_operators(model).values(), strict=False))


def list_token_inputs(spec: ModelSpec) -> list[str]:
    """The parameters of `forward` that a tokenizer fills."""
    network = make_own_network(spec)
    # Such as RoBERTa.
    has_one_segment = getattr(getattr(network, "config", None), "type_vocab_size", 2) < 2
    unused = {"token_type_ids"} if has_one_segment else set()
    return [
        name
        for name in inspect.signature(network.forward).parameters
        if name in set(TOKEN_INPUTS) - unused
    ]


def describe_layers(spec: ModelSpec) -> tuple[int, list[int]]:
    """The number of convolutions, and the number of weights of each linear layer."""
    modules = list(make_own_network(spec).modules())
    num_convolutions = sum(
        isinstance(module, nn.Conv1d | nn.Conv2d | nn.Conv3d) for module in modules
    )
    return num_convolutions, [
        module.weight.numel() for module in modules if isinstance(module, nn.Linear)
    ]
