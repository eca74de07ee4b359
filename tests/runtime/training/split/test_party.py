"""Split learning is equivalent to training the whole network."""

from __future__ import annotations

import copy

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

from drlctl.runtime.errors import InvalidDecision, InvalidModel, InvalidTensor
from drlctl.runtime.messages import LocalSpec
from drlctl.runtime.training.common.optimiser import Optimiser
from drlctl.runtime.training.split.model import split_model
from drlctl.runtime.training.split.party import Party, Tensors, compute_loss_and_gradient

RNG = np.random.default_rng(0)
INPUTS = RNG.normal(size=(6, 1, 8, 8)).astype(np.float32)
LABELS = RNG.integers(0, 3, 6)


def convolutions() -> nn.Sequential:
    """Six stages with batch normalisation and a change of shape."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        return nn.Sequential(
            nn.Conv2d(1, 4, 3, padding=1),
            nn.BatchNorm2d(4),
            nn.ReLU(),
            nn.Conv2d(4, 2, 3, stride=2),
            nn.Flatten(),
            nn.Linear(18, 3),
        )


class Fork(nn.Module):
    """One input, two outputs: the main path and a skip connection."""

    def forward(self, x: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        return torch.tanh(x), x


class Middle(nn.Module):
    """Changes one of two tensors."""

    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(4, 4)

    def forward(self, x: torch.Tensor, past: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        return self.linear(x), past


class Join(nn.Module):
    """Two inputs, one output with logits."""

    def forward(self, x: torch.Tensor, past: torch.Tensor) -> torch.Tensor:
        return (x + past)[:, :3]


def take_step(parties: list[Party]) -> float:
    """One step through all parties. Returns the loss."""
    values: Tensors = (INPUTS,)
    for party in parties:
        values = party.forward(values)
    loss, gradients = compute_loss_and_gradient(values, LABELS)
    for party in reversed(parties):
        gradients = party.backward(gradients)
    return loss


@pytest.mark.slow
@pytest.mark.parametrize("cut", range(1, 6))
def test_gradients_and_steps_are_the_whole_networks(cut: int) -> None:
    """For every cut: the loss, and the weights after three steps."""
    whole = convolutions()
    sides = split_model(copy.deepcopy(whole), cut)
    parties = [party_of(side) for side in sides]
    optimiser = torch.optim.SGD(whole.parameters(), lr=0.1, momentum=0.9)
    for _ in range(3):
        loss = functional.cross_entropy(whole(torch.tensor(INPUTS)), torch.tensor(LABELS))
        optimiser.zero_grad()
        torch.autograd.backward(loss)
        optimiser.step()
        assert take_step(parties) == pytest.approx(loss.item(), abs=1e-5)

    split = [tensor for side in sides for tensor in side.state_dict().values()]
    for expected, got in zip(whole.state_dict().values(), split, strict=True):
        torch.testing.assert_close(got, expected, atol=1e-5, rtol=0)


def test_several_tensors_may_cross_a_cut() -> None:
    """A skip connection across the cut also returns its gradient."""
    stages = [Fork(), Middle(), Join()]
    inputs = RNG.normal(size=(5, 4)).astype(np.float32)
    leaf = torch.tensor(inputs, requires_grad=True)
    logits = stages[2](*stages[1](*stages[0](leaf)))
    torch.autograd.backward(functional.cross_entropy(logits, torch.tensor(LABELS[:5])))
    parties = [party_of(stage) for stage in stages]
    values: tuple[np.ndarray, ...] = (inputs,)
    for party in parties:
        values = party.forward(values)

    _, gradients = compute_loss_and_gradient(values, LABELS[:5])
    for party in reversed(parties):
        gradients = party.backward(gradients)

    assert leaf.grad is not None
    np.testing.assert_allclose(gradients[0], leaf.grad.numpy(), atol=1e-6)


@pytest.mark.parametrize("cut", [0, 6])
def test_cuts_that_leave_a_party_without_stages_are_refused(cut: int) -> None:
    with pytest.raises(InvalidDecision):
        split_model(convolutions(), cut)


def test_what_does_not_fit_is_refused() -> None:
    """Gradients without a forward pass, of another shape or not finite, an unordered module, and
    labels out of range.
    """
    party = party_of(convolutions())
    with pytest.raises(InvalidTensor):
        party.backward((np.zeros((6, 3), np.float32),))

    party.forward((INPUTS,))
    for bad in (np.zeros((6, 2), np.float32), np.full((6, 3), np.nan, np.float32)):
        with pytest.raises(InvalidTensor):
            party.backward((bad,))

    with pytest.raises(InvalidModel):
        split_model(nn.Linear(1, 1), 1)
    with pytest.raises(InvalidTensor):
        compute_loss_and_gradient((np.zeros((2, 3), np.float32),), np.array([0, 3]))


def party_of(module: nn.Module) -> Party:
    """With momentum."""
    return Party(module, Optimiser(module, LocalSpec(learning_rate=0.1, momentum=0.9)))
