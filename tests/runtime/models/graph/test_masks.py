"""Tests of cutting networks with padding masks."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import nn

from drlctl.runtime.models.learn.export import export_graph
from tests.support.models.graphs import run
from tests.support.models.stages import stage


class MaskedSeries(nn.Module):
    """Attention over a series that ignores rows of zeros by minus infinity."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.ModuleList([nn.Linear(8, 8) for _ in range(3)])
        self.classify = nn.Linear(8, 4)

    def mask(self, x: torch.Tensor) -> torch.Tensor:
        """float32 [N, T, 8] -> 0 or minus infinity, [N, 1, T]"""
        return torch.where(x.abs().sum(2) > 0, 0.0, float("-inf"))[:, None]

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """float32 [N, T, 8] -> logits [N, 4]"""
        mask = self.mask(x)
        for layer in self.layers:
            x = x + torch.softmax(layer(x) @ x.transpose(1, 2) + mask, 2) @ x
        logits: torch.Tensor = self.classify(x.mean(1))
        return logits


class MaskedColumn(MaskedSeries):
    """The same with a mask in the first column, 1 for values and 0 for padding, as older text
    networks have it.
    """

    def mask(self, x: torch.Tensor) -> torch.Tensor:
        """float32 [N, T, 8] -> 0 or the smallest float32, [N, 1, T]"""
        return (1 - x[..., 0])[:, None] * torch.finfo(torch.float32).min


class MaskedTokens(nn.Module):
    """A transformer whose padding mask is made from the token ids."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(20, 8)
        layer = nn.TransformerEncoderLayer(8, 2, 16, batch_first=True)
        self.encode = nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)
        self.classify = nn.Linear(8, 4)

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        """int64 [N, T] -> logits [N, 4]"""
        logits: torch.Tensor = self.classify(
            self.encode(self.embed(ids), src_key_padding_mask=ids == 0).mean(1)
        )
        return logits


NETWORKS = {"series": MaskedSeries, "column": MaskedColumn, "tokens": MaskedTokens}


def _inputs(name: str) -> tuple[np.ndarray, np.ndarray]:
    """An input without padding, and the same one with padding."""
    rng = np.random.default_rng(0)
    whole = (
        rng.integers(1, 20, (1, 6))
        if name == "tokens"
        else rng.normal(size=(1, 6, 8)).astype(np.float32)
    )
    if name == "column":
        whole[..., 0] = 1

    padded = whole.copy()
    padded[:, 4:] = 0
    return whole, padded


@pytest.mark.long
@pytest.mark.parametrize("name", NETWORKS)
def test_masks_do_not_prevent_cuts(name: str) -> None:
    """Each layer is a place for a cut, whose tensors are finite with and without padding, and give
    the prediction of the whole network.
    """
    whole, padded = _inputs(name)
    torch.manual_seed(0)
    graph = stage(export_graph(NETWORKS[name](), torch.from_numpy(whole)), examples=[whole])
    assert graph.num_stages >= 4
    for example in (whole, padded):
        (expected,) = run(graph.model, [example])
        for cut in range(1, graph.num_stages + 1):
            sent = run(graph.extract(0, cut, None), [example])
            assert all(np.isfinite(tensor).all() for tensor in sent)
            (found,) = run(graph.extract(cut, graph.num_stages, 0), sent)
            np.testing.assert_allclose(found, expected, rtol=1e-5, atol=1e-6)
