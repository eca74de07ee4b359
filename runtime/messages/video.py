"""The parts of messages that carry a video's packets."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

MAX_PACKETS = 1024
MAX_PACKET_BYTES = 16 << 20
"""The most packets that a frame may depend on, and their most bytes together.

That is 34 s at 30 frames a second, or 16 s at 8 Mbit/s. Cameras send a key frame every 1 to 10 s.
"""
MAX_EXTRADATA_BYTES = 4096
"""Parameter sets of H.264 and H.265 take less than 200 bytes, and with an encoder's name 2,500."""

Side = Annotated[int, msgspec.Meta(ge=0, le=1 << 14)]


class Display(msgspec.Struct, frozen=True, array_like=True):
    """The way from a decoded frame to the upright RGB image that a player shows."""

    pixel_aspect: Annotated[float, msgspec.Meta(gt=0, le=1 << 14)] = 1.0
    """The width of a pixel, divided by its height."""
    is_turned: bool = False
    """Whether rows and columns change places. The two directions apply after that."""
    across: Literal[-1, 1] = 1
    down: Literal[-1, 1] = 1
    color_range: Annotated[int, msgspec.Meta(ge=0, le=2)] = 0
    colorspace: Annotated[int, msgspec.Meta(ge=0, le=255)] = 2
    """The matrix coefficients of ITU-T H.273. A container may state them, and the range."""
    is_portable: bool = False
    """Whether colours are converted by FFmpeg's routines that are the same on every CPU."""


class Track(msgspec.Struct, frozen=True, array_like=True):
    """The settings with which a decoder starts."""

    decoder: Annotated[str, msgspec.Meta(max_length=32)]
    """FFmpeg's name of the format, such as h264."""
    width: Side = 0
    height: Side = 0
    extradata: Annotated[bytes, msgspec.Meta(max_length=MAX_EXTRADATA_BYTES)] = b""
    tag: Annotated[str, msgspec.Meta(max_length=4)] = ""
    """The container's FourCC, by which FFmpeg knows the quirks of old MPEG-4 encoders."""
    display: Display = Display()
