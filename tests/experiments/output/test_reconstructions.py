"""Test of the image of reconstructed inputs."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from PIL import Image

from drlctl.experiments.output.reconstructions import write_reconstructions


@pytest.mark.long
@pytest.mark.parametrize("channels", [1, 3])
def test_it_has_a_row_per_cut(channels: int, tmp_path: Path) -> None:
    """The image has a row for each cut, and the same data gives the same bytes."""
    rng = np.random.default_rng(0)
    images = rng.integers(256, size=(3, 1, channels, 8, 8), dtype=np.uint8)
    cuts = [SimpleNamespace(cut=cut, nmse=0.5, guesses=images[:, 0] / 255) for cut in range(3)]
    privacy = {"one": cuts[:2], "two": cuts, "again": cuts[:2]}
    one, two, again = write_reconstructions(tmp_path / "profile.json", images, privacy)

    with Image.open(one) as short, Image.open(two) as tall:
        assert tall.width == short.width
        assert tall.height == pytest.approx(1.5 * short.height, abs=2)
    for suffix in (".png", ".pdf", ".svg"):
        assert again.with_suffix(suffix).read_bytes() == one.with_suffix(suffix).read_bytes()
