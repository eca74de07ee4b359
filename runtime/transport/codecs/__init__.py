"""Codecs: encodings of tensors on the links, by the names that decisions use."""

from __future__ import annotations

from drlctl.runtime.errors import InvalidDecision, describe_unknown_name
from drlctl.runtime.transport.codecs.compact import COMPACT, Compact
from drlctl.runtime.transport.codecs.fp16 import Half
from drlctl.runtime.transport.codecs.identity import IdentityCodec
from drlctl.runtime.transport.codecs.image import find_image_codec
from drlctl.runtime.transport.codecs.int8 import AffineInt8
from drlctl.runtime.transport.codecs.interface import Codec
from drlctl.runtime.transport.codecs.lossless import CompressedCodec, Lz4, Zstd
from drlctl.runtime.transport.codecs.palette import Palette
from drlctl.runtime.transport.codecs.topk import TopKCodec
from drlctl.runtime.transport.codecs.video import CAMERA, QUANTISERS, VIDEO_CODECS, VideoCodec

__all__ = [
    "CODECS",
    "PACKED",
    "find_codec",
    "is_for_images",
    "is_for_video",
    "is_lossless",
    "is_offered",
]

PACKED = "identity+zstd"
"""The codec in which a client may send its tensors. They stay packed until a worker needs them."""
CODECS: dict[str, Codec] = {
    COMPACT: CompressedCodec(Compact(), Zstd()),
    "fp16": Half(),
    "fp16+lz4": CompressedCodec(Half(), Lz4()),
    "fp16+zstd": CompressedCodec(Half(), Zstd()),
    "identity": IdentityCodec(),
    "identity+lz4": CompressedCodec(IdentityCodec(), Lz4()),
    "identity+zstd": CompressedCodec(Palette(), Zstd()),
    "int8": AffineInt8(),
    "int8+lz4": CompressedCodec(AffineInt8(), Lz4()),
    "int8+zstd": CompressedCodec(AffineInt8(), Zstd()),
    "topk10": TopKCodec(10),
    "topk10+lz4": CompressedCodec(TopKCodec(10), Lz4()),
    "topk10+zstd": CompressedCodec(TopKCodec(10), Zstd()),
    "topk5": TopKCodec(5),
    "topk5+lz4": CompressedCodec(TopKCodec(5), Lz4()),
    "topk5+zstd": CompressedCodec(TopKCodec(5), Zstd()),
}
"""Tensor codecs by name.

Image codecs are created on demand (image.py). The number after topk is the density in percent.

Densities of 22 % and more are not offered: their float32 values and indices take more bytes than
int8, which is more accurate.
"""


def is_lossless(name: str) -> bool:
    """Whether decoded tensors always equal the original ones."""
    return name.partition("+")[0] in ("identity", CAMERA, COMPACT)


def is_for_images(name: str) -> bool:
    """Whether the codec encodes images and leaves other tensors unchanged."""
    return find_image_codec(name) is not None


def is_for_video(name: str) -> bool:
    """Whether the codec sends the frames of a stream as the packets of a video."""
    return name in VIDEO_CODECS


def is_offered(name: str) -> bool:
    """Whether a decision may use the codec only if the request's observation offers it."""
    return name == COMPACT or name in VIDEO_CODECS


def find_codec(name: str) -> Codec:
    """Return the codec with this name. Raises InvalidDecision for an unknown name."""
    if is_for_video(name):
        return VideoCodec(QUANTISERS.get(name))
    codec = CODECS.get(name) or find_image_codec(name)
    if codec is None:
        known = describe_unknown_name("codec", name, CODECS)
        raise InvalidDecision(
            f"{known}; images also have avif, jpeg and webp with a quality of 1 to 100, such as"
            f" webp30 or jpeg75/2, and videos have {', '.join(VIDEO_CODECS)}"
        )
    return codec
