"""The short way for plain JPEG files gives what Pillow's own gives, which reads every file that is
named by its path.
"""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from PIL import Image

from drlctl.runtime.errors import InvalidImage
from drlctl.runtime.media.images import Frame, read_header, read_image
from drlctl.runtime.media.plain_jpeg import read_plain_size

FRAME = Frame(16, 16)


def jpeg(width: int = 40, height: int = 24, mode: str = "RGB", **options: Any) -> bytes:
    content = io.BytesIO()
    Image.fromarray(
        np.random.default_rng(0).integers(0, 256, (height, width, 3), np.uint8)
    ).convert(mode).save(content, "jpeg", **options)
    return content.getvalue()


def turned() -> Image.Exif:
    exif = Image.Exif()
    exif[0x0112] = 6
    return exif


@pytest.mark.parametrize(
    ("content", "size"),
    [
        *((jpeg(side, side + 1), (side, side + 1)) for side in (1, 33, 63, 64, 65, 200)),
        (jpeg(progressive=True, subsampling=0, comment="a", restart_marker_rows=1), (40, 24)),
        (jpeg(mode="L"), None),
        (jpeg(mode="CMYK"), None),
        (jpeg(keep_rgb=True), None),
        (jpeg(exif=turned()), None),
    ],
    ids=lambda value: "" if isinstance(value, bytes) else str(value),
)
def test_the_pixels_are_those_of_pillow(
    content: bytes, size: tuple[int, int] | None, tmp_path: Path
) -> None:
    (file := tmp_path / "a.jpg").write_bytes(content)
    assert read_plain_size(content) == size
    assert read_header(content) == read_header(file)
    assert (
        read_image(memoryview(content), "RGB", FRAME).tobytes()
        == read_image(file, "RGB", FRAME).tobytes()
    )


@pytest.mark.slow
@given(st.dictionaries(st.integers(0, 700), st.integers(0, 255), max_size=3), st.integers(0, 3000))
def test_a_damaged_file_is_refused_or_has_the_size_that_pillow_reads(
    changes: dict[int, int], length: int
) -> None:
    content = bytes(changes.get(index, byte) for index, byte in enumerate(jpeg()))[:length]
    try:
        image = read_image(content, "RGB", FRAME, max_pixels=100_000)
    except InvalidImage:
        return
    assert image.size == (16, 16)
    if (size := read_plain_size(content)) is not None:
        assert Image.open(io.BytesIO(content)).size == size


def test_the_limit_of_pixels_holds() -> None:
    with pytest.raises(InvalidImage, match="40x24 pixels"):
        read_image(jpeg(), "RGB", FRAME, max_pixels=959)
