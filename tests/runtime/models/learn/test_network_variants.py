"""Test of loading trained weights."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import torch
from torch import nn

from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.models.learn.network_variants import make_forms
from drlctl.runtime.models.spec.variant_names import DENSE
from drlctl.runtime.models.spec.zoo import FitSpec, ModelSpec
from tests.support.models.small_networks import SIDE, stripes


class RandomFeatures(nn.Module):
    """Fixed random features, which are not in the state dict, and a classifier."""

    def __init__(self) -> None:
        super().__init__()
        self.features: torch.Tensor
        self.register_buffer("features", torch.randn(SIDE * SIDE, 16) / SIDE, persistent=False)
        self.classify = nn.Sequential(nn.Linear(16, 8), nn.ReLU(), nn.Linear(8, 3))

    def forward(self, image: torch.Tensor) -> torch.Tensor:
        """float32 [N, 1, H, W] -> logits [N, 3]"""
        logits: torch.Tensor = self.classify(torch.cos(image.flatten(1) @ self.features))
        return logits


def test_kept_weights_meet_the_network_that_they_were_trained_in(tmp_path: Path) -> None:
    """Random constants of a network are the same when its weights are loaded."""
    train = stripes(60, 1)
    spec = ModelSpec(
        name="features",
        factory=f"{__name__}:RandomFeatures",
        arguments={},
        input=TensorSpec(shape=(1, 1, SIDE, SIDE), dtype="uint8"),
        variants=("fp32",),
        dataset="stripes",
        fit=FitSpec(epochs=1, seed=3),
        scale_pixels=True,
    )
    image = torch.from_numpy(train.images[0])
    predictions = []
    for _ in range(2):
        torch.rand(7)
        network = make_forms(spec, 3, train, tmp_path / "kept.safetensors", lambda *progress: None)[
            DENSE
        ]
        with torch.no_grad():
            predictions.append(np.asarray(network(image)[0]))
    np.testing.assert_array_equal(predictions[0], predictions[1])
