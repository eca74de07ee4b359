"""One side of a split network: forward and backward passes, with numpy arrays at the cut.

    client             server
    stages 0..c   -->  stages c..S      activations
                  <--                   gradients

The server computes the loss, unless labels may not leave the device. The client then receives the
logits and returns their gradients (U-shaped split).
Source: Gupta & Raskar, "Distributed learning of deep neural network over multiple agents", JNCA
2018 (arXiv:1810.06060); without sharing labels: Vepakomma et al., arXiv:1812.00564, section 2.
"""

from __future__ import annotations

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from drlctl.runtime.errors import InvalidTensor
from drlctl.runtime.training.common.optimiser import Optimiser

Tensors = tuple[np.ndarray, ...]
"""The tensors at a cut: float32 arrays [N, ...], more than one if a skip connection crosses it."""


class Party:
    """A module and its optimiser.

    The module takes tensors, and returns a tensor or a tuple of tensors.
    """

    def __init__(self, module: nn.Module, optimiser: Optimiser) -> None:
        self._module = module
        self._optimiser = optimiser
        self._inputs: tuple[torch.Tensor, ...] = ()
        self._outputs: tuple[torch.Tensor, ...] = ()

    def forward(self, inputs: Tensors) -> Tensors:
        """Activations after the party's last stage. Keeps the graph for `backward`."""
        self._inputs = tuple(_make_leaf(array) for array in inputs)
        # The first layer may work in place, which a leaf forbids.
        output = self._module(*(each.clone() for each in self._inputs))
        self._outputs = (output,) if isinstance(output, torch.Tensor) else tuple(output)
        return tuple(value.detach().numpy() for value in self._outputs)

    def backward(self, gradients: Tensors) -> Tensors:
        """Take a step with the gradients with respect to the outputs.

        Return those with respect to the inputs, 0 for integer inputs.

        Raises InvalidTensor unless there is a finite gradient for each output of the last
        `forward`, of the same shape.
        """
        shapes = [tuple(output.shape) for output in self._outputs]
        if not shapes or [gradient.shape for gradient in gradients] != shapes:
            raise InvalidTensor(
                f"expected gradients {shapes}, as the outputs of the last forward pass, got"
                f" {[each.shape for each in gradients]}"
            )
        if not all(np.isfinite(gradient).all() for gradient in gradients):
            raise InvalidTensor(
                "gradients from the next party have infinities or NaN; lower the learning rate"
            )

        pairs = [
            (output, torch.tensor(each))
            for output, each in zip(self._outputs, gradients, strict=True)
            if output.requires_grad
        ]
        if pairs:
            torch.autograd.backward(
                [output for output, _ in pairs], [gradient for _, gradient in pairs]
            )

        self._optimiser.step()
        self._optimiser.zero_grad()
        inputs = self._inputs
        self._inputs = self._outputs = ()
        return tuple(
            np.zeros(tuple(each.shape), np.float32) if each.grad is None else each.grad.numpy()
            for each in inputs
        )


def compute_loss_and_gradient(logits: Tensors, labels: np.ndarray) -> tuple[float, Tensors]:
    """Mean cross-entropy of logits [N, C] for int64 labels [N], and its gradient.

    Computed by the owner of the labels.

    For several exits, the loss is the sum over their logits.
    Raises InvalidTensor unless all logits are [N, C] and the N labels are below C.
    """
    if not logits or any(each.ndim != 2 or each.shape[:1] != labels.shape for each in logits):
        raise InvalidTensor(
            f"expected logits [N, C] of each exit for labels {labels.shape}, got"
            f" {[each.shape for each in logits]}"
        )

    num_classes = min(each.shape[1] for each in logits)
    if (
        labels.size == 0
        or labels.dtype != np.int64
        or not 0 <= labels.min() <= labels.max() < num_classes
    ):
        raise InvalidTensor(
            f"expected int64 labels [N >= 1] in 0..{num_classes - 1}, got"
            f" {labels.dtype}{list(labels.shape)}"
        )

    leaves = [_make_leaf(each) for each in logits]
    loss = torch.stack(
        [functional.cross_entropy(leaf, torch.tensor(labels)) for leaf in leaves]
    ).sum()
    torch.autograd.backward(loss)
    gradients = [leaf.grad for leaf in leaves]
    return loss.item(), tuple(gradient.numpy() for gradient in gradients if gradient is not None)


def _make_leaf(array: np.ndarray) -> torch.Tensor:
    tensor = torch.tensor(array)
    return tensor.requires_grad_(tensor.is_floating_point())
