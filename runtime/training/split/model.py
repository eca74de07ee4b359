"""Split a network at a cut into a client model and a server model.

In split learning, the client trains the stages (blocks of layers) before the cut, and a server trains those after it.
A multi-exit network (`StagedCnn`) can answer early. Each exit has a head, which computes logits from the output of one stage.
An exit's `end` is the number of that stage, counted from 1. A plain Sequential has no early exits, and its stages are its modules.

Exits before the cut stay on the client. Their logits are sent along with the activations, so that the server computes one loss over all
exits and returns the gradients of both.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice

import torch
from torch import nn

from drlctl.runtime.errors import InvalidDecision, InvalidModel
from drlctl.runtime.models.networks.digits import StagedCnn
from drlctl.runtime.models.networks.pixels import PixelInput
from drlctl.runtime.training.common import flat

Tensors = tuple[torch.Tensor, ...]


class ClientModel(nn.Module):
    """The stages of a multi-exit network before the cut, with the heads of their exits."""

    def __init__(self, network: StagedCnn, cut: int) -> None:
        super().__init__()
        self._ends = _find_early_ends(network, cut)
        self.stages = nn.ModuleList(islice(network.stages, cut))
        self.heads = nn.ModuleList(islice(network.heads, len(self._ends)))

    def forward(self, x: torch.Tensor) -> Tensors:
        """float32 [N, 1, H, W] -> (activations at the cut, logits [N, num_classes] of each exit before it)"""
        logits = []
        for number, stage in enumerate(self.stages, start=1):
            x = stage(x)
            if number in self._ends:
                logits.append(self.heads[self._ends.index(number)](x))
        return x, *logits


class ServerModel(nn.Module):
    """The stages and heads after the cut."""

    def __init__(self, network: StagedCnn, cut: int) -> None:
        super().__init__()
        early = len(_find_early_ends(network, cut))
        self._cut = cut
        self._ends = network.exit_ends[early:]
        self.stages = nn.ModuleList(islice(network.stages, cut, None))
        self.heads = nn.ModuleList(islice(network.heads, early, None))

    def forward(self, x: torch.Tensor, *early: torch.Tensor) -> Tensors:
        """Output of `ClientModel` -> logits [N, num_classes] of all exits"""
        logits = [*early]
        # `number` counts the stages that are done. The first pass runs none: after a cut behind the last stage, only a head is left.
        for number in range(self._cut, self._cut + len(self.stages) + 1):
            if number > self._cut:
                x = self.stages[number - self._cut - 1](x)
            if number in self._ends:
                logits.append(self.heads[self._ends.index(number)](x))
        return tuple(logits)


def split_model(network: nn.Module, cut: int) -> tuple[nn.Module, nn.Module]:
    """The client model and the server model of a network cut after stage `cut`. They share the network's weights.

    A StagedCnn can be cut after any stage (after the last one, the server has only a head), a Sequential, of floats or pixels, between any
    two modules.

    Raises InvalidDecision for an invalid cut, or if one side has nothing to train; InvalidModel for an unsupported network, or weights
    shared by both sides.
    """
    if isinstance(network, PixelInput):
        front, back = _cut(network.network, cut)
        front = PixelInput(front)
    else:
        front, back = _cut(network, cut)
    _check(front, back)
    return front, back


def _cut(network: nn.Module, cut: int) -> tuple[nn.Module, nn.Module]:
    if isinstance(network, StagedCnn):
        if not 1 <= cut <= len(network.stages):
            raise InvalidDecision(f"cut must be in 1..{len(network.stages)} for this network, got {cut}")
        return ClientModel(network, cut), ServerModel(network, cut)
    if not isinstance(network, nn.Sequential) or type(network).forward is not nn.Sequential.forward:
        raise InvalidModel(
            f"split learning cuts between the modules of a torch.nn.Sequential, and {type(network).__name__} has a `forward` of its own;"
            " write the network as a Sequential, or use `federated`"
        )
    if not 1 <= cut < len(network):
        raise InvalidDecision(f"cut must be in 1..{len(network) - 1} for this network, got {cut}")
    stages = list(network)
    return nn.Sequential(*stages[:cut]), nn.Sequential(*stages[cut:])


def _find_early_ends(network: StagedCnn, cut: int) -> tuple[int, ...]:
    """Ends of the exits before the cut. The last exit is always after it."""
    return tuple(end for end in network.exit_ends[:-1] if end <= cut)


def _check(front: nn.Module, back: nn.Module) -> None:
    if not flat.list_trainable(front) or not flat.list_trainable(back):
        raise InvalidDecision("nothing is left to train on one side of the cut; cut elsewhere, or freeze fewer layers")
    if _collect_ids(front.parameters()) & _collect_ids(back.parameters()):
        raise InvalidModel("stages on both sides of the cut share weights; cut where they do not")


def _collect_ids(parameters: Iterable[nn.Parameter]) -> set[int]:
    return {id(parameter) for parameter in parameters}
