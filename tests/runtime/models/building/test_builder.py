"""Tests of the checks before training, and of unusual networks."""

from __future__ import annotations

from pathlib import Path

import msgspec
import numpy as np
import pytest
import torch
from torch import nn

from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.models.added.training_spec import make_spec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.building.builder import stage_as_specified
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.zoo import FitSpec, ModelSpec
from tests.support.models.dataset_writers import write_folder
from tests.support.models.graphs import SHAPE, chain_of_blocks
from tests.support.models.small_networks import stripes

SPEC = ModelSpec(
    name="own",
    factory=f"{__name__}:Noisy",
    arguments={},
    input=TensorSpec(shape=SHAPE, dtype="float32"),
    variants=("fp32",),
)


class Noisy(nn.Module):
    """A classifier with random numbers in its forward pass."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.last = nn.Conv2d(1, 4, 3), nn.Linear(4, 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """float32 [N, 1, H, W] -> logits [N, 3]"""
        logits: torch.Tensor = self.last((self.first(x) * torch.randn(1, 1, 1, 1)).mean((2, 3)))
        return logits


class Codebook(nn.Module):
    """A network whose smallest cut has indices into a table of five rows."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.book, self.last = nn.Conv2d(1, 5, 3), nn.Embedding(5, 4), nn.Linear(4, 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """float32 [N, 1, H, W] -> float32 [N, 3]"""
        result: torch.Tensor = self.last(self.book(self.first(x).argmax(1)).mean((1, 2)))
        return result


def test_more_exits_than_stages_are_allowed_make_more_stages() -> None:
    """A network with ten exits has at least ten stages."""
    model = chain_of_blocks(10, exits=tuple(range(1, 10)))
    graph = stage_as_specified(SPEC, model, [np.zeros(SHAPE, np.float32)])
    assert len(graph.exit_ends) == graph.num_stages == 10


@pytest.mark.slow
def test_what_cannot_be_staged_is_not_trained(tmp_path: Path) -> None:
    """A network that cannot be split is refused before training."""
    part, data = stripes(300, 1), tmp_path / "stripes"
    data.mkdir()
    write_folder(data, "train", part.images[:, 0, 0], part.labels.astype(np.uint8))
    spec = msgspec.structs.replace(
        make_spec(SPEC.factory, ModelOptions(data=str(data), name="own")), fit=FitSpec(epochs=1)
    )
    phases: list[str] = []
    with pytest.raises(InvalidModel, match="draw them once, in its constructor"):
        build_spec(spec, tmp_path / "cache", lambda phase, share: phases.append(phase))
    assert phases == []


@pytest.mark.slow
def test_a_network_of_indices_is_built(tmp_path: Path) -> None:
    """A network with integer indices at a cut can be built."""
    spec = msgspec.structs.replace(
        SPEC, factory=f"{__name__}:Codebook", input=TensorSpec(shape=(1, 1, 6, 6), dtype="float32")
    )
    info = load_manifest(build_spec(spec, tmp_path)).variants["fp32"]
    assert any(tensor.dtype == "int64" for cut in info.cuts for tensor in cut)
