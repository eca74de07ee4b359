"""Transfer learning: reuse the lower layers of a trained network for another task.

Frozen layers are neither trained nor sent, and their running statistics do not change: flat vectors
exclude them, and training keeps them in evaluation mode.

A *layer* is a submodule with parameters, in the module's order of registration: the members of its
outermost Sequential or ModuleLists. Wrappers around a single submodule, such as PixelInput, are
skipped.
Source: Yosinski, Clune, Bengio, Lipson, "How transferable are features in deep neural networks?",
NeurIPS 2014 (arXiv:1411.1792), section 2.
"""

from __future__ import annotations

from torch import nn

from drlctl.runtime.errors import InvalidModel


def list_layer_names(network: nn.Module) -> tuple[str, ...]:
    """Dotted names of the layers, lowest first.

    The last one is the head, of the last exit if there are several.
    """
    prefix = ""
    outer = network
    while len(inner := _list_with_parameters(outer)) == 1:
        ((name, outer),) = inner
        prefix += f"{name}."

    names = []
    for name, module in inner:
        if isinstance(module, nn.ModuleList):
            members = [f"{name}.{member}" for member, _ in _list_with_parameters(module)]
        else:
            members = [name]
        names += [f"{prefix}{member}" for member in members]
    return tuple(names)


def freeze_lowest_layers(network: nn.Module, count: int) -> None:
    """Freeze the lowest `count` layers. Raises InvalidModel unless one is left to train."""
    names = list_layer_names(network)
    if count >= len(names):
        raise InvalidModel(
            f"{count} frozen layers leave nothing to train; the network has {len(names)}:"
            f" {', '.join(names)}"
        )
    for name in names[:count]:
        network.get_submodule(name).requires_grad_(requires_grad=False)


def _list_with_parameters(module: nn.Module) -> list[tuple[str, nn.Module]]:
    return [
        (name, child)
        for name, child in module.named_children()
        if next(child.parameters(), None) is not None
    ]
