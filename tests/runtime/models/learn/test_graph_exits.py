"""Tests of adding exits to networks that torch.fx cannot trace."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import nn

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.models.graph.partition import stage
from drlctl.runtime.models.learn.exits import add_exits
from drlctl.runtime.models.learn.export import Untraceable, export_graph
from drlctl.runtime.models.learn.graph_exits import add_graph_exits, find_features
from drlctl.runtime.models.networks.pixels import PixelInput
from tests.runtime.models.graphs import run
from tests.runtime.models.small_networks import SIDE, stripes

pytestmark = pytest.mark.slow


class Patches(nn.Module):
    """A small vision transformer, whose forward pass checks the size of the picture, as those of other packages do."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Conv2d(1, 16, 4, 4)
        layer = nn.TransformerEncoderLayer(16, 2, 32, dropout=0.0, batch_first=True)
        self.encode = nn.TransformerEncoder(layer, 3, enable_nested_tensor=False)
        self.classify = nn.Linear(16, 3)

    def forward(self, image: torch.Tensor) -> torch.Tensor:
        """float32 [N, 1, H, W] -> logits [N, 3]"""
        if image.shape[2] != SIDE:
            raise ValueError(f"expected pictures with {SIDE} rows, got {image.shape[2]}")
        logits: torch.Tensor = self.classify(self.encode(self.embed(image).flatten(2).transpose(1, 2)).mean(1))
        return logits


def test_exits_of_a_transformer() -> None:
    """Two exits of a network that cannot be traced are better than chance, and the last exit is the network's."""
    torch.manual_seed(0)
    network, train, test = PixelInput(Patches()).eval(), stripes(120, 1), stripes(60, 2)
    example = torch.from_numpy(train.images[0])
    with pytest.raises(Untraceable):
        add_exits(network, example, count=2)
    model = add_graph_exits(export_graph(network, example), train, 2, 3)
    graph = stage(model, examples=[train.images[0]])
    assert len(graph.exit_ends) == 3
    answers = [[run(graph.extract(0, end, exit), [image])[0] for image in test.images] for exit, end in enumerate(graph.exit_ends)]
    with torch.no_grad():
        expected = network(torch.from_numpy(test.images[:, 0]))
    np.testing.assert_allclose(np.concatenate(answers[-1]), expected.numpy(), rtol=0, atol=1e-5)
    for early in answers[:-1]:
        assert (np.concatenate(early).argmax(1) == test.labels).mean() > 0.8


class Words(nn.Module):
    """A transformer for token ids with a padding mask."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(20, 16)
        layer = nn.TransformerEncoderLayer(16, 2, 32, dropout=0.0, batch_first=True)
        self.encode = nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)
        self.classify = nn.Linear(16, 2)

    def forward(self, ids: torch.Tensor, mask: torch.Tensor) -> torch.Tensor:
        """int64 [N, T] twice -> logits [N, 2]"""
        logits: torch.Tensor = self.classify(self.encode(self.embed(ids), src_key_padding_mask=mask == 0)[:, 0])
        return logits


def test_exits_of_a_network_with_a_mask() -> None:
    """The exit gets both inputs, and finds out whether a text has small or large ids."""
    torch.manual_seed(0)
    rng = np.random.default_rng(0)
    labels = rng.integers(0, 2, 80)
    ids = rng.integers(0, 10, (80, 1, 8)) + 10 * labels[:, None, None]
    words = Examples(images=ids, labels=labels, further=(np.ones_like(ids),))
    model = export_graph(Words().eval(), [torch.from_numpy(each) for each in words.inputs(0)], ("ids", "mask"))
    graph = stage(add_graph_exits(model, words, 1, 2), examples=words.inputs(0))
    early = [run(graph.extract(0, graph.exit_ends[0], 0), words.inputs(index))[0].argmax() for index in range(80)]
    assert (np.array(early) == labels).mean() > 0.9


def test_too_many_exits_are_refused() -> None:
    """The error has the number of places."""
    train = stripes(6, 1)
    model = export_graph(PixelInput(Patches()).eval(), torch.from_numpy(train.images[0]))
    places = len(find_features(model, train.inputs(0)))
    with pytest.raises(InvalidConfig, match=f"has places for 1..{places}"):
        add_graph_exits(model, train, places + 1, 3)
