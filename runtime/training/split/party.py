"""Split learning: several parties train one network, each with some of its stages.

    party 0            party 1            party 2
    stages 0..c1  -->  stages c1..c2 -->  stages c2..S      activations
                  <--                <--                    gradients

Each party's weights stay private. One party has the labels: the last, or the first if labels may not leave the device. The first then
receives the logits and returns their gradients (U-shaped split). Pure computation with numpy inputs and outputs.
Source: Gupta & Raskar, "Distributed learning of deep neural network over multiple agents", JNCA 2018 (arXiv:1810.06060); without sharing
labels: Vepakomma et al., arXiv:1812.00564, section 2.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from drlctl.runtime.errors import InvalidDecision, InvalidModel, InvalidTensor

Tensors = tuple[np.ndarray, ...]
"""The tensors at a cut: float32 arrays [N, ...], more than one if a skip connection crosses it."""


class Party:
    """Consecutive stages and their optimiser. Each stage takes and returns a tensor or a tuple of tensors."""

    def __init__(self, stages: Sequence[nn.Module], optimiser: torch.optim.Optimizer | None = None) -> None:
        self.stages, self._optimiser = nn.ModuleList(stages), optimiser
        self._inputs: tuple[torch.Tensor, ...] = ()
        self._outputs: tuple[torch.Tensor, ...] = ()

    def forward(self, inputs: Tensors) -> Tensors:
        """Activations after the party's last stage. Keeps the graph for `backward`."""
        self._inputs = tuple(_leaf(array) for array in inputs)
        values = self._inputs
        for stage in self.stages:
            output = stage(*values)
            values = (output,) if isinstance(output, torch.Tensor) else tuple(output)
        self._outputs = values
        return tuple(value.detach().numpy() for value in values)

    def backward(self, gradients: Tensors) -> Tensors:
        """Gradients by the outputs -> gradients by the inputs, 0 for integers. Accumulates the stages' own gradients.

        Raises InvalidTensor unless there is a finite gradient for each output of the last `forward`, of the same shape.
        """
        shapes = [tuple(output.shape) for output in self._outputs]
        if not shapes or [gradient.shape for gradient in gradients] != shapes:
            raise InvalidTensor(
                f"expected gradients {shapes}, as the outputs of the last forward pass, got {[each.shape for each in gradients]}"
            )
        if not all(np.isfinite(gradient).all() for gradient in gradients):
            raise InvalidTensor("gradients from the next party have infinities or NaN; lower the learning rate")
        pairs = [(output, torch.tensor(each)) for output, each in zip(self._outputs, gradients, strict=True) if output.requires_grad]
        if pairs:
            torch.autograd.backward([output for output, _ in pairs], [gradient for _, gradient in pairs])
        inputs, self._inputs, self._outputs = self._inputs, (), ()
        return tuple(np.zeros(tuple(each.shape), np.float32) if each.grad is None else each.grad.numpy() for each in inputs)

    def step(self) -> None:
        """Apply and reset the accumulated gradients. A party without an optimiser is frozen."""
        if self._optimiser is not None:
            self._optimiser.step()
        self.stages.zero_grad()


def chain_stages(network: nn.Module) -> list[nn.Module]:
    """The stages of an `nn.Sequential`. Raises InvalidModel for any other module; pass a list of stages instead."""
    if not isinstance(network, nn.Sequential) or not len(network):
        raise InvalidModel(f"expected a non-empty Sequential, got {type(network).__name__}; pass a list of stages")
    return list(network)


def split_stages(stages: Sequence[nn.Module], cuts: Sequence[int]) -> list[list[nn.Module]]:
    """The stages of each party. Cut k is after stage k, so there is one more party than cuts.

    Raises InvalidDecision unless the cuts increase and lie within 0 < cut < S.
    """
    ends = [0, *cuts, len(stages)]
    if any(start >= end for start, end in pairwise(ends)):
        raise InvalidDecision(f"cuts must increase and lie in 1..{len(stages) - 1}, got {list(cuts)}")
    return [list(stages[start:end]) for start, end in pairwise(ends)]


def loss_and_gradient(logits: Tensors, labels: np.ndarray) -> tuple[float, Tensors]:
    """Mean cross-entropy of logits [N, C] for int64 labels [N], and its gradient. Computed by the owner of the labels.

    For several exits, the loss is the sum over their logits, as in `drlctl.runtime.models.learn.train.objective`.
    Raises InvalidTensor unless all logits are [N, C] and the N labels are below C.
    """
    if not logits or any(each.ndim != 2 or each.shape[:1] != labels.shape for each in logits):
        raise InvalidTensor(f"expected logits [N, C] of each exit for labels {labels.shape}, got {[each.shape for each in logits]}")
    num_classes = min(each.shape[1] for each in logits)
    if labels.size == 0 or labels.dtype != np.int64 or not 0 <= labels.min() <= labels.max() < num_classes:
        raise InvalidTensor(f"expected int64 labels [N >= 1] in 0..{num_classes - 1}, got {labels.dtype}{list(labels.shape)}")
    leaves = [_leaf(each) for each in logits]
    loss = torch.stack([functional.cross_entropy(leaf, torch.tensor(labels)) for leaf in leaves]).sum()
    torch.autograd.backward(loss)
    gradients = [leaf.grad for leaf in leaves]
    return loss.item(), tuple(gradient.numpy() for gradient in gradients if gradient is not None)


def _leaf(array: np.ndarray) -> torch.Tensor:
    tensor = torch.tensor(array)
    return tensor.requires_grad_(tensor.is_floating_point())
