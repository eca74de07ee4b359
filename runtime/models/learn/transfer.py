"""Transfer learning: a trained network gets a new last layer, and its first layers are frozen.

Frozen layers need no gradients, so ONNX Runtime computes them, which takes a quarter of torch's
time.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch import fx, nn
from torch.fx.passes.shape_prop import ShapeProp, TensorMetadata
from torch.fx.passes.split_module import split_module

from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.models.graph.trial import open_trial_session
from drlctl.runtime.models.learn.counting import make_flop_counter
from drlctl.runtime.models.learn.export import Untraceable, export_graph, trace


def replace_head(network: nn.Module, image: torch.Tensor, num_classes: int) -> None:
    """Replace the layer that computes the logits by an untrained one for `num_classes` classes.

    That is taken to be the last registered layer with K outputs.
    Raises InvalidModel unless the network returns logits [N, K] for the image, from a linear layer
    or a convolution.
    """
    with torch.no_grad():
        logits = network(image)
    size = logits.shape[1] if isinstance(logits, torch.Tensor) and logits.dim() == 2 else None
    layers = [
        (name, layer) for name, layer in network.named_modules() if _count_outputs(layer) == size
    ]
    if not layers:
        raise InvalidModel(
            f"{type(network).__name__} must return the logits [N, K] of a linear layer to be"
            " trained for other classes"
        )

    name, old = layers[-1]
    network.set_submodule(name, mark_new(make_resized_layer(old, num_classes)))


def resize_heads(network: nn.Module, state: Mapping[str, torch.Tensor], num_classes: int) -> None:
    """Replace the heads whose size differs from the state dict's by untrained layers.

    These are the layers with `num_classes` outputs in the state dict, and another number in the
    network.
    """
    for name, layer in list(network.named_modules()):
        weight = state.get(f"{name}.weight")
        if (
            weight is not None
            and weight.shape[:1] == (num_classes,)
            and _count_outputs(layer) not in (0, num_classes)
        ):
            network.set_submodule(
                name, make_resized_layer(layer, num_classes, has_bias=f"{name}.bias" in state)
            )


def make_resized_layer(old: nn.Module, num_outputs: int, *, has_bias: bool = True) -> nn.Module:
    """An untrained linear layer or convolution like `old`, with another number of outputs."""
    if isinstance(old, nn.Linear):
        return nn.Linear(old.in_features, num_outputs, bias=has_bias)
    assert isinstance(old, nn.Conv2d)
    # torch's own annotations of these attributes do not fit its constructor.
    geometry = (old.kernel_size, old.stride, old.padding)
    return nn.Conv2d(old.in_channels, num_outputs, *geometry, bias=has_bias)  # type: ignore[arg-type]


def mark_new(layer: nn.Module) -> nn.Module:
    """Mark a layer as new and return it.

    `group_parameters` gives it the learning rate of new layers. Copies lose the mark.
    """
    for parameter in layer.parameters():
        # torch keeps attributes, but not in copies.
        parameter.is_new = True  # type: ignore[attr-defined]
    return layer


@contextmanager
def freeze_old_layers(network: nn.Module) -> Iterator[None]:
    """Freeze all layers that `mark_new` has not marked, until the end of the block."""
    old = [
        parameter
        for parameter in network.parameters()
        if parameter.requires_grad and not getattr(parameter, "is_new", False)
    ]
    for parameter in old:
        parameter.requires_grad = False

    try:
        yield
    finally:
        for parameter in old:
            parameter.requires_grad = True


def group_parameters(
    network: nn.Module, learning_rate: float, new_layers_factor: float
) -> list[dict[str, Any]]:
    """Group the trainable parameters for an optimiser.

    New layers get the learning rate times `new_layers_factor`.
    """
    trained = [parameter for parameter in network.parameters() if parameter.requires_grad]
    new = [parameter for parameter in trained if getattr(parameter, "is_new", False)]
    old = [parameter for parameter in trained if not getattr(parameter, "is_new", False)]
    groups = [
        {"params": old, "lr": learning_rate},
        {"params": new, "lr": learning_rate * new_layers_factor},
    ]
    return [group for group in groups if group["params"]]


def _count_outputs(layer: nn.Module) -> int:
    if isinstance(layer, nn.Linear):
        return layer.out_features
    if isinstance(layer, nn.Conv2d):
        return layer.out_channels
    return 0


def freeze_start(network: nn.Module, image: torch.Tensor, share: float) -> None:
    """Freeze the layers that do the first `share` of the FLOPs, 0..1."""
    done: dict[nn.Module, int] = {}  # layer -> the FLOPs of the network up to its end
    layers = [
        layer for layer in network.modules() if any(True for _ in layer.parameters(recurse=False))
    ]
    with torch.no_grad(), make_flop_counter() as counter:
        hooks = [
            layer.register_forward_hook(
                lambda layer, *_: done.update({layer: counter.get_total_flops()})
            )
            for layer in layers
        ]
        network(image)

    for hook in hooks:
        hook.remove()
    for layer, flops in done.items():
        # An attention layer uses the weights of its output projection without calling that.
        for parameter in layer.parameters(recurse=isinstance(layer, nn.MultiheadAttention)):
            parameter.requires_grad_(flops > share * counter.get_total_flops())


class FrozenLayers:
    """The frozen layers of a network, run in ONNX Runtime."""

    def __init__(
        self, layers: nn.Module, image: torch.Tensor, constants: Sequence[torch.Tensor]
    ) -> None:
        names = ("image", *(f"constant_{number}" for number in range(len(constants))))
        self._session = open_trial_session(export_graph(layers, (image, *constants), names))
        self._constants = dict(
            zip(names[1:], (constant.numpy() for constant in constants), strict=True)
        )

    def __call__(self, images: torch.Tensor) -> tuple[torch.Tensor, ...]:
        """Images [N, ...] -> one or more outputs [N, ...]"""
        rows = [
            self._session.run(None, {"image": one[None], **self._constants})
            for one in images.numpy()
        ]
        outputs = [torch.from_numpy(np.concatenate(column)) for column in zip(*rows, strict=True)]
        return tuple(
            each.to(memory_format=torch.channels_last) if each.dim() == 4 else each
            for each in outputs
        )


def split_frozen(
    network: nn.Module, image: torch.Tensor
) -> tuple[Callable[[torch.Tensor], tuple[torch.Tensor, ...]], nn.Module]:
    """Split a network into its frozen and its trainable layers.

    `trainable(images, *frozen(images))` equals `network(images)`. Both take only images of this
    size. Without frozen layers, or if torch.fx cannot trace the network, the second is `network`
    itself.
    """
    unsplit = (lambda images: ()), network
    if all(parameter.requires_grad for parameter in network.parameters()):
        return unsplit

    try:
        traced = trace(network.eval())
    except Untraceable:
        return unsplit

    ShapeProp(traced).propagate(image)
    frozen = _find_frozen_nodes(traced)
    if not frozen:
        return unsplit

    # submod_0 gets the frozen nodes.
    parts = split_module(traced, network, lambda node: int(node not in frozen))
    (call,) = parts.graph.find_nodes(op="call_module", target="submod_0")
    constants = [
        parts.get_buffer(str(node.target)) for node in call.all_input_nodes if node.op == "get_attr"
    ]
    layers = FrozenLayers(parts.get_submodule("submod_0"), image, constants)
    return layers, _remove_call(parts, call)


def _remove_call(parts: fx.GraphModule, call: fx.Node) -> fx.GraphModule:
    """Remove a call from the module's graph, and turn its results into further inputs."""
    # Several results are read as `getitem(call, index)`, and sorted by that index. A single result
    # is the call itself.
    results = sorted(
        (node for node in call.users if node.target is operator.getitem),
        key=lambda node: int(str(node.args[1])),
    ) or [call]
    (image,) = parts.graph.find_nodes(op="placeholder")

    # Each new node goes directly after the image, so the inputs are made from the last to the
    # first.
    with parts.graph.inserting_after(image):
        inputs = [
            parts.graph.placeholder(f"features_{number}")
            for number in reversed(range(len(results)))
        ]

    for node, value in zip(results, reversed(inputs), strict=True):
        node.replace_all_uses_with(value)
    parts.graph.eliminate_dead_code()
    parts.delete_all_unused_submodules()
    parts.recompile()
    return parts


def _find_frozen_nodes(traced: fx.GraphModule) -> set[fx.Node]:
    """The operators that compute tensors from the image without any trained parameter."""
    trained = [name for name, parameter in traced.named_parameters() if parameter.requires_grad]
    known = set[fx.Node]()  # the frozen operators, the image, and the constants
    frozen = set[fx.Node]()
    for node in traced.graph.nodes:
        has_trained = node.op in {"call_module", "get_attr"} and any(
            f"{name}.".startswith(f"{node.target}.") for name in trained
        )
        if node.op in {"placeholder", "get_attr"} and not has_trained:
            known.add(node)
        elif (
            node.all_input_nodes
            and known.issuperset(node.all_input_nodes)
            and not has_trained
            and _is_tensor(node)
        ):
            known.add(node)
            frozen.add(node)
    return frozen


def _is_tensor(node: fx.Node) -> bool:
    return node.op != "output" and isinstance(node.meta.get("tensor_meta"), TensorMetadata)
