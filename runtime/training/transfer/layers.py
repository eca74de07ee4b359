"""Transfer learning: reuse the lower layers of a trained network for another task, frozen or as initial weights.

Frozen layers are neither trained nor sent, and their running statistics do not change: flat vectors exclude them, and training keeps them
in evaluation mode. transferred.py applies this at a job's nodes.

A *layer* is a submodule with parameters, in the module's order of registration: the members of its outermost Sequential or ModuleLists.
Wrappers around a single submodule, such as PixelInput, are skipped.
Source: Yosinski, Clune, Bengio, Lipson, "How transferable are features in deep neural networks?", NeurIPS 2014 (arXiv:1411.1792), section
2.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import numpy as np
import torch
from torch import nn

from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.training.common import flat


def reuse_layers(base: nn.Module, network: nn.Module, layers: Sequence[str]) -> None:
    """Copy the named submodules' weights and buffers ("0", "network.stages.1") from `base`.

    Raises InvalidModel, before copying, for a layer whose weights differ in name or shape.
    """
    pairs = [(base.get_submodule(name), network.get_submodule(name)) for name in layers]
    for name, (source, target) in zip(layers, pairs, strict=True):
        if _shapes(source) != _shapes(target):
            raise InvalidModel(f"layer {name!r} differs between the networks: {_shapes(source)} and {_shapes(target)}")
    for source, target in pairs:
        target.load_state_dict(source.state_dict())


def layer_names(network: nn.Module) -> tuple[str, ...]:
    """Dotted names of the layers, lowest first. The last one is the head, of the last exit if there are several."""
    prefix = ""
    outer = network
    while len(inner := _with_parameters(outer)) == 1:
        ((name, outer),) = inner
        prefix += f"{name}."
    names = []
    for name, module in inner:
        members = [f"{name}.{member}" for member, _ in _with_parameters(module)] if isinstance(module, nn.ModuleList) else [name]
        names += [f"{prefix}{member}" for member in members]
    return tuple(names)


def lowest_layers(network: nn.Module, count: int) -> tuple[str, ...]:
    """Names of the lowest `count` layers. Raises InvalidModel if there are fewer."""
    names = layer_names(network)
    if count > len(names):
        raise InvalidModel(f"cannot reuse {count} layers; the network has {len(names)}: {', '.join(names)}")
    return names[:count]


def state_vector(modules: Iterable[nn.Module]) -> np.ndarray:
    """float32 [F]: all parameters and floating-point buffers of these modules, trainable or not."""
    return flat.joined(state_tensors(modules)).astype(np.float32)


def load_state_vector(modules: Iterable[nn.Module], vector: np.ndarray) -> None:
    """Load the output of `state_vector`, in place. Raises InvalidTensor for another length or dtype, infinities and NaN."""
    flat.fill(state_tensors(modules), vector)


def _with_parameters(module: nn.Module) -> list[tuple[str, nn.Module]]:
    return [(name, child) for name, child in module.named_children() if next(child.parameters(), None) is not None]


def state_tensors(modules: Iterable[nn.Module]) -> list[torch.Tensor]:
    """The tensors of `state_vector`."""
    return [tensor for module in modules for tensor in module.state_dict().values() if tensor.is_floating_point()]


def _shapes(module: nn.Module) -> dict[str, torch.Size]:
    return {name: tensor.shape for name, tensor in module.state_dict().items()}
