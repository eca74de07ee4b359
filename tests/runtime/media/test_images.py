"""Tests of reading image files."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import ExifTags, Image, ImageDraw
from scipy import ndimage

from drlctl.runtime.errors import InvalidImage, OutOfMemory
from drlctl.runtime.media.images import (
    MAX_PIXELS,
    Frame,
    ImageFiles,
    ImageSpec,
    are_grey,
    read_header,
    read_image,
)
from drlctl.runtime.models.datasets import load_dataset

ORIENTATION = 0x0112
STORED_AS = {
    1: None,
    2: Image.Transpose.FLIP_LEFT_RIGHT,
    3: Image.Transpose.ROTATE_180,
    4: Image.Transpose.FLIP_TOP_BOTTOM,
    5: Image.Transpose.TRANSPOSE,
    6: Image.Transpose.ROTATE_90,
    7: Image.Transpose.TRANSVERSE,
    8: Image.Transpose.ROTATE_270,
}
"""EXIF orientation -> the rotation of the stored image. Source: Exif 2.32, tag Orientation."""


def exif(orientation: int) -> Image.Exif:
    tags = Image.Exif()
    tags[ORIENTATION] = orientation
    return tags


@pytest.mark.slow
@pytest.mark.parametrize("orientation", STORED_AS)
@pytest.mark.parametrize("suffix", ["png", "tiff", "webp"])
def test_images_stand_as_their_orientation_says(
    tmp_path: Path, suffix: str, orientation: int
) -> None:
    """Images are rotated as their EXIF orientation says."""
    upright = Image.fromarray(np.arange(12 * 8 * 3, dtype=np.uint8).reshape(12, 8, 3))
    turn = STORED_AS[orientation]
    stored = upright if turn is None else upright.transpose(turn)
    options = {"lossless": True} if suffix == "webp" else {}
    stored.save(tmp_path / f"x.{suffix}", exif=exif(orientation), **options)
    np.testing.assert_array_equal(read_image(tmp_path / f"x.{suffix}", "RGB"), upright)


def test_a_data_set_of_photographs_stands_upright(tmp_path: Path) -> None:
    """Images in data sets are rotated in the same way."""
    upright = Image.fromarray(np.repeat(np.uint8([[255], [0]]), 8, axis=0).repeat(16, axis=1))
    for name in ("a", "b"):
        (tmp_path / name).mkdir()
        for index in range(12):
            upright.transpose(Image.Transpose.ROTATE_90).save(
                tmp_path / name / f"{index}.jpg", exif=exif(6), quality=95
            )
    (image,) = load_dataset(tmp_path).splits["train"].images[0, 0]
    assert image[:7].min() > 250
    assert image[9:].max() < 5


def test_damaged_metadata_spoil_no_image(tmp_path: Path) -> None:
    """An image with damaged metadata is read without rotation."""
    image = Image.fromarray(np.arange(12 * 8, dtype=np.uint8).reshape(12, 8))
    image.save(tmp_path / "x.png", exif=b"Exif\0\0MM\0*\0\0\0\x08\xff\xff\x01")
    np.testing.assert_array_equal(read_image(tmp_path / "x.png", "L"), image)


@pytest.mark.parametrize("mode", ["RGBA", "LA", "P", "L", "RGB"])
def test_transparent_parts_are_white(tmp_path: Path, mode: str) -> None:
    """Transparent pixels become white."""
    drawn = Image.new("RGBA", (16, 16), (0, 0, 0, 0))
    ImageDraw.Draw(drawn).rectangle((4, 4, 11, 11), fill=(0, 0, 0, 255))
    if mode in {"RGBA", "LA"}:
        drawn.convert(mode).save(tmp_path / "x.png")
    else:
        opaque = Image.new("L", (16, 16), 7)
        ImageDraw.Draw(opaque).rectangle((4, 4, 11, 11), fill=0)
        kept = opaque.convert("RGB") if mode == "RGB" else opaque
        if mode == "P":
            kept = opaque.convert("P")
        kept.save(tmp_path / "x.png", transparency=(7, 7, 7) if mode == "RGB" else 7)

    image = np.asarray(read_image(tmp_path / "x.png", "L"))
    assert (image[4:12, 4:12] == 0).all()
    assert image.sum() == 255 * (16 * 16 - 8 * 8)


@pytest.mark.parametrize(
    ("mode", "grey"), [("1", True), ("L", True), ("LA", True), ("RGB", False), ("RGBA", False)]
)
def test_grey_images_are_known_by_their_headers(tmp_path: Path, mode: str, *, grey: bool) -> None:
    """Images count as grey only if none of them has colours."""
    for name, each in (("x", mode), ("y", "L")):
        Image.new(each, (4, 4)).save(tmp_path / f"{name}.png")
    assert are_grey([tmp_path / "x.png", tmp_path / "y.png"]) is grey


@pytest.mark.slow
def test_an_image_that_unpacks_to_too_much_is_refused_by_its_header(tmp_path: Path) -> None:
    """An image with too many pixels is refused before it is decoded."""
    Image.new("1", (MAX_PIXELS // 1000 + 1, 1000)).save(tmp_path / "x.png")
    with pytest.raises(InvalidImage, match=f"at most {MAX_PIXELS}"):
        read_image(tmp_path / "x.png", "L")


def test_deep_images_are_not_clipped(tmp_path: Path) -> None:
    """16-bit images keep their range of shades, and floating-point images are refused."""
    shades = np.tile(np.linspace(0, 65535, 64).astype(np.uint16), (64, 1))
    Image.fromarray(shades).save(tmp_path / "deep.png")
    np.testing.assert_allclose(
        np.asarray(read_image(tmp_path / "deep.png", "L")).astype(int), shades // 256, atol=1
    )
    Image.fromarray(shades.astype(np.float32)).save(tmp_path / "floats.tiff")
    with pytest.raises(InvalidImage, match="save it with 8 or 16 bits"):
        read_image(tmp_path / "floats.tiff", "L")


# ---------------------------------------------------------------- files in memory


def jpeg(width: int, height: int) -> bytes:
    """A horizontal ramp from black to white."""
    content = io.BytesIO()
    Image.fromarray(np.tile(np.linspace(0, 255, width).astype(np.uint8), (height, 1))).save(
        content, "JPEG", quality=95
    )
    return content.getvalue()


def test_files_are_decoded_when_they_are_read() -> None:
    """Files in memory behave like an array of images."""
    images = ImageFiles([jpeg(80, 40), jpeg(30, 30), b"no image"], 3, Frame(20, 20))
    assert (len(images), images.shape) == (3, (3, 1, 3, 20, 20))
    assert images[1].shape == (1, 3, 20, 20)
    chosen = images[np.array([1, 0])]
    np.testing.assert_array_equal(np.asarray(chosen)[1], images[0])
    with pytest.raises(InvalidImage, match="8 bytes"):
        images[2]


@pytest.mark.parametrize(
    ("spec", "placed"),
    [
        (ImageSpec(), (128, 64, -32, 0)),
        (ImageSpec(resize=67), (134, 67, -35, -2)),
        (ImageSpec(resize=67, rounding="down"), (134, 67, -35, -1)),
        (ImageSpec(fit="stretch"), (64, 64, 0, 0)),
        (ImageSpec(fit="letterbox"), (64, 32, 0, 16)),
        (ImageSpec(fit="pad"), (64, 32, 0, 0)),
    ],
)
def test_images_are_placed_as_computed_by_hand(
    spec: ImageSpec, placed: tuple[int, int, int, int]
) -> None:
    """The result is that of resizing the whole image of 200 x 100 pixels and pasting it there.

    Its corners can be found again.
    """
    image = Image.fromarray(np.random.default_rng(0).integers(0, 256, (100, 200, 3), np.uint8))
    frame = Frame(64, 64, spec)
    width, height, left, top = placed
    expected = Image.new("RGB", (64, 64), (114,) * 3)
    expected.paste(image.resize((width, height), Image.Resampling.BILINEAR), (left, top))
    assert frame.place(200, 100) == placed
    np.testing.assert_allclose(np.int64(frame.fit(image)), np.int64(expected), atol=1)
    inside = np.array([[left + width / 4, top + height / 2, left + width, top + 2 * height]])
    np.testing.assert_allclose(frame.to_image(inside, 200, 100), [[50, 50, 200, 100]])


def test_opencv_interpolates_between_neighbours_only() -> None:
    """Of eight pixels, the two results lie between the second and third, and between the sixth and
    seventh.
    """
    row = Image.fromarray(np.uint8([[255, 10, 20, 255, 255, 40, 61, 255]]))
    assert np.asarray(
        Frame(1, 2, ImageSpec(fit="stretch", interpolation="opencv")).fit(row)
    ).tolist() == [[15, 51]]


@pytest.mark.parametrize(("size", "resized"), [((333, 500), (256, 384)), ((500, 333), (384, 256))])
def test_a_crop_has_the_values_of_the_whole_resized_image(
    size: tuple[int, int], resized: tuple[int, int]
) -> None:
    image = Image.fromarray(np.random.default_rng(0).integers(0, 256, size[::-1], dtype=np.uint8))
    left, top = ((side - 224) // 2 for side in resized)
    expected = image.resize(resized, Image.Resampling.BICUBIC).crop(
        (left, top, left + 224, top + 224)
    )
    assert np.array_equal(
        Frame(224, 224, ImageSpec(resize=256, interpolation="bicubic")).fit(image), expected
    )


@pytest.mark.parametrize("size", [(100, 75), (192, 180), (64, 60), (31, 90)])
@pytest.mark.parametrize("fit", ["letterbox", "crop"])
def test_a_cameras_frame_gets_opencvs_values_in_each_channel(
    fit: str, size: tuple[int, int]
) -> None:
    """The sizes have several bands of rows, a factor of exactly 3, none, and an enlargement."""
    pixels = np.random.default_rng(0).integers(0, 256, (*size[::-1], 3), np.uint8)
    frame = Frame(60, 64, ImageSpec(fit=fit, interpolation="opencv"))
    placed = frame.place(*size)
    rows, columns = (
        (np.arange(count) + 0.5) * length / count - 0.5
        for length, count in zip(size[::-1], placed[1::-1], strict=True)
    )
    places = np.meshgrid(rows, columns, range(3), indexing="ij")
    resized = ndimage.map_coordinates(pixels, places, float, order=1, mode="nearest")
    expected = Image.new("RGB", (64, 60), (114,) * 3)
    expected.paste(Image.fromarray(resized.round().astype(np.uint8)), placed[2:])

    planes = frame.fit_planes(pixels)
    np.testing.assert_allclose(np.int64(planes.transpose(1, 2, 0)), np.int64(expected), atol=1)
    assert np.array_equal(planes.transpose(1, 2, 0), frame.fit(Image.fromarray(pixels)))


def test_opencv_rounds_as_the_original() -> None:
    """The expected values are those of cv2.resize in OpenCV 5.1."""
    image = Image.fromarray((np.arange(77).reshape(7, 11) ** 2 % 256).astype(np.uint8))
    resized = Frame(3, 5, ImageSpec(fit="stretch", interpolation="opencv")).fit(image)
    assert np.asarray(resized).tolist() == [
        [90, 130, 8, 68, 136],
        [105, 53, 164, 80, 160],
        [109, 85, 70, 82, 103],
    ]


@pytest.mark.parametrize("fit", ["crop", "stretch", "letterbox", "pad"])
@pytest.mark.parametrize("size", [(1, 5000), (5000, 1)])
def test_a_thin_image_is_never_enlarged_beyond_the_frame(
    fit: Any, size: tuple[int, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Resized before the crop, it would have 250 million pixels."""
    sizes, resize = [], Image.Image.resize
    monkeypatch.setattr(
        Image.Image, "resize", lambda image, to, *more: sizes.append(to) or resize(image, to, *more)
    )
    Image.new("L", size).save(content := io.BytesIO(), "PNG")
    assert read_image(content.getvalue(), "RGB", Frame(224, 224, ImageSpec(fit=fit))).size == (
        224,
        224,
    )
    assert max(map(max, sizes)) <= 224


def test_an_image_of_endless_rows_is_refused() -> None:
    """Each row costs memory, however short it is."""
    Image.new("1", (1, 70_000)).save(content := io.BytesIO(), "PNG")
    with pytest.raises(InvalidImage, match="65535 on a side"):
        read_image(content.getvalue(), "RGB", Frame(8, 8))


@pytest.mark.parametrize("kind", ["JPEG", "PNG", "TIFF", "WEBP"])
def test_the_header_has_the_size_of_the_upright_image(kind: str) -> None:
    """Boxes are scaled to it."""
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = 6
    Image.new("RGB", (40, 20)).save(content := io.BytesIO(), kind, exif=exif)
    assert (
        read_header(content.getvalue())[:2]
        == read_image(content.getvalue(), "RGB").size
        == (20, 40)
    )
    letterboxed = read_image(content.getvalue(), "L", Frame(8, 8, ImageSpec(fit="letterbox")))
    assert np.asarray(letterboxed)[0].tolist() == [114, 114, 0, 0, 0, 0, 114, 114]


def test_a_large_photograph_is_decoded_at_a_lower_resolution() -> None:
    """The result differs little from that of the whole resolution."""
    content = jpeg(2048, 1024)
    reduced = read_image(content, "L", Frame(64, 64))
    whole = Frame(64, 64).fit(read_image(content, "L"))
    assert np.abs(np.asarray(reduced).astype(int) - np.asarray(whole)).max() <= 3


def encode(image: Image.Image, kind: str, **options: object) -> bytes:
    image.save(file := io.BytesIO(), kind, **options)
    return file.getvalue()


def test_a_tiny_file_cannot_take_a_gigabyte() -> None:
    content = bytearray(
        encode(
            Image.new("RGBA", (8, 8), (255, 0, 0, 200)), "WEBP", lossless=True, method=0, quality=0
        )
    )
    # One colour takes no bits, so only the size changes.
    content[21:25] = (7999 | 7999 << 14 | 1 << 28).to_bytes(4, "little")
    with pytest.raises(InvalidImage, match="decompression bomb"):
        read_image(bytes(content), "RGB", Frame(32, 32))


@pytest.mark.parametrize("kind", ["JPEG", "PNG"])
def test_a_small_machine_reads_only_the_header_of_a_large_image(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    content = encode(Image.new("RGB", (2500, 2000)), kind)
    monkeypatch.setattr("drlctl.runtime.host.limits.read_free_memory_bytes", lambda: 50e6)
    monkeypatch.setattr(Image.core, "new", lambda *_: pytest.fail("pixels were allocated"))
    assert read_header(content)[:2] == (2500, 2000)
    with pytest.raises(OutOfMemory, match="needs 40 MB"):
        read_image(content, "RGB", Frame(32, 32))


def test_the_header_of_a_gif_allocates_no_background(monkeypatch: pytest.MonkeyPatch) -> None:
    content = encode(Image.new("P", (9, 8)), "GIF", disposal=2)
    monkeypatch.setattr(Image.core, "fill", lambda *_: pytest.fail("pixels were allocated"))
    assert read_header(content) == (9, 8, False)


def test_a_header_of_countless_parts_is_refused() -> None:
    content = encode(Image.new("L", (8, 8)), "JPEG")
    with pytest.raises(InvalidImage, match="too many parts"):
        read_header(content[:2] + b"\xff\xe1\0\2" * 20_000 + content[2:])


def test_a_small_machine_refuses_a_tiff_of_countless_strips(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    content = encode(Image.new("L", (1, 60_000)), "TIFF", tiffinfo={ExifTags.Base.RowsPerStrip: 1})
    assert read_header(content).height == 60_000
    monkeypatch.setattr("drlctl.runtime.host.limits.read_free_memory_bytes", lambda: 10e6)
    with pytest.raises(OutOfMemory):
        read_header(content)


@pytest.mark.parametrize("beginning", [b"\xff\xd8\xff\xe0", b"\x89PNG"])
def test_a_file_that_begins_like_jpeg_or_png_reaches_no_other_decoder(
    beginning: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The signature of AVIF begins only at the fifth byte."""
    monkeypatch.setattr(
        "PIL.AvifImagePlugin.AvifImageFile._open",
        lambda _: pytest.fail("the native decoder has read it"),
    )
    with pytest.raises(InvalidImage):
        read_header(beginning + b"ftypavif" + bytes(32))
