"""Tests of converting drawings to the input of a model for digits."""

from __future__ import annotations

import tracemalloc
from pathlib import Path

import numpy as np
import pytest
from PIL import Image, ImageDraw

from drlctl.client.images import load_drawing
from drlctl.runtime.errors import InvalidImage, InvalidTensor
from drlctl.runtime.media.images import PIXEL_BYTES
from drlctl.runtime.messages import TensorSpec

SPEC = TensorSpec(shape=(1, 1, 64, 64), dtype="uint8")


def save_stroke(path: Path, paper: str, ink: str, mode: str = "RGB") -> Path:
    """A vertical stroke, 20 wide and 80 high, in a 200 x 120 image."""
    image = Image.new(mode, (200, 120), paper)
    ImageDraw.Draw(image).rectangle((90, 20, 109, 99), fill=ink)
    image.save(path)
    return path


def test_drawings_are_bright_on_dark(tmp_path: Path) -> None:
    """Black on white and white on black give the same tensor."""
    dark = load_drawing(save_stroke(tmp_path / "dark.png", "white", "black"), SPEC)
    bright = load_drawing(save_stroke(tmp_path / "bright.png", "black", "white"), SPEC)
    np.testing.assert_array_equal(dark, bright)
    assert dark.shape == (1, 1, 64, 64)
    assert dark.dtype == np.uint8
    assert dark[0, 0, 32, 32] > 200
    assert dark[0, 0, 32, 2] < 10


def test_the_shape_is_kept(tmp_path: Path) -> None:
    """Cropping keeps the drawing's aspect ratio, and smoothing its place."""
    tensor = load_drawing(save_stroke(tmp_path / "x.png", "white", "black"), SPEC)[0, 0]
    rows, columns = np.nonzero(tensor > 127)
    assert (rows.min(), rows.max()) == (0, 63)
    assert columns.max() - columns.min() + 1 == pytest.approx(16, abs=1)


def test_transparent_parts_are_paper(tmp_path: Path) -> None:
    """Transparent pixels count as white background."""
    image = Image.new("RGBA", (200, 120), (0, 0, 0, 0))
    ImageDraw.Draw(image).rectangle((90, 20, 109, 99), fill="black")
    image.save(tmp_path / "clear.png")
    np.testing.assert_array_equal(
        load_drawing(tmp_path / "clear.png", SPEC),
        load_drawing(save_stroke(tmp_path / "x.png", "white", "black"), SPEC),
    )


@pytest.mark.parametrize("mode", ["1", "L", "P", "RGB", "CMYK", "I;16"])
def test_every_kind_of_image(tmp_path: Path, mode: str) -> None:
    """Images can be black and white, grey, palette, colour, or with 16 bits."""
    grey = Image.open(save_stroke(tmp_path / "x.png", "white", "black", "L"))
    path = tmp_path / "y.tiff"
    (
        Image.fromarray(np.asarray(grey).astype(np.uint16) * 257)
        if mode == "I;16"
        else grey.convert(mode)
    ).save(path)
    assert load_drawing(path, SPEC)[0, 0, 32, 32] > 200


def test_an_empty_sheet_is_an_image(tmp_path: Path) -> None:
    """An empty image is accepted."""
    Image.new("L", (50, 30), 255).save(tmp_path / "x.png")
    assert load_drawing(tmp_path / "x.png", SPEC).max() == 0


@pytest.mark.parametrize("content", [b"", b"not an image", b"\x89PNG\r\n\x1a\n" + b"\0" * 40])
def test_what_is_not_an_image_is_refused(tmp_path: Path, content: bytes) -> None:
    """A file that is no image raises an error that names it."""
    (tmp_path / "x.png").write_bytes(content)
    with pytest.raises(InvalidImage, match=r"x\.png"):
        load_drawing(tmp_path / "x.png", SPEC)


def test_a_torn_image_is_refused(tmp_path: Path) -> None:
    """A truncated image is refused."""
    rng = np.random.default_rng(0)
    Image.fromarray(rng.integers(0, 255, (64, 64), dtype=np.uint8)).save(tmp_path / "x.png")
    data = (tmp_path / "x.png").read_bytes()
    (tmp_path / "x.png").write_bytes(data[: len(data) // 2])
    with pytest.raises(InvalidImage, match=r"x\.png"):
        load_drawing(tmp_path / "x.png", SPEC)


@pytest.mark.slow
def test_a_huge_image_is_refused_before_it_is_decoded(tmp_path: Path) -> None:
    """An image with too many pixels is refused before it is decoded."""
    Image.new("1", (20_000, 20_000)).save(tmp_path / "x.png")
    with pytest.raises(InvalidImage, match="pixels"):
        load_drawing(tmp_path / "x.png", SPEC)


def test_a_model_of_another_input_is_named(tmp_path: Path) -> None:
    """A model that does not take one grey channel is refused, and the error has its input shape."""
    spec = TensorSpec(shape=(1, 3, 32, 32), dtype="float32")
    with pytest.raises(InvalidTensor, match=r"float32\[1, 3, 32, 32\]"):
        load_drawing(save_stroke(tmp_path / "x.png", "white", "black"), spec)


def test_a_drawing_full_of_ink_needs_no_more_memory_than_was_checked() -> None:
    drawing = Image.fromarray(np.pad(np.full((498, 498), 255, np.uint8), 1))
    tracemalloc.start()
    load_drawing(drawing, TensorSpec(dtype="uint8", shape=(1, 1, 8, 8)))
    peak_bytes = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak_bytes < PIXEL_BYTES * 500**2
