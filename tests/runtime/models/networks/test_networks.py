"""Tests of the zoo's networks, in small sizes."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import NamedTuple

import numpy as np
import onnx
import pytest
import torch
from torch import nn

from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.models.graph.batch_axis import enable_batches
from drlctl.runtime.models.graph.cut_points import CutPoint, find_cuts
from drlctl.runtime.models.graph.match_stages import stage_like
from drlctl.runtime.models.graph.partition import find_cuts_after, stage_at
from drlctl.runtime.models.learn.export import export_graph
from drlctl.runtime.models.networks.blocks import scale_channels
from drlctl.runtime.models.networks.generator import generator
from drlctl.runtime.models.networks.lstm import lstm
from drlctl.runtime.models.networks.resnet import resnet
from drlctl.runtime.transport.codecs.raw import make_tensor_spec
from tests.support.models.graphs import assert_splits_transparently, run
from tests.support.models.stages import stage

pytestmark = pytest.mark.slow


class Exported(NamedTuple):
    """A network, an input, torch's outputs, and the exported graph."""

    network: nn.Module
    example: torch.Tensor
    expected: list[np.ndarray]
    model: onnx.ModelProto
    cuts: tuple[CutPoint, ...]


SMALL: dict[str, tuple[Callable[[], nn.Module], tuple[int, ...]]] = {
    "generator": (lambda: generator(channels=1, size=16, latent=8, width=0.25), (1, 8)),
    "lstm": (lambda: lstm(channels=1, size=8, width=0.125, chunks=3), (1, 1, 8, 8)),
    "resnet": (lambda: resnet(channels=3, blocks=1, width=0.5), (1, 3, 16, 16)),
}


def export(make: Callable[[], nn.Module], shape: tuple[int, ...]) -> Exported:
    """A network with random weights and normalisation statistics, exported."""
    with torch.random.fork_rng(devices=[]), torch.no_grad():
        torch.manual_seed(0)
        network = make().train()
        # With random statistics, so that folding them has an effect.
        network(torch.randn(8, *shape[1:]))
        example = torch.randn(shape)
        results = network.eval()(example)
    expected = [result.numpy() for result in (results if isinstance(results, list) else [results])]
    model = export_graph(network, example)
    return Exported(network, example, expected, model, find_cuts(model.graph))


@pytest.fixture(scope="module")
def exports() -> Callable[[str], Exported]:
    """Each network by name, exported at its first use."""
    return cache(lambda name: export(*SMALL[name]))


@pytest.fixture(
    params=[
        name if name == "resnet" else pytest.param(name, marks=pytest.mark.long)
        for name in sorted(SMALL)
    ]
)
def exported(request: pytest.FixtureRequest, exports: Callable[[str], Exported]) -> Exported:
    """Each network in turn."""
    return exports(request.param)


@pytest.fixture
def small_resnet(exports: Callable[[str], Exported]) -> Exported:
    """A network for tests that need only one."""
    return exports("resnet")


def test_every_cut_and_exit_splits_transparently(exported: Exported) -> None:
    """At every cut and exit, the two parts in ONNX Runtime give torch's output, up to 1e-5."""
    graph = stage_at(exported.model, exported.cuts)
    assert len(graph.exit_outputs) == len(exported.expected)
    assert_splits_transparently(graph, [exported.example.numpy()], exported.expected)


def test_chosen_stages_split_transparently(exported: Exported) -> None:
    """The automatically chosen stages give the same output as the whole network."""
    graph = stage(exported.model, max_stages=5)
    assert 2 <= graph.num_stages <= 5
    assert_splits_transparently(graph, [exported.example.numpy()], exported.expected)


def test_normalisations_are_folded(exported: Exported) -> None:
    """All batch normalisations are folded into convolutions."""
    assert "BatchNormalization" not in {node.op_type for node in exported.model.graph.node}


@pytest.mark.long
def test_lstm_cuts_carry_states_and_what_is_left(exports: Callable[[str], Exported]) -> None:
    """A cut in an LSTM contains the states of both layers and the remaining time steps."""
    exported = exports("lstm")
    hidden, rows = (1, 1, 8), 8
    middle = [sorted(spec.shape for spec in cut.specs) for cut in exported.cuts]
    assert sorted([hidden] * 4 + [(1, rows - 2, rows)]) in middle


def test_exits_are_at_rising_depth(small_resnet: Exported) -> None:
    """Each group of blocks ends with an exit, at a cut with a single tensor."""
    leaving = [cut for cut in small_resnet.cuts if cut.exits]
    assert [cut.exits for cut in leaving] == [(0,), (1,), (2,)]
    assert [cut.specs[0].shape for cut in leaving] == [(1, 8, 16, 16), (1, 16, 8, 8), (1, 32)]


def test_cuts_behind_named_submodules(small_resnet: Exported) -> None:
    """Cuts can be given by submodule, and the error for an unknown one lists them."""
    chosen = find_cuts_after(
        small_resnet.model.graph, small_resnet.cuts, ["stem", "groups.0", "groups.1", "groups.2"]
    )
    assert [cut.specs[0].shape for cut in chosen] == [
        (1, 3, 16, 16),
        (1, 8, 16, 16),
        (1, 8, 16, 16),
        (1, 16, 8, 8),
        (1, 32, 4, 4),
    ]
    graph = stage(small_resnet.model, after=["groups.0", "groups.1", "groups.2"])
    assert graph.exit_ends == (1, 2, 3)
    assert_splits_transparently(graph, [small_resnet.example.numpy()], small_resnet.expected)
    with pytest.raises(InvalidModel, match=r"'group.1'; use some of .*groups\.1"):
        stage(small_resnet.model, after=["group.1"])

    with pytest.raises(InvalidModel, match="after the previous cut"):
        stage(small_resnet.model, after=["groups.1", "groups.0"])
    with pytest.raises(InvalidModel, match=r"none is at exits \[0\]"):
        stage(small_resnet.model, after=["groups.1", "groups.2"])


class Shrunk(nn.Module):
    """A network after a resize."""

    def __init__(self, network: nn.Module) -> None:
        super().__init__()
        self.network = network

    def forward(self, image: torch.Tensor) -> torch.Tensor:
        smaller = nn.functional.interpolate(
            image, scale_factor=0.5, mode="bilinear", align_corners=False
        )
        return self.network(smaller)


@pytest.mark.long
def test_narrower_variant_is_staged_alike(small_resnet: Exported) -> None:
    """A narrower network with a resize gets the reference's cuts and exits."""
    reference = stage(small_resnet.model)
    for make in (
        lambda: resnet(channels=3, blocks=1, width=0.25),
        lambda: Shrunk(resnet(channels=3, blocks=1, width=0.5)),
    ):
        other = export(make, (1, 3, 16, 16))
        graph = stage_like(other.model, reference)
        assert graph.exit_ends == reference.exit_ends
        assert [len(cut) for cut in graph.cuts] == [len(cut) for cut in reference.cuts]
        assert_splits_transparently(graph, [other.example.numpy()], other.expected)


def test_scaled_widths() -> None:
    """Scaled widths are multiples of 8, and at most a tenth below the exact value."""
    assert [scale_channels(32, width) for width in (1.0, 0.5, 0.25, 0.1, 0.75)] == [
        32,
        16,
        8,
        8,
        24,
    ]
    assert scale_channels(20, 1.0) == 24


def test_generator_refuses_sizes_it_cannot_reach() -> None:
    """The generator refuses sizes that cannot be reached by doubling."""
    with pytest.raises(InvalidModel, match="got 20"):
        generator(size=20)


def test_whole_graph_is_the_network(exported: Exported) -> None:
    """The exported graph gives torch's output for all exits."""
    for got, expected in zip(
        run(exported.model, [exported.example.numpy()]), exported.expected, strict=True
    ):
        np.testing.assert_allclose(got, expected, rtol=0, atol=1e-5 * np.abs(expected).max())


def test_requests_can_be_computed_together(
    exported: Exported, request: pytest.FixtureRequest
) -> None:
    """The batch axis of every network except the LSTM can be made dynamic."""
    _, reason = enable_batches(
        exported.model,
        [make_tensor_spec(exported.example.numpy())],
        {
            value.name: len(value.type.tensor_type.shape.dim)
            for value in exported.model.graph.value_info
        },
    )
    assert bool(reason) == ("lstm" in request.node.name)
