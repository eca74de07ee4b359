"""Flat weight vectors: a module's weights and running statistics as one float32 vector.

    [ trainable parameters, in named order | saved floating-point buffers, in named order ]

The first part has gradients. The second has the running means and variances of batch normalisation;
without them, the averaged weights would be evaluated with one client's statistics. Momentum,
compression with error feedback, clipping and distances between clients apply only to the first
part. Frozen parameters and everything inside frozen modules are left out, because all nodes have
the same, and so are integer buffers (counts of batches). A running variance below 0 is read back as
0. A watched training step finds the exceptions to these rules (tensor_roles.py).
Source: averaging the whole state: McMahan et al., AISTATS 2017 (arXiv:1602.05629), algorithm 1.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

import numpy as np
import torch
from torch import nn

from drlctl.runtime.errors import InvalidTensor
from drlctl.runtime.messages.learning_task import TensorRole
from drlctl.runtime.training.aggregation.update import find_defect

_ROLES = "drlctl_tensor_roles"
"""A module's attribute with the roles of its tensors, by name. A step may replace the tensors."""


class Entry(NamedTuple):
    """A parameter or a buffer of the state dict."""

    path: str
    module: nn.Module
    name: str
    tensor: torch.Tensor

    @property
    def role(self) -> TensorRole | None:
        """None if the usual rules apply."""
        role: TensorRole | None = vars(self.module).get(_ROLES, {}).get(self.name)
        return role


def list_entries(network: nn.Module) -> list[Entry]:
    """The saved tensors, module by module."""
    saved = network.state_dict(keep_vars=True)
    entries = (
        Entry(f"{prefix}.{name}".removeprefix("."), module, name, tensor)
        for prefix, module in network.named_modules()
        for name, tensor in (
            *module.named_parameters(recurse=False),
            *module.named_buffers(recurse=False),
        )
    )
    return [entry for entry in entries if entry.path in saved]


def set_roles(network: nn.Module, roles: Iterable[tuple[int, TensorRole]]) -> None:
    """Give roles to the tensors at these places of `list_entries`."""
    entries = list_entries(network)
    for place, role in roles:
        entry = entries[place]
        vars(entry.module).setdefault(_ROLES, {})[entry.name] = role


def find_with_role(network: nn.Module, role: TensorRole) -> dict[str, torch.Tensor]:
    """The tensors with this role, by their names in the state dict."""
    return {entry.path: entry.tensor for entry in list_entries(network) if entry.role == role}


def is_same(one: torch.Tensor, other: torch.Tensor) -> bool:
    """Whether two tensors have the same shape and values. NaN equals NaN."""
    return one.shape == other.shape and bool(((one == other) | one.isnan() & other.isnan()).all())


def count_elements(network: nn.Module) -> int:
    """Length of the vector."""
    return sum(tensor.numel() for tensor in list_tensors(network))


def count_trainable(network: nn.Module) -> int:
    """Length of the first part, the parameters with gradients."""
    return sum(parameter.numel() for parameter in list_trainable(network))


def list_trainable(network: nn.Module) -> list[nn.Parameter]:
    """The trainable parameters, in the vector's order."""
    return [parameter for parameter in network.parameters() if parameter.requires_grad]


def to_vector(network: nn.Module) -> np.ndarray:
    """float32 [n], a copy. Raises InvalidTensor for weights of another dtype."""
    tensors = list_tensors(network)
    if any(tensor.is_floating_point() and tensor.dtype != torch.float32 for tensor in tensors):
        raise InvalidTensor(
            f"weights must be float32, got {sorted({str(tensor.dtype) for tensor in tensors})}"
        )
    return join_tensors(tensors)


def from_vector(network: nn.Module, vector: np.ndarray) -> None:
    """Write float32 [n] into the module, in place.

    Raises InvalidTensor for another length, infinities and NaN.
    """
    fill(list_tensors(network), vector)
    for module in network.modules():
        variance = getattr(module, "running_var", None)
        if isinstance(variance, torch.Tensor):
            variance.clamp_(min=0.0)


def join_tensors(tensors: list[torch.Tensor]) -> np.ndarray:
    """The values of the tensors as one float32 vector, a copy."""
    return np.concatenate(
        [
            np.zeros(0, dtype=np.float32),
            *(tensor.detach().cpu().float().numpy().ravel() for tensor in tensors),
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
            if tensor.is_cpu and tensor.dtype == torch.float32:  # this saves a copy
                tensor.detach().numpy()[...] = part.reshape(tensor.shape)
            else:
                values = torch.tensor(part).view_as(tensor)
                tensor.copy_(values if tensor.is_floating_point() else values.round())


def list_frozen(network: nn.Module) -> list[torch.Tensor]:
    """The saved tensors that nodes get once: floats outside the vector, and constants."""
    others = set(map(id, [*list_tensors(network), *find_with_role(network, "own").values()]))
    constants = set(map(id, find_with_role(network, "constant").values()))
    saved = {id(tensor): tensor for tensor in network.state_dict(keep_vars=True).values()}
    return [
        tensor
        for key, tensor in saved.items()
        if key not in others and (tensor.is_floating_point() or key in constants)
    ]


def read_gradients(network: nn.Module) -> np.ndarray:
    """float32 [num_trainable]: the gradients of the last backward pass; 0 where there is none."""
    return join_tensors(
        [
            torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
            for parameter in list_trainable(network)
        ]
    )


def list_tensors(network: nn.Module) -> list[torch.Tensor]:
    """The tensors of the vector, in its order."""
    return [*list_trainable(network), *_iterate_statistics(network)]


def _iterate_statistics(network: nn.Module) -> Iterator[torch.Tensor]:
    """The second part of the vector."""
    frozen = set[nn.Module]()
    for module in network.modules():
        needs_gradient = [parameter.requires_grad for parameter in module.parameters()]
        if needs_gradient and not any(needs_gradient):
            frozen.update(module.modules())

    for entry in list_entries(network):
        is_buffer = not isinstance(entry.tensor, nn.Parameter)
        is_usual = is_buffer and entry.tensor.is_floating_point() and entry.module not in frozen
        if entry.role == "averaged" or (entry.role is None and is_usual):
            yield entry.tensor
