"""Split a network at a cut into a client model and a server model.

In split learning, the client trains the stages (blocks of layers) before the cut, and a server
trains those after it. A multi-exit network (`StagedCnn`) can answer early. Each exit has a head,
which computes logits from the output of one stage. An exit's `end` is the number of that stage,
counted from 1. A plain Sequential has no early exits, and its stages are its modules.

Exits before the cut stay on the client. Their logits are sent along with the activations, so that
the server computes one loss over all exits and returns the gradients of both.
"""

from __future__ import annotations

import torch
from torch import nn

from drlctl.runtime.errors import InvalidDecision, InvalidModel
from drlctl.runtime.models.networks.digits import StagedCnn
from drlctl.runtime.models.networks.pixels import PixelInput
from drlctl.runtime.training.common import flat

Tensors = tuple[torch.Tensor, ...]


class StagedPart(nn.Module):
    """The stages [start, stop) of a multi-exit network, with the heads of some of its exits."""

    def __init__(self, network: StagedCnn, start: int, stop: int, exits: slice) -> None:
        super().__init__()
        self._ends = [end - start for end in network.exit_ends[exits]]
        self._is_client = start == 0
        self.stages = network.stages[start:stop]
        self.heads = network.heads[exits]

    def forward(self, x: torch.Tensor, *early: torch.Tensor) -> Tensors:
        """The logits [N, num_classes] of all exits so far, beginning with `early`.

        On the client, the activations at the cut come first.
        """
        activations = [x]
        for stage in self.stages:
            activations.append(stage(activations[-1]))
        logits = [head(activations[end]) for head, end in zip(self.heads, self._ends, strict=True)]
        if self._is_client:
            return activations[-1], *logits
        return *early, *logits


def split_model(network: nn.Module, cut: int) -> tuple[nn.Module, nn.Module]:
    """The client model and the server model of a network cut after stage `cut`.

    They share the network's weights.

    A StagedCnn can be cut after any stage (after the last one, the server has only a head), a
    Sequential, of floats or pixels, between any two modules.

    Raises InvalidDecision for an invalid cut, or if one side has nothing to train; InvalidModel for
    an unsupported network, or weights shared by both sides.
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
            raise InvalidDecision(
                f"cut must be in 1..{len(network.stages)} for this network, got {cut}"
            )
        # The last exit is always on the server.
        num_early = sum(end <= cut for end in network.exit_ends[:-1])
        return StagedPart(network, 0, cut, slice(num_early)), StagedPart(
            network, cut, len(network.stages), slice(num_early, None)
        )
    if not isinstance(network, nn.Sequential) or type(network).forward is not nn.Sequential.forward:
        raise InvalidModel(
            "split learning cuts between the modules of a torch.nn.Sequential, and"
            f" {type(network).__name__} has a `forward` of its own; write the network as a"
            " Sequential, or use `federated`"
        )
    if not 1 <= cut < len(network):
        raise InvalidDecision(f"cut must be in 1..{len(network) - 1} for this network, got {cut}")

    stages = list(network)
    return nn.Sequential(*stages[:cut]), nn.Sequential(*stages[cut:])


def _check(front: nn.Module, back: nn.Module) -> None:
    if not flat.list_trainable(front) or not flat.list_trainable(back):
        raise InvalidDecision(
            "nothing is left to train on one side of the cut; cut elsewhere, or freeze fewer layers"
        )
    if set(front.parameters()) & set(back.parameters()):
        raise InvalidModel("stages on both sides of the cut share weights; cut where they do not")
