"""Tests of the codecs for images."""

from __future__ import annotations

import io

import numpy as np
import pytest
from PIL import Image

from drlctl.runtime.errors import InvalidDecision, MalformedMessage
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.transport.codecs import find_codec, is_for_images, is_lossless
from drlctl.runtime.transport.codecs.payload import pack, unpack

NAMES = ("avif50", "jpeg75", "webp30", "webp80/2")


def image(channels: int) -> np.ndarray:
    """A smooth image uint8 [1, C, 48, 64]."""
    rows, columns = np.mgrid[:48, :64]
    planes = [
        128 + 100 * np.sin((rows + 10 * channel) / 12) * np.cos(columns / 15)
        for channel in range(channels)
    ]
    return np.array(planes)[None].astype(np.uint8)


@pytest.mark.parametrize("channels", [1, 3])
@pytest.mark.parametrize("name", NAMES)
def test_images_become_small_and_stay_similar(name: str, channels: int) -> None:
    """An image needs a small part of its bytes, and keeps shape, dtype and appearance."""
    original = image(channels)
    payload = pack([original], name)
    (decoded,) = unpack(payload).tensors
    assert (decoded.shape, decoded.dtype) == (original.shape, original.dtype)
    assert len(payload.frames[0]) < original.nbytes / 3
    assert np.abs(decoded.astype(int) - original).mean() < 6


def test_quality_and_size_reduce_the_bytes() -> None:
    """A lower quality and a smaller image need fewer bytes."""
    noisy = np.random.default_rng(0).integers(0, 255, (1, 3, 64, 64), dtype=np.uint8)
    sizes = [
        len(pack([noisy], name).frames[0]) for name in ("jpeg90", "jpeg50", "jpeg50/2", "jpeg50/4")
    ]
    assert sizes == sorted(sizes, reverse=True)


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize(
    "tensor",
    [np.ones((1, 3, 8, 8), np.float32), np.ones((1, 8), np.uint8), np.ones((2, 3, 8, 8), np.uint8)],
)
def test_other_tensors_are_unchanged(name: str, tensor: np.ndarray) -> None:
    """Tensors that are no image pass as they are."""
    np.testing.assert_array_equal(unpack(pack([tensor], name)).tensors[0], tensor)


def test_names() -> None:
    """Names have a format and a quality; others are refused with an example."""
    assert all(is_for_images(name) and not is_lossless(name) for name in NAMES)
    assert not is_for_images("int8+zstd")
    for name in ("webp", "webp0", "webp101", "jpeg50/3", "png50"):
        with pytest.raises(InvalidDecision, match="such as webp30"):
            find_codec(name)


@pytest.mark.slow
def test_a_frame_with_more_pixels_than_announced_is_refused() -> None:
    """A small frame cannot make a node decode a large image."""
    content = io.BytesIO()
    Image.new("RGB", (3000, 3000)).save(content, "webp")
    codec, header = find_codec("webp30"), pack([image(3)], "webp30").headers[0]
    with pytest.raises(MalformedMessage, match="pixels"):
        codec.decode(header, content.getvalue(), TensorSpec(shape=(1, 3, 48, 64), dtype="uint8"))
    with pytest.raises(MalformedMessage, match="not a readable image"):
        codec.decode(header, b"RIFF but no image", TensorSpec(shape=(1, 3, 48, 64), dtype="uint8"))
