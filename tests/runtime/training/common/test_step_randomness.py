"""Random numbers of a training step depend only on seed and step, and the caller's generator is
unchanged.
"""

from __future__ import annotations

import pytest
import torch

from drlctl.runtime.models.learn.train import use_seed
from drlctl.runtime.training.common.minibatches import derive_step_seed, seed_step_randomness


@pytest.mark.parametrize(("seed", "step"), [(0, 0), (0, 1), (7, 123456), (2**31, 5)])
def test_numbers_are_those_of_a_seeded_torch(seed: int, step: int) -> None:
    """Dropout, normal and integer draws equal those after `torch.manual_seed`, on one thread."""

    def draw() -> list[torch.Tensor]:
        return [torch.nn.functional.dropout(torch.ones(50)), torch.randn(9), torch.randperm(20)]

    with seed_step_randomness(seed, step):
        drawn = draw()
        assert torch.get_num_threads() == 1
    with use_seed(derive_step_seed(seed, step)):
        assert all(torch.equal(one, other) for one, other in zip(drawn, draw(), strict=True))


def test_the_callers_generator_goes_on_where_it_was() -> None:
    """The number of threads is also restored, even after an error."""

    def draw_and_fail() -> None:
        torch.rand(100)
        raise ZeroDivisionError

    torch.manual_seed(3)
    threads, expected = torch.get_num_threads(), (torch.rand(4), torch.rand(4))
    torch.manual_seed(3)
    first = torch.rand(4)
    with pytest.raises(ZeroDivisionError), seed_step_randomness(1, 2):
        draw_and_fail()
    assert torch.equal(torch.stack([first, torch.rand(4)]), torch.stack(expected))
    assert torch.get_num_threads() == threads
