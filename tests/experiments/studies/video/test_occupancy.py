"""Tests of networks that classify each cell of an image."""

from __future__ import annotations

from pathlib import Path

import msgspec
import numpy as np
import pytest
import torch

from drlctl.experiments.studies.video.occupancy import FIT, cell_spec, train_cells
from drlctl.runtime.errors import InvalidDataset, InvalidModel
from drlctl.runtime.models.networks.cells import cell_network
from drlctl.runtime.models.networks.pixels import PixelInput

STRIDE = 8
SPEC = msgspec.structs.replace(FIT, epochs=15, batch_size=4)


def bright_cells(num_pictures: int, seed: int) -> tuple[np.ndarray, np.ndarray]:
    """Noise images that are brighter in occupied cells, uint8 [N, 3, 24, 32], and their labels, bool [N, 3, 4]."""
    rng = np.random.default_rng(seed)
    occupied = rng.random((num_pictures, 3, 4)) < 0.3
    bright = occupied.repeat(STRIDE, axis=1).repeat(STRIDE, axis=2)[:, None] * 120
    return (rng.integers(40, 100, (num_pictures, 3, 24, 32)) + bright).astype(np.uint8), occupied


@pytest.mark.slow
def test_cells_are_learnt_and_found_again(tmp_path: Path) -> None:
    """A trained network finds occupied cells in new images, and the same training is not repeated."""
    images, occupied = bright_cells(16, seed=1)
    shares: list[float] = []
    weights = train_cells(images, occupied, fit=SPEC, cache=tmp_path, progress=shares.append)
    assert shares[-1] == 1.0
    network = PixelInput(cell_network(stride=STRIDE, weights=str(weights))).eval()
    fresh, expected = bright_cells(12, seed=2)
    with torch.no_grad():
        logits = network(torch.from_numpy(fresh))
    assert isinstance(logits, torch.Tensor)
    assert ((logits[:, 1] > logits[:, 0]).numpy() == expected).mean() > 0.95
    shares.clear()
    assert train_cells(images, occupied, fit=SPEC, cache=tmp_path, progress=shares.append) == weights
    assert shares == []
    assert train_cells(images, ~occupied, fit=msgspec.structs.replace(SPEC, epochs=1), cache=tmp_path) != weights


@pytest.mark.parametrize("stride", [2, 16, 64])
def test_there_is_an_answer_for_every_cell(stride: int) -> None:
    """The output has a value for each cell, for any size that is a multiple of a cell."""
    network = cell_network(stride=stride, width=0.5)
    assert network(torch.zeros(1, 3, 2 * stride, 3 * stride)).shape == (1, 2, 2, 3)


@pytest.mark.parametrize("stride", [0, 1, 3, 128])
def test_other_strides_are_refused(stride: int) -> None:
    """Strides that are no power of two are refused."""
    with pytest.raises(InvalidModel, match="pixels a side"):
        cell_network(stride=stride)


@pytest.mark.slow
def test_a_file_without_the_weights_is_refused(tmp_path: Path) -> None:
    """A file without matching weights is refused."""
    images, occupied = bright_cells(4, seed=1)
    weights = train_cells(images, occupied, fit=msgspec.structs.replace(SPEC, epochs=1), cache=tmp_path)
    (tmp_path / "garbage").write_bytes(b"garbage")
    for path, stride in ((tmp_path / "garbage", STRIDE), (weights, 16), (tmp_path / "nothing", STRIDE)):
        with pytest.raises(InvalidModel, match="does not have the weights"):
            cell_network(stride=stride, weights=str(path))


def test_grids_that_do_not_tile_are_refused(tmp_path: Path) -> None:
    """Labels must divide the images into square cells."""
    images, occupied = bright_cells(4, seed=1)
    for grids in (occupied[:, :2], occupied[:, :, :3], occupied[:3]):
        with pytest.raises(InvalidDataset, match="must tile"):
            train_cells(images, grids, fit=SPEC, cache=tmp_path)


def test_other_weights_are_another_model(tmp_path: Path) -> None:
    """Other weights give another specification."""
    path = tmp_path / "w"
    path.write_bytes(b"one")
    one = cell_spec("cells", path, STRIDE, (3, 24, 32))
    path.write_bytes(b"other")
    assert cell_spec("cells", path, STRIDE, (3, 24, 32)) != one
    assert one.input.shape == (1, 3, 24, 32)
