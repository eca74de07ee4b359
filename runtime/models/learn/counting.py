"""Number of parameters and floating-point operations (FLOPs) of a torch network.

FLOPs are counted for convolutions, linear layers and matrix products (2 per multiply-accumulate),
for the matrix products of LSTM layers, and for batch normalisation (2 per value, because it is a
scale and a shift at inference). Element-wise operators, pooling and biases do not count. torch's
`FlopCounterMode` counts all but LSTM layers and batch normalisation.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import nn
from torch.utils.flop_counter import FlopCounterMode

Shape = Sequence[int]


def count_parameters(network: nn.Module) -> int:
    """The number of values in all parameters, including frozen ones.

    The running statistics of batch normalisation do not count.
    """
    return sum(parameter.numel() for parameter in network.parameters())


def count_flops(network: nn.Module, example: torch.Tensor | Sequence[torch.Tensor]) -> int:
    """FLOPs of one forward pass in evaluation mode."""
    training = network.training
    network.eval()
    try:
        with torch.no_grad(), make_flop_counter() as counter:
            network(*([example] if isinstance(example, torch.Tensor) else example))
    finally:
        network.train(training)
    return int(counter.get_total_flops())


def make_flop_counter(*, batch_norm: bool = True) -> FlopCounterMode:
    """A context manager that counts the FLOPs of the code inside it."""
    mapping: dict[Any, Any] = {torch.ops.aten.mkldnn_rnn_layer: _count_lstm_flops}
    if batch_norm:
        names = ("native_batch_norm", "_native_batch_norm_legit_no_training")
        mapping |= {getattr(torch.ops.aten, name): _count_batch_norm_flops for name in names}
    return FlopCounterMode(display=False, custom_mapping=mapping)


def _count_batch_norm_flops(values: Shape, *others: Any, **more: Any) -> int:
    return 2 * torch.Size(values).numel()


def _count_lstm_flops(
    inputs: Shape, input_weights: Shape, hidden_weights: Shape, *others: Any, **more: Any
) -> int:
    """The FLOPs of an LSTM with inputs [T, N, I] and weights [4H, I] and [4H, H].

    They cover both products, for each step of each sequence.
    """
    steps = inputs[0] * inputs[1]
    return 2 * steps * (torch.Size(input_weights).numel() + torch.Size(hidden_weights).numel())
