"""Builds the network of a specification, and trains it or loads earlier trained weights.

make_own_network         the factory's network with the specification's weights
make_trainable_network   that network prepared for the training loop: scaled pixels, added exits,
                         and a list of logits as output
load_or_train_network    the trainable network after its training
make_untrained_network   the network for an export without a training; it may have the weights of a
                         user
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import torch
from safetensors import SafetensorError
from safetensors.torch import load as load_state
from safetensors.torch import save as save_state
from torch import nn

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.errors import InvalidConfig, InvalidModel
from drlctl.runtime.models.learn.exits import add_exits
from drlctl.runtime.models.learn.export import (
    Example,
    KeywordInputs,
    Untraceable,
    check_outputs,
    name_tensors,
)
from drlctl.runtime.models.learn.train import train_network, use_seed
from drlctl.runtime.models.learn.transfer import (
    freeze_old_layers,
    freeze_start,
    replace_head,
    resize_heads,
)
from drlctl.runtime.models.networks.factories import call_factory, make_network
from drlctl.runtime.models.networks.pixels import Normalised, PixelInput
from drlctl.runtime.models.networks.state_dicts import match_state_names
from drlctl.runtime.storage.files import write_atomically

if TYPE_CHECKING:
    from drlctl.runtime.models.spec.zoo import ModelSpec


class ListedLogits(nn.Module):
    """A wrapper that turns a network's output into the list of logits that training needs.

    The output may be a tensor, a tuple or a dictionary.
    """

    def __init__(self, network: nn.Module, *, is_tensor: bool = False) -> None:
        """`is_tensor`: the network returns one tensor. Then torch.fx can trace this module."""
        super().__init__()
        self.network = network
        self.is_tensor = is_tensor

    def forward(self, image: torch.Tensor) -> list[torch.Tensor]:
        """uint8 [N, C, H, W] -> logits [N, num_classes] of each exit"""
        prediction = self.network(image)
        if self.is_tensor:
            return [prediction]
        return list(name_tensors(prediction).values())


def make_untrained_network(
    spec: ModelSpec, num_classes: int, inputs: Sequence[np.ndarray]
) -> nn.Module:
    """The network before any training here.

    `num_classes`: 0 if it is unknown. Errors as for `make_trainable_network`.
    """
    tensors = [torch.tensor(each) for each in inputs]
    example = tensors if len(tensors) > 1 else tensors[0]
    if (
        spec.has_labels
        and not spec.is_untouched
        and num_classes
        and isinstance(example, torch.Tensor)
    ):
        with use_seed(spec.fit.seed):
            return make_trainable_network(spec, num_classes, example)
    if spec.is_untouched:
        network = make_own_network(spec)
    else:
        network = _attach_exits(spec, make_own_network(spec), example)

    check_outputs(network.eval(), example)
    return network


def make_own_network(spec: ModelSpec) -> nn.Module:
    """The factory's network with the specification's weights.

    It takes all inputs by position. Raises InvalidModel.
    """
    assert spec.factory is not None
    network = _load_weights(spec, make_network(spec.factory, spec.arguments, spec.fit.seed))
    names = tuple(spec.inputs if spec.input_name else spec.further_inputs)
    if names:
        return KeywordInputs(network, names)
    return network


def load_or_train_network(
    spec: ModelSpec,
    num_classes: int,
    train: Examples,
    weights_path: Path,
    progress: Callable[[float], None],
) -> nn.Module:
    """The trained network.

    Its weights are loaded from the file `weights_path`; if that does not exist, they are trained
    and stored there.

    With 0 epochs, it is the network of the factory with the specification's weights. After a
    training job, only added exits are trained.

    Raises InvalidModel if the file has the weights of another network. Other errors as for
    `make_trainable_network`.
    """
    # Also for stored weights, because the factory may draw random values that are not in the state
    # dict.
    with use_seed(spec.fit.seed):
        network = make_trainable_network(
            spec, num_classes, torch.from_numpy(train.images[0])
        ).eval()
        if spec.fitted_classes:
            with freeze_old_layers(network):
                if any(parameter.requires_grad for parameter in network.parameters()):
                    train_network(
                        network, train, spec.fit, exit_weights=spec.exit_weights, progress=progress
                    )
        elif weights_path.is_file():
            try:
                network.load_state_dict(load_state(weights_path.read_bytes()))
            except (SafetensorError, RuntimeError) as exc:
                raise InvalidModel(
                    f"{weights_path} does not contain the trained weights of {spec.name}: {exc};"
                    " delete the file"
                ) from exc
        elif spec.fit.epochs:
            train_network(
                network, train, spec.fit, exit_weights=spec.exit_weights, progress=progress
            )
            state = {
                name: value.clone(memory_format=torch.contiguous_format)
                for name, value in network.state_dict().items()
            }
            write_atomically(weights_path, save_state(state))
    return network


def make_trainable_network(
    spec: ModelSpec, num_classes: int, example: torch.Tensor, width: float = 1.0
) -> nn.Module:
    """An untrained network for the training loop.

    `width` is relative to the width in the specification.

    Raises InvalidModel if the network does not fit the data, and InvalidConfig unless there is one
    weight per exit.
    """
    assert spec.factory is not None
    if width == 1.0:
        arguments = spec.arguments
    else:
        arguments = spec.arguments | {"width": width * spec.arguments.get("width", 1.0)}

    network = call_factory(spec.factory, arguments)
    # The weights of the specification fit only the full width.
    if width == 1.0:
        network = _load_weights(spec, network)
    if spec.new_head:
        freeze_start(
            network.eval(),
            example.to(torch.float32),
            spec.fit.frozen_share if width == 1.0 else 0.0,
        )
        # Else the weights of a training job have brought the new head.
        if width != 1.0 or not spec.fitted_classes:
            replace_head(network, example.to(torch.float32), num_classes)

    network = _attach_exits(spec, network, example)
    results = check_outputs(network.eval(), example)
    if not isinstance(results, list):
        network = ListedLogits(network, is_tensor=isinstance(results, torch.Tensor))

    shapes = [tuple(tensor.shape) for tensor in name_tensors(results).values()]
    if set(shapes) != {(1, num_classes)}:
        got = ", ".join(map(str, shapes))
        raise InvalidModel(
            f"{spec.factory} must return logits of shape (1, {num_classes}) at each exit for one"
            f" input, got {got}"
        )
    if len(shapes) > 1 and spec.exit_weights and len(spec.exit_weights) != len(shapes):
        raise InvalidConfig(
            f"{spec.name}: {len(spec.exit_weights)} exit weights for {len(shapes)} exits; give one"
            " each"
        )

    # Missing in torch's annotations.
    return network.to(memory_format=torch.channels_last)  # type: ignore[call-overload]


def _load_weights(spec: ModelSpec, network: nn.Module) -> nn.Module:
    """The factory's network with the specification's weights, if it has some."""
    if spec.weights is None:
        return network
    try:
        state = match_state_names(network, load_state(Path(spec.weights).read_bytes()))
        if spec.fitted_classes:
            resize_heads(network, state, len(spec.fitted_classes))
        network.load_state_dict(state)
    except (OSError, SafetensorError, RuntimeError) as exc:
        raise InvalidModel(f"the weights do not fit the network of {spec.factory}: {exc}") from exc
    return network


def _attach_exits(spec: ModelSpec, network: nn.Module, example: Example) -> nn.Module:
    """Add the scaling of pixels and the early exits, if the specification asks for them."""
    if spec.scale_pixels:
        network = PixelInput(network if spec.images is None else Normalised(network, spec.images))
    if not spec.num_exits:
        return network
    if not isinstance(example, torch.Tensor):
        return network  # the builder adds them to the exported graph
    if len(name_tensors(check_outputs(network.eval(), example))) > 1:
        raise InvalidModel(f"{spec.factory} already has early exits; build it without adding any")

    try:
        return add_exits(network, example, spec.num_exits, spec.fit.seed)
    except Untraceable:
        return network  # the builder adds them to the exported graph
