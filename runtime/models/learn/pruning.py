"""Structured pruning, which removes whole channels to get a smaller dense network without masks.

The library torch-pruning finds the layers that must lose the same channels, such as both ends of a
skip connection. Source: Fang, Ma, Song, Mi, Wang, "DepGraph: Towards Any Structural Pruning", CVPR
2023. The importance determines the removed channels:

    batch_norm   the channels with the smallest scales of batch normalisation in the whole network
                 Source: Liu et al., "Learning Efficient Convolutional Networks through Network
                 Slimming", ICCV 2017, section 3
    l1           without batch normalisation: in each layer the same share of channels, those whose
                 filters have the smallest norm
                 Source: Li et al., "Pruning Filters for Efficient ConvNets", ICLR 2017, section 3.1
"""

from __future__ import annotations

import copy
from typing import Literal

import torch
import torch_pruning
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.models.learn.counting import count_flops

Importance = Literal["batch_norm", "l1"]

MAX_LAYER_RATIO = 0.9
"""Largest share of channels that a layer can lose.

Without a limit, a global ranking could remove a whole layer.
"""
NUM_BISECTIONS = 10


def prune(
    network: nn.Module, example: torch.Tensor, *, flops_share: float, round_to: int = 8
) -> nn.Module:
    """A copy of the network with at most `flops_share` (0..1) of its FLOPs on `example`.

    The network maps uint8 [N, C, H, W] to a list of logits. The copy has its remaining weights and
    needs fine-tuning. Numbers of channels are rounded to multiples of `round_to` if possible,
    because kernels work on blocks of 8. Raises InvalidConfig if no such copy is found, or if the
    network cannot be pruned.
    """
    importance: Importance = (
        "batch_norm"
        if any(isinstance(module, _BatchNorm) for module in network.modules())
        else "l1"
    )
    target = flops_share * count_flops(network, example)
    low = 0.0
    high = 1.0
    best: nn.Module | None = None
    for _ in range(NUM_BISECTIONS):
        ratio = (low + high) / 2
        smaller = remove_channels(
            network, example, ratio=ratio, importance=importance, round_to=round_to
        )
        if count_flops(smaller, example) <= target:
            best = smaller
            high = ratio
        else:
            low = ratio

    if best is None:
        raise InvalidConfig(
            f"cannot prune to {flops_share:.0%} of the FLOPs with multiples of {round_to} channels;"
            " increase flops_share"
        )
    return best


def check_prunable(network: nn.Module, example: torch.Tensor) -> None:
    """Raise InvalidConfig if the network cannot be pruned. The network may be untrained."""
    remove_channels(network, example, ratio=0.5, importance="l1")


def remove_channels(
    network: nn.Module,
    example: torch.Tensor,
    *,
    ratio: float,
    importance: Importance,
    round_to: int = 1,
) -> nn.Module:
    """A copy in evaluation mode without the least important channels; `ratio` is their share, 0..1.

    Raises InvalidConfig for a network that torch-pruning cannot analyse, such as one that reshapes
    to constant sizes.
    """
    smaller = copy.deepcopy(network).eval().requires_grad_(requires_grad=True)
    logits = smaller(example)
    try:
        with torch.enable_grad():
            _make_pruner(
                smaller,
                example,
                ratio,
                importance,
                round_to=round_to,
                num_classes=logits[-1].shape[1],
            ).step()
        shapes = [branch.shape for branch in smaller(example)]
    except (
        ArithmeticError,
        AssertionError,
        AttributeError,
        LookupError,
        RuntimeError,
        TypeError,
        ValueError,
    ) as exc:
        raise InvalidConfig(
            f"{type(network).__name__} cannot be pruned: {type(exc).__name__}: {exc}; use a"
            " narrower one instead"
        ) from exc

    if shapes != [branch.shape for branch in logits]:
        raise InvalidConfig(
            "pruning would change the number of logits; every exit must end with a linear layer"
        )

    smaller.zero_grad()
    return smaller


def _make_pruner(
    network: nn.Module,
    example: torch.Tensor,
    ratio: float,
    importance: Importance,
    *,
    round_to: int,
    num_classes: int,
) -> torch_pruning.pruner.BasePruner:
    is_global = importance == "batch_norm"
    if is_global:
        criterion = torch_pruning.importance.BNScaleImportance()
    else:
        criterion = torch_pruning.importance.MagnitudeImportance(p=1)
    return torch_pruning.pruner.BasePruner(
        network,
        example,
        importance=criterion,
        global_pruning=is_global,
        pruning_ratio=ratio,
        max_pruning_ratio=MAX_LAYER_RATIO,
        ignored_layers=_find_classifiers(network, num_classes),
        round_to=round_to,
    )


def _find_classifiers(network: nn.Module, num_classes: int) -> list[nn.Module]:
    """Find the layers that are not pruned.

    These are convolutions with `num_classes` outputs, and linear layers with at most that many.
    """
    linear = [
        module
        for module in network.modules()
        if isinstance(module, nn.Linear) and module.out_features <= num_classes
    ]
    convolutions = [
        module
        for module in network.modules()
        if isinstance(module, nn.Conv2d) and module.out_channels == num_classes
    ]
    return [*linear, *convolutions]
