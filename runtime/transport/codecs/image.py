"""Codecs `jpeg75`, `webp30`, `avif35/2` ...: lossy image formats.

A name gives the format, the quality and an optional shrink factor.
"""

from __future__ import annotations

import io
import math
import re
from functools import lru_cache
from typing import Any

import numpy as np
from PIL import Image

from drlctl.runtime.errors import InvalidImage, MalformedMessage
from drlctl.runtime.media.images import Frame, ImageSpec, decode_image, is_image
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.transport.codecs.interface import EncodedTensor, encode_as_is, get_parameters
from drlctl.runtime.transport.codecs.raw import (
    AsIs,
    Encoded,
    TensorHeader,
    count_raw_bytes,
    read_raw,
)
from drlctl.runtime.transport.codecs.raw import Frame as Content

FORMATS: dict[str, dict[str, Any]] = {
    "avif": {"max_threads": 1, "speed": 9},
    "jpeg": {},
    "webp": {"method": 2},
}
"""Name of a format in Pillow -> its options.

A node computes a request on one core. For 224 x 224 pixels, AVIF's default speed takes 13
times as long for 10 % fewer bytes, and WebP's default method 3 times as long for 4 to 11 % fewer.
"""
NAME = re.compile(r"(avif|jpeg|webp)(\d{1,3})(?:/([248]))?")
PIXELS_PER_BYTE = 8
"""The compression that is assumed before the first image is encoded.

Photographs of 224 x 224 pixels took 0.3 to 1.7 bits per pixel.
"""
_STRETCHED = ImageSpec(fit="stretch")


class ImageCodec:
    """Encodes images uint8 [1, C, H, W] with 1 or 3 channels. Other tensors are unchanged."""

    def __init__(self, kind: str, quality: int, shrink: int = 1) -> None:
        """`quality`: 1 to 100, as the format defines it.

        `shrink`: divides both sides before the encoding.
        """
        self._kind = kind
        self._quality = quality
        self._shrink = shrink

    def encode(self, tensor: np.ndarray) -> EncodedTensor:
        """The content of an image file."""
        if not is_image(tensor.shape, tensor.dtype.name):
            return encode_as_is(tensor)
        pixels = tensor[0].transpose(1, 2, 0) if tensor.shape[1] == 3 else tensor[0, 0]
        image = Image.fromarray(np.ascontiguousarray(pixels))
        if self._shrink > 1:
            image = image.resize(
                [max(1, side // self._shrink) for side in image.size], Image.Resampling.BILINEAR
            )

        content = io.BytesIO()
        image.save(content, self._kind, quality=self._quality, **FORMATS[self._kind])
        return EncodedTensor(header=TensorHeader(parameters=Encoded()), frame=content.getvalue())

    def decode(self, header: TensorHeader, frame: Content, spec: TensorSpec) -> np.ndarray:
        """The image, enlarged to the size in `spec` if it was sent smaller."""
        if isinstance(header.parameters, AsIs):
            get_parameters(header, AsIs)  # refuses a compressed frame
            return read_raw(frame, spec)

        get_parameters(header, Encoded)
        if not is_image(spec.shape, spec.dtype):
            raise MalformedMessage(
                f"expected the specification of an image, got {spec.dtype}{list(spec.shape)}"
            )

        _, channels, height, width = spec.shape
        try:
            return decode_image(
                frame, channels, Frame(height, width, _STRETCHED), max_pixels=height * width
            )
        except InvalidImage as exc:
            raise MalformedMessage(str(exc)) from exc

    def bytes_estimate(self, spec: TensorSpec) -> int:
        """A typical size for images, because they differ; exact for other tensors."""
        if not is_image(spec.shape, spec.dtype):
            return count_raw_bytes(spec)
        return math.prod(spec.shape[2:]) // self._shrink**2 // PIXELS_PER_BYTE


@lru_cache(maxsize=1024)
def find_image_codec(name: str) -> ImageCodec | None:
    """The codec with a name such as `webp30`; None if the name is not one of an image codec."""
    match = NAME.fullmatch(name)
    if match is None or not 1 <= int(match[2]) <= 100:
        return None
    return ImageCodec(match[1], int(match[2]), int(match[3] or 1))
