"""The parts of messages that carry a video's packets."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from drlctl.runtime.messages.common import Count

MAX_PACKETS = 1024
MAX_PACKET_BYTES = 16 << 20
"""The most packets that a frame may depend on, and their most bytes together.

That is 34 s at 30 frames a second, or 16 s at 8 Mbit/s. Cameras send a key frame every 1 to 10 s.
"""
MAX_EXTRADATA_BYTES = 4096
"""Parameter sets of H.264 and H.265 take less than 200 bytes, and with an encoder's name 2,500."""

Side = Annotated[int, msgspec.Meta(ge=0, le=1 << 14)]
Sizes = Annotated[
    tuple[Annotated[int, msgspec.Meta(ge=1, le=MAX_PACKET_BYTES)], ...],
    msgspec.Meta(max_length=MAX_PACKETS),
]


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


class SubmittedFrame(msgspec.Struct, frozen=True, array_like=True):
    """Client to device: the packets of a frame, as in `CodedFrame` (runtime/media).

    The device has those of the stream's previous frame, so only the others follow, as the last
    tensor of the Submit.
    """

    source: Count
    track: Track
    first: Count
    end: Count
    has_key: bool
    shown: Count
    checksum: Count
    """The CRC-32 of the model's input."""
    sizes: Sizes
    """The sizes of the packets that follow. They are the last ones before `end`."""


class Packets(msgspec.Struct, frozen=True, kw_only=True, tag=True, array_like=True):
    """The header of a tensor that travels as the next packets of a video.

    A *chain* is the packets that one decoder of a server gets, in the order of their numbers.
    """

    chain: Count = 0
    first: Count = 0
    """The number of the first packet. Unless it is the next of the chain, there is a gap."""
    sizes: Sizes = ()
    shown: Count = 0
    """The number of the packet with the wanted frame, which an earlier message may have had."""
    checksum: Count | None = None
    """For the codec `camera`, the CRC-32 of the tensor that the server must arrive at."""
    track: Track | None = None
    """If it is given, the chain begins anew, with a key frame."""


VideoFault = Literal["", "gap", "unusable"]
"""Why a server has no frame for a request.

A key frame closes a gap. It does not help with packets that are unusable, for example because they
give other pixels there.
"""
