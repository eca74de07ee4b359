"""Test of the image of reconstructed inputs."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from drlctl.experiments.output.reconstructions import write_reconstructions


@pytest.mark.long
@pytest.mark.parametrize("channels", [1, 3])
def test_it_has_a_row_per_cut(channels: int, tmp_path: Path) -> None:
    """The image has a row for each cut, and the same data gives the same bytes."""
    originals = np.random.default_rng(0).random((3, channels, 8, 8))
    write_reconstructions(tmp_path / "one", originals, [("cut 1", originals)])
    write_reconstructions(tmp_path / "two", originals, [("cut 1", originals), ("cut 2", originals)])
    with Image.open(tmp_path / "one.png") as one, Image.open(tmp_path / "two.png") as two:
        sizes = [one.size, two.size]
    assert sizes[0][0] == sizes[1][0]
    assert sizes[1][1] == pytest.approx(1.5 * sizes[0][1], abs=2)
    write_reconstructions(tmp_path / "again", originals, [("cut 1", originals)])
    for kind in ("png", "pdf", "svg"):
        assert (tmp_path / f"again.{kind}").read_bytes() == (tmp_path / f"one.{kind}").read_bytes()
