"""Flat weight vectors: a module's weights and running statistics as one float32 vector.

    [ trainable parameters, in named order | saved floating-point buffers, in named order ]

The first part has gradients. The second has the running means and variances of batch normalisation;
without them, the averaged weights would be evaluated with one client's statistics. Momentum,
compression with error feedback, clipping and distances between clients apply only to the first
part. Frozen parameters and everything inside frozen modules are left out, because all nodes have
the same, and so are integer buffers (counts of batches). A running variance below 0 is read back as
0.
Source: averaging the whole state: McMahan et al., AISTATS 2017 (arXiv:1602.05629), algorithm 1.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import torch
from torch import nn

from drlctl.runtime.errors import InvalidTensor
from drlctl.runtime.training.aggregation.update import find_defect


def count_elements(network: nn.Module) -> int:
    """Length of the vector."""
    return sum(tensor.numel() for tensor in _list_tensors(network))


def count_trainable(network: nn.Module) -> int:
    """Length of the first part, the parameters with gradients."""
    return sum(parameter.numel() for parameter in list_trainable(network))


def list_trainable(network: nn.Module) -> list[nn.Parameter]:
    """The trainable parameters, in the vector's order."""
    return [parameter for parameter in network.parameters() if parameter.requires_grad]


def to_vector(network: nn.Module) -> np.ndarray:
    """float32 [n], a copy. Raises InvalidTensor for weights of another dtype."""
    tensors = _list_tensors(network)
    if any(tensor.dtype != torch.float32 for tensor in tensors):
        raise InvalidTensor(
            f"weights must be float32, got {sorted({str(tensor.dtype) for tensor in tensors})}"
        )
    return join_tensors(tensors)


def from_vector(network: nn.Module, vector: np.ndarray) -> None:
    """Write float32 [n] into the module, in place.

    Raises InvalidTensor for another length, infinities and NaN.
    """
    fill(_list_tensors(network), vector)
    for module in network.modules():
        variance = getattr(module, "running_var", None)
        if isinstance(variance, torch.Tensor):
            variance.clamp_(min=0.0)


def join_tensors(tensors: list[torch.Tensor]) -> np.ndarray:
    """The values of the tensors as one vector, a copy."""
    return np.concatenate(
        [
            np.zeros(0, dtype=np.float32),
            *(tensor.detach().cpu().numpy().ravel() for tensor in tensors),
        ]
    )


def fill(tensors: list[torch.Tensor], vector: np.ndarray) -> None:
    """Write the output of `join_tensors` into the tensors.

    Raises InvalidTensor, and changes none, unless it fits and is finite.
    """
    sizes = [tensor.numel() for tensor in tensors]
    if find_defect(vector, sum(sizes)) is not None:
        raise InvalidTensor(
            f"expected finite float32 [{sum(sizes)}] weights, got"
            f" {vector.dtype}{list(vector.shape)}"
        )
    with torch.no_grad():
        for tensor, part in zip(tensors, np.split(vector, np.cumsum(sizes)[:-1]), strict=True):
            tensor.copy_(torch.tensor(part).view_as(tensor))


def list_frozen(network: nn.Module) -> list[torch.Tensor]:
    """The saved floating-point tensors that are not in the vector, each once."""
    in_vector = set(map(id, _list_tensors(network)))
    saved = {id(tensor): tensor for tensor in network.state_dict(keep_vars=True).values()}
    return [
        tensor
        for key, tensor in saved.items()
        if key not in in_vector and tensor.is_floating_point()
    ]


def read_gradients(network: nn.Module) -> np.ndarray:
    """float32 [num_trainable]: the gradients of the last backward pass; 0 where there is none."""
    return join_tensors(
        [
            torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
            for parameter in list_trainable(network)
        ]
    )


def _list_tensors(network: nn.Module) -> list[torch.Tensor]:
    return [*list_trainable(network), *_iterate_buffers(network)]


def _iterate_buffers(network: nn.Module) -> Iterator[torch.Tensor]:
    """The saved floating-point buffers outside frozen modules.

    A module comes before its children, and marks them if it is frozen.
    """
    saved = network.state_dict(keep_vars=True)
    frozen = set[nn.Module]()
    for prefix, module in network.named_modules():
        parameters = list(module.parameters())
        if module in frozen or (
            parameters and not any(parameter.requires_grad for parameter in parameters)
        ):
            frozen.update(module.children())
            continue
        for name, buffer in module.named_buffers(recurse=False):
            if buffer.is_floating_point() and f"{prefix}.{name}".removeprefix(".") in saved:
                yield buffer
