"""Picture files: reading, decoding to the input of a network, and encoding.

Training, profiles, clients and nodes all read pictures here.  They are rotated by their EXIF orientation, and transparent parts become
white.  Channels of 16 bits are reduced to 8.
"""

from __future__ import annotations

import io
import math
import tempfile
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Literal, NamedTuple, overload

import numpy as np
from PIL import Image, ImageOps

from drlctl.runtime.errors import InvalidDataset, InvalidPicture
from drlctl.runtime.files import cache_dir, visible

Mode = Literal["L", "RGB"]
"""Pillow's names for greyscale and colour."""

SUFFIXES = frozenset({".avif", ".bmp", ".gif", ".jpeg", ".jpg", ".pgm", ".png", ".ppm", ".tif", ".tiff", ".webp"})
FORMATS = ("AVIF", "BMP", "GIF", "JPEG", "PNG", "PPM", "TIFF", "WEBP")
"""Accepted formats.  Pillow supports more, but uses external programs for some."""
MAX_PIXELS = 64_000_000
"""Larger pictures are refused before they are decoded.  It is about the resolution of the largest phone cameras."""
Buffer = bytes | memoryview
"""The content of a file."""

MAX_BYTES = 2**31
"""Largest size of the decoded pictures of one data set.  It also protects against files whose header has a wrong size."""
REDUCING_GAP = 2
"""A JPEG file is decoded at a lower resolution if that is still at least this multiple of the size to which it is resized."""

_DEEP = frozenset({"I", "I;16", "I;16B", "I;16L"})
"""Pillow's modes for greyscale with 16 bits.  It also uses the 32-bit mode "I" for them."""
_GREY = frozenset({"1", "L", "LA"}) | _DEEP
_WIDENED = frozenset({"PNG", "PPM"})
"""Formats whose values have 16 bits in mode "I".  Source: Pillow's handbook, "Image file formats"."""

warnings.filterwarnings("ignore", category=UserWarning, module=r"PIL\.")  # about damaged metadata, which do not matter


def load_formats() -> None:
    """Load Pillow's decoders, which otherwise delays the first picture by about 50 ms."""
    Image.init()


def is_picture(shape: tuple[int, ...], dtype: str) -> bool:
    """Whether tensors of this shape and dtype are pictures for a network: uint8 [1, C, H, W] with 1 or 3 channels."""
    return dtype == "uint8" and len(shape) == 4 and shape[0] == 1 and shape[1] in {1, 3} and min(shape) > 0


def check_size(what: object, num_bytes: int) -> None:
    """Raise InvalidDataset if `num_bytes` is more than MAX_BYTES.  Call it before reading pictures."""
    if num_bytes > MAX_BYTES:
        raise InvalidDataset(f"{what} has {num_bytes} bytes of pictures, at most {MAX_BYTES} are allowed; use fewer or smaller pictures")


def find_pictures(folder: Path) -> list[Path]:
    """Sorted picture files directly in a folder, recognised by their suffixes.  Empty if the folder does not exist."""
    return [file for file in visible(folder) if file.suffix.lower() in SUFFIXES and file.is_file()]


def find_all_pictures(folder: Path) -> list[Path]:
    """Sorted picture files in a folder and below.  Raises InvalidDataset if there are none."""
    found = [file for file in visible(folder, "**/*") if file.suffix.lower() in SUFFIXES and file.is_file()]
    if not found:
        raise InvalidDataset(f"{folder} has no pictures, which are files with the suffix {', '.join(sorted(SUFFIXES))}")
    return found


class Frame(NamedTuple):
    """The size that pictures get: the shorter side is resized, then the centre is cropped."""

    height: int
    width: int
    resize: int = 0
    """Length of the shorter side before the crop.  0, or too short: the least that covers the frame."""

    def fit(self, image: Image.Image) -> Image.Image:
        """The resized and cropped picture."""
        scale = max(self.resize / min(image.size), self.width / image.width, self.height / image.height)
        size = max(self.width, round(image.width * scale)), max(self.height, round(image.height * scale))
        left, top = (size[0] - self.width) // 2, (size[1] - self.height) // 2
        resized = image if size == image.size else image.resize(size, Image.Resampling.BILINEAR)
        return resized.crop((left, top, left + self.width, top + self.height))

    def reduce(self, image: Image.Image) -> None:
        """Let Pillow decode a JPEG file at 1/2, 1/4 or 1/8 of its resolution where the frame needs no more."""
        needed = REDUCING_GAP * max(self.height, self.width, self.resize) / min(image.size)
        if needed < 1:
            image.draft(None, (math.ceil(image.width * needed), math.ceil(image.height * needed)))


def are_grey(files: Sequence[Path]) -> bool:
    """Whether all pictures are greyscale according to their headers.  Raises InvalidPicture."""
    modes = set()
    for file in files:
        with _opened(file) as image:
            modes.add(image.mode)
    return modes <= _GREY


def read_picture(source: Path | Buffer, mode: Mode, frame: Frame | None = None, max_pixels: int = MAX_PIXELS) -> Image.Image:
    """Read a picture from a file or its content, and fit it into the frame, if there is one.

    Raises InvalidPicture if it is no picture, is damaged, or has more than `max_pixels`.
    """
    with _opened(source, max_pixels) as image:
        if frame is not None:
            frame.reduce(image)
        shown = _eight_bits(_upright(image), image.format)
        if shown.has_transparency_data:
            shown = shown.convert("RGBA")
            shown = Image.alpha_composite(Image.new("RGBA", shown.size, "white"), shown)
        shown = shown.convert(mode)
        return shown if frame is None else frame.fit(shown)


def read_file(file: Path) -> np.ndarray:
    """The content of a picture file, as requests send it: uint8 [number of bytes].  Raises InvalidPicture if its header is that of none."""
    with _opened(file):
        return np.fromfile(file, dtype=np.uint8)


def read_pictures(files: Sequence[Path], mode: Mode, frame: Frame | None = None) -> np.ndarray:
    """Read pictures to uint8 [N, C, H, W].  Without a frame, they must have the same size.

    With a frame, the array is in a temporary file, so that a data set may be larger than the memory.
    Raises InvalidDataset if sizes differ, or if there are too many.
    """
    first = channels_first(read_picture(files[0], mode, frame))
    shape = (len(files), *first.shape)
    if frame is None:
        check_size(files[0].parent, len(files) * first.nbytes)
        pictures = np.empty(shape, dtype=np.uint8)
    else:
        cache_dir().mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=cache_dir()) as space:
            pictures = np.asarray(np.memmap(space, dtype=np.uint8, shape=shape, mode="w+"))
    for index, file in enumerate(files):
        picture = channels_first(read_picture(file, mode, frame))
        if picture.shape != first.shape:
            raise InvalidDataset(f"{files[0]} is {_size(first)} and {file} {_size(picture)}; resize them to one size first")
        pictures[index] = picture
    return pictures


def channels_first(image: Image.Image) -> np.ndarray:
    """A greyscale or colour picture as uint8 [C, H, W]."""
    values = np.asarray(image)
    return values[None] if values.ndim == 2 else values.transpose(2, 0, 1)


class PictureFiles:
    """Pictures as files in memory, which are decoded when they are read.

    Behaves like an array uint8 [N, 1, C, H, W] for `len`, `shape`, `dtype`, iteration, `np.asarray`, and indexing of the first axis.
    """

    dtype = np.dtype(np.uint8)

    def __init__(self, files: Sequence[bytes], channels: int, frame: Frame) -> None:
        self.files, self.channels, self.frame = tuple(files), channels, frame

    @property
    def shape(self) -> tuple[int, ...]:
        """(N, 1, C, H, W)"""
        return len(self.files), 1, self.channels, self.frame.height, self.frame.width

    def __len__(self) -> int:
        return len(self.files)

    def __iter__(self) -> Iterator[np.ndarray]:
        return (self[index] for index in range(len(self)))

    @overload
    def __getitem__(self, index: int | np.integer[Any]) -> np.ndarray: ...
    @overload
    def __getitem__(self, index: slice | np.ndarray) -> PictureFiles: ...
    def __getitem__(self, index: int | np.integer[Any] | slice | np.ndarray) -> np.ndarray | PictureFiles:
        """A decoded picture uint8 [1, C, H, W], or some of the files."""
        if isinstance(index, slice | np.ndarray):
            chosen = np.arange(len(self))[index].tolist()
            return PictureFiles([self.files[each] for each in chosen], self.channels, self.frame)
        return decode_picture(self.files[index], self.channels, self.frame)

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        check_size("the data set", math.prod(self.shape))
        return np.stack(list(self)).astype(dtype or self.dtype, copy=False)


def decode_picture(data: Buffer, channels: int, frame: Frame, max_pixels: int = MAX_PIXELS) -> np.ndarray:
    """The content of a picture file -> uint8 [1, C, H, W].  Raises InvalidPicture."""
    return np.ascontiguousarray(channels_first(read_picture(data, "L" if channels == 1 else "RGB", frame, max_pixels)))[None]


def _size(picture: np.ndarray) -> str:
    return f"{picture.shape[2]}x{picture.shape[1]}"


def _upright(image: Image.Image) -> Image.Image:
    """The picture rotated by its EXIF orientation, if that can be read."""
    image.load()
    try:
        return ImageOps.exif_transpose(image)
    except Exception:  # noqa: BLE001  # Pillow raises errors of many kinds for damaged metadata
        return image


def _eight_bits(image: Image.Image, kind: str | None) -> Image.Image:
    """The picture with 8 bits per channel, because Pillow would clip larger values at 255.  `kind`: Pillow's name of the file format.

    Raises ValueError for floats and 32-bit integers, whose range is unknown.
    """
    if image.mode == "F" or (image.mode == "I" and kind not in _WIDENED):
        raise ValueError(f"the range of its values (mode {image.mode}) is unknown; save it with 8 or 16 bits per channel")
    if image.mode not in _DEEP:
        return image
    return Image.fromarray((np.asarray(image).astype(np.uint16) >> 8).astype(np.uint8))


@contextmanager
def _opened(source: Path | Buffer, max_pixels: int = MAX_PIXELS) -> Iterator[Image.Image]:
    """Open a picture.  All errors, also those in the `with` block, become InvalidPicture."""
    try:
        with Image.open(source if isinstance(source, Path) else io.BytesIO(source), formats=FORMATS) as image:
            if image.width * image.height > max_pixels:
                raise ValueError(f"it has {image.width}x{image.height} pixels, at most {max_pixels} are allowed")
            yield image
    except Exception as exc:
        name = str(source) if isinstance(source, Path) else f"the file of {len(source)} bytes"
        raise InvalidPicture(f"{name} is not a picture that can be read: {exc}") from exc
