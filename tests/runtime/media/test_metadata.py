"""Tests of removing the metadata of image files. Pillow is the judge."""

from __future__ import annotations

import io
from typing import Any

import numpy as np
import pytest
from PIL import ExifTags, Image, ImageOps, PngImagePlugin

from drlctl.runtime.errors import InvalidImage
from drlctl.runtime.media.images import read_image
from drlctl.runtime.media.metadata import strip_metadata

SECRET = b"ward 4, bed 11"
PIXELS = Image.fromarray(np.random.default_rng(0).integers(0, 255, (24, 40, 4), np.uint8))


def save(kind: str, mode: str = "RGB", orientation: int = 1, **options: Any) -> bytes:
    """A file with the secret in every place that its format has, and behind its end."""
    exif = Image.Exif()
    exif[ExifTags.Base.ImageDescription] = SECRET.decode()
    exif[ExifTags.Base.Orientation] = orientation
    texts = PngImagePlugin.PngInfo()
    texts.add_text("Author", SECRET.decode())
    texts.add(b"prVt", SECRET, after_idat=True)
    places = {"exif": exif, "xmp": SECRET, "comment": SECRET, "icc_profile": SECRET}

    file = io.BytesIO()
    PIXELS.convert(mode).save(file, kind, pnginfo=texts, **places | options)
    return file.getvalue() + SECRET


def show(content: bytes) -> bytes:
    return ImageOps.exif_transpose(Image.open(io.BytesIO(content))).convert("RGBA").tobytes()


@pytest.mark.parametrize("orientation", [1, 3, 6, 7])
@pytest.mark.parametrize(
    ("kind", "mode", "options"),
    [
        ("JPEG", "RGB", {}),
        ("JPEG", "L", {"progressive": True}),
        ("JPEG", "CMYK", {"restart_marker_blocks": 1}),
        ("JPEG", "RGB", {"keep_rgb": True}),
        ("MPO", "RGB", {"save_all": True, "append_images": [PIXELS.convert("RGB")]}),
        ("PNG", "RGBA", {}),
        ("PNG", "P", {"transparency": 3}),
        ("WEBP", "RGBA", {}),
        ("WEBP", "RGB", {"lossless": True}),
    ],
)
def test_common_formats_lose_only_their_metadata(
    kind: str, mode: str, options: dict[str, Any], orientation: int
) -> None:
    content = save(kind, mode, orientation, **options)
    stripped = strip_metadata(content, "RGB")
    assert SECRET not in stripped
    assert (stripped[:2], len(stripped)) == (content[:2], len(content))
    assert show(stripped) == show(content)


@pytest.mark.parametrize("mode", ["L", "RGB"])
@pytest.mark.parametrize("kind", ["AVIF", "BMP", "GIF", "PPM", "TIFF"])
def test_other_formats_keep_their_pixels(kind: str, mode: Any) -> None:
    content = save(kind, orientation=6)
    stripped = strip_metadata(content, mode)
    assert SECRET not in stripped
    assert np.array_equal(read_image(stripped, mode), read_image(content, mode))


def test_an_orientation_in_xmp_data_stays() -> None:
    content = save("JPEG", exif=b"", xmp=b'<x tiff:Orientation="6"/>' + SECRET)
    stripped = strip_metadata(content, "RGB")
    assert SECRET not in stripped
    assert read_image(stripped, "RGB").size == (24, 40)


def test_a_truncated_file_is_not_repaired() -> None:
    with pytest.raises(InvalidImage, match="truncated"):
        strip_metadata(save("JPEG")[:-200], "RGB")
