"""One forward pass of a network, with a record of what ran, and of what each output came from.

The order in which a class declares its layers says nothing about either.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.autograd.graph import Node
from torch.overrides import TorchFunctionMode

from drlctl.runtime.models.learn.export import name_tensors


class WatchedPass:
    """Runs a network in its present mode. Parameters and layers are given by their dotted names."""

    def __init__(self, network: nn.Module, batch: torch.Tensor) -> None:
        """Raises whatever the network raises."""
        self._names = {id(parameter): name for name, parameter in network.named_parameters()}
        self._calls: list[tuple[str, int, Node | None]] = []
        """Each call of a layer that could be a head: its name, width and node in autograd."""

        with ExitStack() as stack:
            for name, layer in network.named_modules():
                if name and isinstance(layer, nn.Linear | nn.Conv2d):
                    stack.enter_context(layer.register_forward_hook(partial(self._mark, name)))
            with torch.enable_grad(), _ParameterUses(self._names) as uses:
                prediction = network(batch.clone())  # it may work in place

        self.outputs = name_tensors(prediction)
        self.used = list(dict.fromkeys(uses.names))
        """The parameters, in the order of their first use."""

    def find_parameters(self, output: torch.Tensor) -> set[str]:
        """The parameters that get a gradient from an output."""
        leaves = (id(getattr(node, "variable", None)) for node in _walk_back(output))
        return {self._names[leaf] for leaf in leaves if leaf in self._names}

    def find_heads(self, exits: Sequence[torch.Tensor]) -> list[tuple[str, ...]]:
        """For each exit [N, C], the linear layers or convolutions that compute its C values."""
        width = exits[-1].shape[-1]
        calls = [(name, node) for name, size, node in self._calls if size == width]
        if not all(scores.requires_grad for scores in exits):
            # The network hides its graph in this mode, so only the order of the calls is known.
            names = list(dict.fromkeys(name for name, _ in calls))[-len(exits) :]
            return [()] * (len(exits) - len(names)) + [(name,) for name in names]

        layers = {node for _, _, node in self._calls}
        nearest = [set(_walk_back(scores, layers)) for scores in exits]
        return [
            tuple(dict.fromkeys(name for name, node in calls if node in reached))
            for reached in nearest
        ]

    def has_sigmoid(self, output: torch.Tensor) -> bool:
        """Whether a sigmoid lies between the last layers and an output."""
        layers = {node for _, _, node in self._calls}
        return any(node.name().startswith("Sigmoid") for node in _walk_back(output, layers))

    def _mark(self, name: str, layer: nn.Module, _inputs: object, output: Any) -> Any:
        """Give a layer's output a node of its own in autograd, even if the layer is frozen."""
        if not isinstance(output, torch.Tensor):
            return output
        marked = output + torch.zeros((), requires_grad=True)
        self._calls.append((name, len(layer.weight), marked.grad_fn))  # type: ignore[arg-type]
        return marked


class _ParameterUses(TorchFunctionMode):
    """Lists the parameters from which tensors are computed.

    Hooks would miss a layer whose weights are used without calling it.
    """

    def __init__(self, names: dict[int, str]) -> None:
        super().__init__()
        self._names = names
        self.names: list[str] = []

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: object,
        args: Sequence[Any] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        named = kwargs or {}
        result = func(*args, **named)
        # A look at a parameter's shape or device is no use.
        if any(isinstance(value, torch.Tensor) for value in _flatten([result])):
            given = map(id, _flatten([*args, *named.values()]))
            self.names += [self._names[key] for key in given if key in self._names]
        return result


def _flatten(values: Sequence[Any]) -> Iterator[Any]:
    for value in values:
        if isinstance(value, list | tuple):
            yield from _flatten(value)
        else:
            yield value


def _walk_back(output: torch.Tensor, ends: Collection[Node | None] = ()) -> Iterator[Node]:
    """The nodes of autograd that lead to an output, back to `ends` inclusive."""
    waiting = [output.grad_fn]
    seen = set[Node]()
    while waiting:
        node = waiting.pop()
        if node is None or node in seen:
            continue
        seen.add(node)
        yield node
        if node not in ends:
            waiting += [earlier for earlier, _ in node.next_functions]
