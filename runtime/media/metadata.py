"""Removes from an image file all that does not decide its pixels.

That is EXIF and XMP data with places and names, comments, colour profiles, thumbnails, and further
images or videos. Only the orientation stays.

Sources of the formats: ITU-T T.81, annex B (JPEG); the W3C's PNG specification, section 5; RFC 9649
(WebP).
"""

from __future__ import annotations

import io
import re
import struct
import zlib
from collections.abc import Iterator

from PIL import ExifTags, Image

from drlctl.runtime.errors import InvalidImage
from drlctl.runtime.media.images import Mode, read_image, read_orientation

_EXIF_PREFIX = b"Exif\0\0"

_JPEG_MARKER = re.compile(rb"\xff[^\x00\x01\xd0-\xd8\xff]")
"""A marker that begins a segment or ends the image. The others belong to the compressed data."""
_APP0, _APP1, _APP14, _SCAN, _END = 0xE0, 0xE1, 0xEE, 0xDA, 0xD9
_JPEG_CODING = range(0xC0, 0xE0)
"""The markers of frames, tables and scans."""
_JFIF = b"JFIF\0\1\1\0\0\1\0\1\0\0"
"""A JFIF header without a resolution and a thumbnail."""
_ADOBE_BYTES = 12
"""The size of Adobe's header, which names the colour space."""

_PNG_SIGNATURE = b"\x89PNG\r\n\x1a\n"
_PNG_PIXELS = (b"PLTE", b"tRNS", b"IDAT")

_WEBP_PIXELS = (b"VP8 ", b"VP8L", b"ALPH")
_WEBP_HAS_ALPHA, _WEBP_HAS_EXIF = 0x10, 0x08


def strip_metadata(content: bytes, mode: Mode) -> bytes:
    """A file without metadata, from which `read_image` gets the same pixels in this mode.

    JPEG, PNG and WebP files keep their compressed pixels, and others become PNG files. Zeros fill
    the file up to its earlier size, on which the measured times of uploads depend.

    Raises InvalidImage.
    """
    image = read_image(content, mode)
    exif = _encode_orientation(read_orientation(content))
    stripped = _strip_container(content, exif)

    if stripped is None or (stripped != content and not _shows(stripped, image, mode)):
        stripped = _encode_png(image)
    return stripped.ljust(len(content), b"\0")


def _shows(content: bytes, image: Image.Image, mode: Mode) -> bool:
    """Whether a file has exactly the pixels of the image. Decoders forgive many odd files."""
    try:
        found = read_image(content, mode)
    except InvalidImage:
        return False
    return found.size == image.size and found.tobytes() == image.tobytes()


def _strip_container(content: bytes, exif: bytes) -> bytes | None:
    """The parts of a file that have its pixels, and `exif`. None for other formats."""
    if content.startswith(b"\xff\xd8"):
        return _strip_jpeg(content, exif)
    if content.startswith(_PNG_SIGNATURE):
        return _strip_png(content, exif)
    if content.startswith(b"RIFF"):
        return _strip_webp(content, exif)
    return None


def _encode_orientation(orientation: int) -> bytes:
    """EXIF data with nothing else; empty for an upright image."""
    if orientation == 1:
        return b""
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = orientation
    return exif.tobytes().removeprefix(_EXIF_PREFIX)


def _encode_png(image: Image.Image) -> bytes:
    file = io.BytesIO()
    Image.frombytes(image.mode, image.size, image.tobytes()).save(file, "PNG")
    return file.getvalue()


# ----------------------------------------------------------------
# JPEG


def _strip_jpeg(content: bytes, exif: bytes) -> bytes:
    headers = []
    coding = []
    for marker, body, scanned in _read_segments(content):
        if marker in _JPEG_CODING:
            coding += [_write_segment(marker, body), scanned]
        elif marker == _APP0 and body.startswith(b"JFIF\0"):
            headers.append(_write_segment(marker, _JFIF))
        elif marker == _APP14 and body.startswith(b"Adobe"):
            headers.append(_write_segment(marker, body[:_ADOBE_BYTES]))

    if exif:
        headers.append(_write_segment(_APP1, _EXIF_PREFIX + exif))
    return b"".join([b"\xff\xd8", *headers, *coding, b"\xff\xd9"])


def _read_segments(content: bytes) -> Iterator[tuple[int, bytes, bytes]]:
    """The marker and the body of the first image's segments, and the data that follow a scan's."""
    found = _JPEG_MARKER.search(content)
    while found is not None and (marker := found[0][1]) != _END:
        start = found.end()
        end = start + int.from_bytes(content[start : start + 2])
        found = _JPEG_MARKER.search(content, end)
        following = content[end : found.start() if found else None]
        yield marker, content[start + 2 : end], following if marker == _SCAN else b""


def _write_segment(marker: int, body: bytes) -> bytes:
    return struct.pack(">BBH", 0xFF, marker, len(body) + 2) + body


# ----------------------------------------------------------------
# PNG


def _strip_png(content: bytes, exif: bytes) -> bytes:
    header, *others = _read_png_chunks(content)
    chunks = [
        header,
        *([(b"eXIf", exif)] if exif else []),
        *((kind, body) for kind, body in others if kind in _PNG_PIXELS),
        (b"IEND", b""),
    ]
    return _PNG_SIGNATURE + b"".join(
        len(body).to_bytes(4) + kind + body + zlib.crc32(kind + body).to_bytes(4)
        for kind, body in chunks
    )


def _read_png_chunks(content: bytes) -> Iterator[tuple[bytes, bytes]]:
    offset = len(_PNG_SIGNATURE)
    while (kind := content[offset + 4 : offset + 8]) not in (b"", b"IEND"):
        end = offset + 8 + int.from_bytes(content[offset : offset + 4])
        yield kind, content[offset + 8 : end]
        offset = end + 4  # behind the checksum


# ----------------------------------------------------------------
# WebP


def _strip_webp(content: bytes, exif: bytes) -> bytes | None:
    """None for an animation."""
    found = dict(_read_webp_chunks(content))
    chunks = [(kind, body) for kind, body in found.items() if kind in _WEBP_PIXELS]
    if not chunks:
        return None

    if header := found.get(b"VP8X"):
        flags = (header[0] & _WEBP_HAS_ALPHA) | (_WEBP_HAS_EXIF if exif else 0)
        chunks.insert(0, (b"VP8X", bytes([flags]) + header[1:]))
    if exif:
        chunks.append((b"EXIF", exif))
    return _write_webp_chunk(
        b"RIFF", b"WEBP" + b"".join(_write_webp_chunk(*chunk) for chunk in chunks)
    )


def _read_webp_chunks(content: bytes) -> Iterator[tuple[bytes, bytes]]:
    offset = 12
    file_end = min(len(content), 8 + int.from_bytes(content[4:8], "little"))
    while offset < file_end:
        end = offset + 8 + int.from_bytes(content[offset + 4 : offset + 8], "little")
        yield content[offset : offset + 4], content[offset + 8 : end]
        offset = end + end % 2


def _write_webp_chunk(kind: bytes, body: bytes) -> bytes:
    return kind + len(body).to_bytes(4, "little") + body + bytes(len(body) % 2)
