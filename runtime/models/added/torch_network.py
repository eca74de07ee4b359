"""Facts about a user's PyTorch network.  Needs the `train` extra, so it is imported only for such a network."""

from __future__ import annotations

import inspect
from collections.abc import Sequence

import numpy as np
from torch import nn

from drlctl.runtime.models.learn.export import in_pytorch
from drlctl.runtime.models.learn.trained_network import own_network
from drlctl.runtime.models.spec.zoo import ModelSpec


def argument_names(spec: ModelSpec) -> list[str]:
    """The parameters of `forward`, for a specification without named inputs.  Raises InvalidModel, like the other functions."""
    return list(inspect.signature(own_network(spec).forward).parameters)


def outputs_for(spec: ModelSpec, inputs: Sequence[np.ndarray]) -> dict[str, np.ndarray]:
    """The network's outputs by name."""
    return in_pytorch(own_network(spec))(inputs)


def count_convolutions(spec: ModelSpec) -> int:
    """The number of convolutional layers."""
    return sum(isinstance(module, nn.Conv1d | nn.Conv2d | nn.Conv3d) for module in own_network(spec).modules())
