"""Tests of training, distillation and augmentation."""

from __future__ import annotations

import copy

import msgspec
import numpy as np
import pytest
import torch
from torch import nn

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.models.learn import train as fitting
from drlctl.runtime.models.learn.exits import add_exits
from drlctl.runtime.models.learn.train import use_seed
from drlctl.runtime.models.spec.zoo import FitSpec
from tests.support.models.small_networks import (
    Residual,
    exit_accuracies,
    image,
    stripes,
    train_seeded,
)

SPEC = FitSpec(epochs=3, batch_size=20, learning_rate=0.02, max_shift_pixels=1)
TRAIN, TEST = stripes(300, 1), stripes(90, 2)


def untrained(seed: int = 0) -> nn.Module:
    """A residual network with two exits."""
    with use_seed(seed):
        return add_exits(Residual(), image(), count=1)


def same(a: nn.Module, b: nn.Module) -> bool:
    """Whether all weights are exactly equal."""
    return all(
        torch.equal(x, y)
        for x, y in zip(a.state_dict().values(), b.state_dict().values(), strict=True)
    )


@pytest.mark.slow
def test_every_exit_learns_and_progress_is_told() -> None:
    """Both exits learn to classify the stripes, and progress is reported."""
    shares: list[float] = []
    network = untrained()
    train_seeded(network, TRAIN, msgspec.structs.replace(SPEC, flip=True), progress=shares.append)
    assert not network.training
    assert min(exit_accuracies(network, TEST)) > 0.9
    assert shares == pytest.approx([step / 45 for step in range(1, 46)])


@pytest.mark.slow
def test_seed_decides_and_the_callers_state_is_kept() -> None:
    """Weights depend on the seed only, and the caller's random state and threads stay the same."""
    threads = torch.get_num_threads()
    networks = [copy.deepcopy(untrained()) for _ in range(3)]
    torch.manual_seed(5)
    expected = torch.rand(3)
    torch.manual_seed(5)
    for network, seed in zip(networks, (1, 1, 2), strict=True):
        train_seeded(network, TRAIN, FitSpec(epochs=1, seed=seed, flip=True))

    assert torch.equal(torch.rand(3), expected)
    assert torch.get_num_threads() == threads
    assert same(networks[0], networks[1])
    assert not same(networks[0], networks[2])


@pytest.mark.slow
def test_exit_without_weight_is_not_trained() -> None:
    """An exit with weight 0 gets no gradient."""
    network = untrained()
    train_seeded(network, TRAIN, FitSpec(epochs=1), exit_weights=[0.0, 1.0])
    head = network.get_submodule("exit_head_0")
    assert all(
        not parameter.grad.any() for parameter in head.parameters() if parameter.grad is not None
    )


def test_loss_with_a_teacher_by_hand() -> None:
    """The distillation loss has its hand-computed value."""
    student, taught = torch.tensor([[2.0, 0.0]]), torch.tensor([[0.0, 4.0]])
    teacher = _AsList(nn.Identity())
    (loss,) = fitting._compute_losses([student], taught, torch.tensor([0]), teacher, 0.0)
    p, q = (
        np.array([1, np.exp(1)]) / (1 + np.exp(1)),
        np.array([np.exp(0.5), 1]) / (1 + np.exp(0.5)),
    )
    expected = 0.3 * np.log(1 + np.exp(-2)) + 0.7 * 16 * (p * np.log(p / q)).sum()
    assert loss.item() == pytest.approx(expected, rel=1e-5)


class _AsList(nn.Module):
    """A network with one exit."""

    def __init__(self, network: nn.Module) -> None:
        super().__init__()
        self.network = network

    def forward(self, x: torch.Tensor) -> list[torch.Tensor]:
        """Anything -> a list of logits"""
        return [self.network(x)]


@pytest.mark.slow
def test_student_imitates_at_every_exit(monkeypatch: pytest.MonkeyPatch) -> None:
    """With distillation only, the student learns at both exits, even from wrong labels."""
    teacher = untrained()
    train_seeded(teacher, TRAIN, SPEC)
    before = copy.deepcopy(teacher)
    shuffled = Examples(
        images=TRAIN.images, labels=np.random.default_rng(0).permutation(TRAIN.labels)
    )
    student = untrained(seed=1)
    monkeypatch.setattr(fitting, "TEACHER_SHARE", 1.0)
    train_seeded(student, shuffled, SPEC, teacher=teacher)
    assert min(exit_accuracies(student, TEST)) > 0.9
    assert same(teacher, before)


def test_augmentation_moves_and_mirrors() -> None:
    """Images are shifted by at most the limit, and mirrored half of the time."""
    images = torch.zeros((400, 1, 9, 9), dtype=torch.uint8)
    images[:, 0, 4, 2] = 255
    with use_seed(0):
        rows, columns = fitting._shift(images, 1)[:, 0].nonzero(as_tuple=True)[1:]
    assert sorted(set(rows.tolist())) == [3, 4, 5]
    assert sorted(set(columns.tolist())) == [1, 2, 3]
    with use_seed(0):
        columns = fitting._mirror(images)[:, 0].nonzero(as_tuple=True)[2]
    assert sorted(set(columns.tolist())) == [2, 6]
    assert 150 < (columns == 6).sum() < 250


def test_impossible_training_is_refused() -> None:
    """Too few examples and a wrong number of exit weights are refused."""
    with pytest.raises(InvalidConfig, match="do not fill one batch"):
        train_seeded(untrained(), stripes(19, 0), SPEC)
    with pytest.raises(InvalidConfig, match="3 exit weights for 2 exits"):
        train_seeded(untrained(), TRAIN, SPEC, exit_weights=[1.0, 1.0, 1.0])
