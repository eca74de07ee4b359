"""Fast decoding of plain JPEG files, which are in colour and have no metadata.

Camera streams and OpenCV write such files.

Pillow parses a header in Python, which takes 0.25 ms after a network has emptied the caches. A
request needs the header twice, so these files go straight to Pillow's decoder. Source of the
format: ITU-T T.81, annex B.
"""

from __future__ import annotations

import struct
from functools import lru_cache

from PIL import Image

_FRAMES = frozenset({0xFFC0, 0xFFC2})
"""Markers of baseline and of progressive images."""
_TABLES = frozenset({0xFFC4, 0xFFDB, 0xFFDD, 0xFFE0, 0xFFFE})
"""Markers of Huffman and quantisation tables, restart intervals, JFIF and comments."""
_SCAN = b"\xff\xda"
_MAX_SEGMENTS = 16
_MAX_HEADER_BYTES = 2048
"""The tables of a plain file take about 600 bytes."""
_SEGMENT = struct.Struct(">HH")
_FRAME = struct.Struct(">BHHB")


def read_plain_size(data: bytes | memoryview) -> tuple[int, int] | None:
    """Width and height of a colour JPEG file without metadata; None for any other content."""
    header, scan, _ = bytes(data[:_MAX_HEADER_BYTES]).partition(_SCAN)
    return _read_size(header) if scan and header.startswith(b"\xff\xd8") else None


@lru_cache(maxsize=16)
def _read_size(header: bytes) -> tuple[int, int] | None:
    """`header` has the segments before the first scan, which a camera repeats in each file."""
    size = None
    offset = 2
    for _ in range(_MAX_SEGMENTS):
        if offset == len(header):
            return size
        if offset + _SEGMENT.size > len(header):
            break
        marker, length = _SEGMENT.unpack_from(header, offset)
        has_frame = marker in _FRAMES and offset + _SEGMENT.size + _FRAME.size <= len(header)
        if has_frame and size is None:
            bits, height, width, channels = _FRAME.unpack_from(header, offset + _SEGMENT.size)
            if (bits, channels) != (8, 3) or not width * height:
                break
            size = width, height
        elif marker not in _TABLES or length < 2:
            break
        offset += 2 + length
    return None


def decode_plain(data: bytes | memoryview, size: tuple[int, int]) -> Image.Image:
    """The image in RGB.

    `size` must be that of `read_plain_size`. Raises ValueError if the file is damaged.
    """
    return Image.frombytes("RGB", size, data, "jpeg", "RGB", "")
