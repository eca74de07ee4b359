"""Tests of tracing networks that behave differently in training."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.nn import functional

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.models.learn.exits import add_exits

IMAGE = torch.ones((1, 3, 8, 8))


class Dropping(nn.Module):
    """A network with functional dropout, or a branch, that depends on the mode."""

    def __init__(self, passed_by: str) -> None:
        super().__init__()
        self.passed_by = passed_by
        self.first, self.second, self.last = (
            nn.Conv2d(3, 4, 3),
            nn.Conv2d(4, 16, 3),
            nn.Linear(16, 3),
        )

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """float32 [N, 3, H, W] -> logits [N, 3]"""
        x = self.second(self.first(x).relu()).relu()
        if self.passed_by == "position":
            x = functional.dropout(x, 0.5, self.training)
        elif self.passed_by == "name":
            x = functional.dropout(x, p=0.5, training=self.training)
        elif self.training:
            x = x + torch.rand_like(x)
        logits: torch.Tensor = self.last(x.mean((2, 3)))
        return logits


@pytest.mark.parametrize("passed_by", ["position", "name"])
def test_functional_dropout_follows_the_mode(passed_by: str) -> None:
    """Functional dropout is active only in training mode."""
    network = Dropping(passed_by)
    with_exits = add_exits(network, IMAGE, count=1)
    assert network.training
    torch.manual_seed(0)
    with_exits.train()
    assert not torch.equal(with_exits(IMAGE)[-1], with_exits(IMAGE)[-1])
    with_exits.eval()
    torch.testing.assert_close(with_exits(IMAGE)[-1], network.eval()(IMAGE), rtol=0, atol=0)


def test_another_computation_in_training_is_refused() -> None:
    """A branch on `self.training` is refused, because tracing would fix it."""
    with pytest.raises(InvalidConfig, match=r"must not branch on self\.training"):
        add_exits(Dropping("branch"), IMAGE, count=1)
