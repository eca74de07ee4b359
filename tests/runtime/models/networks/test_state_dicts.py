"""Tests of weights from the checkpoints of other training programs."""

from __future__ import annotations

from collections import OrderedDict
from pathlib import Path

import pytest
import torch
from safetensors.torch import load as load_state
from torch import nn

from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.models.networks.state_dicts import as_safetensors, match_state_names


def network(name: str = "body") -> nn.Module:
    return nn.Sequential(OrderedDict({name: nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 3))}))


def load(checkpoint: object, target: nn.Module, folder: Path) -> None:
    torch.save(checkpoint, folder / "net.pt")
    target.load_state_dict(match_state_names(target, load_state(as_safetensors(folder / "net.pt"))))


@pytest.mark.parametrize(
    ("own", "saved"),
    [
        ("body", "_orig_mod.body"),
        ("body", "module._orig_mod.body"),
        ("body", "_orig_mod.module.body"),
        ("body", "body._orig_mod"),
        ("body", "body.module"),
        ("body", "model.body"),
        ("body", "model._orig_mod.body"),
        ("model", "model"),
        ("model", "model.model"),
        ("module", "module"),
        ("module", "module.module"),
    ],
)
def test_names_of_wrappers_are_removed(own: str, saved: str, tmp_path: Path) -> None:
    """DataParallel, torch.compile and Lightning add to the names.

    A layer may have the same name as they add.
    """
    source = network(own)
    target = network(own)
    load(
        {
            "state_dict": {
                saved + name.removeprefix(own): value for name, value in source.state_dict().items()
            }
        },
        target,
        tmp_path,
    )
    assert torch.equal(target(torch.ones(3)), source(torch.ones(3)))


@pytest.mark.parametrize("other", ["teacher.body.0.bias", "module.body.0.bias"])
def test_no_tensor_is_dropped(other: str, tmp_path: Path) -> None:
    with pytest.raises(RuntimeError, match=other):
        load(network().state_dict() | {other: torch.ones(3)}, network(), tmp_path)


@pytest.mark.parametrize(
    ("plain", "averaged"),
    [("model", "ema"), ("model", "model_ema"), ("state_dict", "state_dict_ema")],
)
def test_the_user_chooses_between_two_sets_of_weights(
    plain: str, averaged: str, tmp_path: Path
) -> None:
    state = network().state_dict()
    load({plain: state, averaged: None}, network(), tmp_path)
    with pytest.raises(InvalidModel, match=f"got '{plain}' and '{averaged}'"):
        load({plain: state, averaged: state}, network(), tmp_path)
