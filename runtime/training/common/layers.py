"""Transfer learning: reuse the lower layers of a trained network for another task.

Frozen layers are neither trained nor sent, and their running statistics do not change: flat vectors
exclude them, and training keeps them in evaluation mode.

A *layer* is a submodule with parameters: a child of the network, or a member of its ModuleLists.
Wrappers around a single submodule, such as PixelInput, are skipped. The lowest layers are those
that run first.
Source: Yosinski, Clune, Bengio, Lipson, "How transferable are features in deep neural networks?",
NeurIPS 2014 (arXiv:1411.1792), section 2.
"""

from __future__ import annotations

from collections.abc import Sequence

from torch import nn


def list_layer_names(network: nn.Module) -> tuple[str, ...]:
    """Dotted names of the layers, in the order of their declaration."""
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


def order_layers(network: nn.Module, used: Sequence[str]) -> list[str]:
    """The layers that have these parameters, in the order of the parameters.

    A container whose members take turns with other layers is no layer itself, but its members are.
    """
    ordered: list[tuple[int, str]] = []
    waiting = list(list_layer_names(network))
    # A parameter of the network itself, such as a scale, interrupts no layer.
    used = [name for name in used if any(is_inside(name, layer) for layer in waiting)]
    while waiting:
        layer = waiting.pop()
        module = network.get_submodule(layer)
        places = [place for place, name in enumerate(used) if is_inside(name, layer)]
        if not places:
            continue

        is_interrupted = places[-1] - places[0] >= len(places)
        if is_interrupted and not list(module.parameters(recurse=False)):
            waiting += [f"{layer}.{member}" for member, _ in _list_with_parameters(module)]
        else:
            ordered.append((places[0], layer))
    return [layer for _, layer in sorted(ordered)]


def is_inside(name: str, layer: str) -> bool:
    """Whether a dotted name is that of the layer, or of something in it."""
    return f"{name}.".startswith(f"{layer}.")


def _list_with_parameters(module: nn.Module) -> list[tuple[str, nn.Module]]:
    return [
        (name, child)
        for name, child in module.named_children()
        if next(child.parameters(), None) is not None
    ]
