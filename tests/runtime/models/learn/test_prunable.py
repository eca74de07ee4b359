"""Test of refusing networks that cannot be pruned."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.models.learn.network_variants import check_forms
from drlctl.runtime.models.learn.trained_network import make_untrained_network
from drlctl.runtime.models.spec.zoo import FitSpec, ModelSpec
from tests.support.models.small_networks import SIDE, image


class PixelSum(nn.Module):
    """A classifier of pixels plus a layer's output, whose width must remain that of the pixels."""

    def __init__(self) -> None:
        super().__init__()
        self.hide, self.classify = nn.Linear(SIDE * SIDE, SIDE * SIDE), nn.Linear(SIDE * SIDE, 3)

    def forward(self, image: torch.Tensor) -> torch.Tensor:
        """float32 [N, 1, H, W] -> logits [N, 3]"""
        pixels = image.flatten(1)
        logits: torch.Tensor = self.classify(pixels + self.hide(pixels))
        return logits


def test_a_network_that_cannot_be_pruned_is_refused() -> None:
    """An untrained network is enough to find out."""
    spec = ModelSpec(
        name="sum",
        factory=f"{__name__}:PixelSum",
        arguments={},
        input=TensorSpec(shape=(1, 1, SIDE, SIDE), dtype="uint8"),
        variants=("fp32", "pruned"),
        dataset="stripes",
        fit=FitSpec(epochs=1),
        scale_pixels=True,
    )
    network = make_untrained_network(spec, 3, [image().numpy()])
    with pytest.raises(InvalidConfig, match="cannot be pruned: RuntimeError"):
        check_forms(spec, network, image())
