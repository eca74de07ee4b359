"""Tests of exporting networks to ONNX."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.models.learn.export import KeywordInputs, export_graph
from drlctl.runtime.models.networks.factories import make_network
from tests.support.models.graphs import run
from tests.support.models.stages import stage

IMAGE = torch.zeros((1, 4))


class Branching(nn.Module):
    """A network whose control flow depends on values."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x * 2 if x.sum() > 0 else x + 1


class Words(nn.Module):
    """A network that returns no tensor."""

    def forward(self, x: torch.Tensor) -> str:
        return "words"


class TwoInputs(nn.Module):
    """A network with two inputs and a nested answer with a number and equal shapes from several
    depths.
    """

    def __init__(self) -> None:
        super().__init__()
        self.embed, self.hide, self.classify = nn.Linear(4, 3), nn.Linear(3, 3), nn.Linear(3, 3)

    def forward(self, x: torch.Tensor, *, mask: torch.Tensor) -> dict[str, object]:
        first = torch.relu(self.embed(x) * mask)
        second = torch.relu(self.hide(first))
        return {
            "logits": self.classify(second),
            "hidden": (first, second),
            "loss": None,
            "count": 3,
        }


@pytest.mark.slow
def test_several_inputs_and_a_dictionary_have_names() -> None:
    """Keyword inputs and the entries of a dictionary are tensors with their names, and all of them
    are one prediction at every cut.
    """
    torch.manual_seed(0)
    network = TwoInputs()
    inputs = [IMAGE, torch.tensor([[1.0, 0.0, 1.0]])]
    model = export_graph(KeywordInputs(network, ["mask"]), inputs, ["x", "mask"])
    assert [value.name for value in model.graph.input] == ["x", "mask"]
    arrays = [each.numpy() for each in inputs]
    graph = stage(model, examples=arrays)
    assert graph.exit_outputs == (("logits", "hidden.0", "hidden.1"),)
    prediction = network(IMAGE, mask=inputs[1])
    for cut in range(1, graph.num_stages + 1):
        found = run(
            graph.extract(cut, graph.num_stages, 0), run(graph.extract(0, cut, None), arrays)
        )
        for tensor, expected in zip(
            found, (prediction["logits"], *prediction["hidden"]), strict=True
        ):
            np.testing.assert_allclose(tensor, expected.detach().numpy(), rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize(
    ("network", "message"),
    [
        (nn.Linear(5, 2), r"Linear fails on an input of float32\[1, 4\]: RuntimeError"),
        (Words(), "Words must return tensors, got str without any"),
        pytest.param(
            Branching(),
            "Branching cannot be exported to ONNX: .*no branches or loops that depend on values",
            marks=pytest.mark.slow,
        ),
    ],
    ids=["wrong shape", "wrong output", "control flow"],
)
def test_what_cannot_be_exported_is_refused(network: nn.Module, message: str) -> None:
    """The error for a network that cannot be exported is one line with the reason."""
    with pytest.raises(InvalidModel, match=message):
        export_graph(network, IMAGE)


@pytest.mark.parametrize(
    ("target", "message"),
    [
        ("linear", "must have the form package.module:factory, got 'linear'"),
        ("torch.nn:", "must have the form package.module:factory"),
        ("no_such_module:make", "cannot import 'no_such_module': ModuleNotFoundError"),
        (
            "some_networks:absent",
            "'absent' in module 'some_networks' must be a function or class, but it does not exist",
        ),
        ("some_networks:number", "but it is of type int"),
        ("some_networks:fails", "some_networks:fails raised RuntimeError: out of luck"),
        ("some_networks:words", r"must return a torch.nn.Module, got str"),
        ("broken_networks:make", "cannot import 'broken_networks': SyntaxError"),
    ],
)
def test_factories_that_do_not_work_are_refused(
    target: str, message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each failure of a factory has its own error message."""
    (tmp_path / "some_networks.py").write_text(
        "number = 3\ndef fails():\n    raise RuntimeError('out of luck')\ndef words():\n    return"
        " 'words'\n"
    )
    (tmp_path / "broken_networks.py").write_text("def make(:\n")
    monkeypatch.syspath_prepend(str(tmp_path))
    with pytest.raises(InvalidModel, match=message):
        make_network(target, {}, seed=0)


def test_weights_follow_the_seed() -> None:
    """Initial weights depend on the seed only, and the caller's random state stays the same."""
    torch.manual_seed(5)
    expected = torch.rand(3)
    torch.manual_seed(5)
    target, size = "torch.nn:Linear", {"in_features": 3, "out_features": 2}
    first, again, other = (make_network(target, size, seed) for seed in (1, 1, 2))
    torch.testing.assert_close(torch.rand(3), expected)
    assert torch.equal(first.get_parameter("weight"), again.get_parameter("weight"))
    assert not torch.equal(first.get_parameter("weight"), other.get_parameter("weight"))
