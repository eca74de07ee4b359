"""Image files: reading, decoding to the input of a network, and encoding.

Training, profiles, clients and nodes all read images here. They are rotated by their EXIF
orientation, and transparent parts become white. Channels of 16 bits are reduced to 8.

`read_image` decodes one file. A `Frame` is the size of a network's input, with a `ImageSpec` that
says how an image is cropped, stretched or padded to that size. `decode_image` does both, and
returns the uint8 tensor [1, C, H, W] that a network takes.
"""

from __future__ import annotations

import importlib
import io
import math
import tempfile
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, overload

import msgspec
import numpy as np
from PIL import ExifTags, GifImagePlugin, Image, ImageOps, UnidentifiedImageError

from drlctl.runtime.errors import InvalidConfig, InvalidDataset, InvalidImage
from drlctl.runtime.host.limits import check_free_memory
from drlctl.runtime.media.opencv_resize import Box, resize_like_opencv
from drlctl.runtime.media.plain_jpeg import decode_plain, read_plain_size
from drlctl.runtime.storage.files import get_cache_dir, list_visible

Mode = Literal["L", "RGB"]
"""Pillow's names for greyscale and colour."""

SUFFIXES = frozenset(
    {".avif", ".bmp", ".gif", ".jpeg", ".jpg", ".pgm", ".png", ".ppm", ".tif", ".tiff", ".webp"}
)
FORMATS = ("AVIF", "BMP", "GIF", "JPEG", "PNG", "PPM", "TIFF", "WEBP")
"""Accepted formats. Pillow supports more, but uses external programs for some."""
MAX_PIXELS = 64_000_000
"""Larger images are refused before they are decoded.

It is about the resolution of the largest phone cameras.
"""
MAX_SIDE = 65_535
"""Largest side in pixels, which is the limit of the JPEG format.

Pillow needs memory for each row, however short it is.
"""
PIXEL_BYTES, COPIED_PIXEL_BYTES = 8, 16
"""The peak memory for decoding a pixel and converting its colours.

The second value is for WebP and AVIF, whose decoders keep further copies.
"""
BOMB_BYTES, BOMB_RATIO = 256 << 20, 1000
"""The limits beyond which a file is a decompression bomb.

Decoding a bomb needs more memory than BOMB_BYTES, and also more than BOMB_RATIO times its size.
"""
MAX_HEADER_READS = 20_000
JPEG_OR_PNG = (b"\xff\xd8", b"\x89P")
"""The first two bytes of the formats whose headers Pillow parses in Python.

Such a file never reaches another decoder.
"""
TIFF_PREFIXES = (b"II", b"MM")
Buffer = bytes | memoryview
"""The content of a file."""

MAX_BYTES = 2**31
"""Largest size of the decoded images of one data set.

It also protects against files whose header has a wrong size.
"""
REDUCING_GAP = 2
"""The lowest resolution at which `draft` decodes a JPEG file, as a multiple of the target size."""

_ROUNDING_ERROR = 1e-6
"""Added before a length is rounded down, so that 223.99999999 counts as 224."""
_MAX_CROPPED = 8
"""An image is resized as a whole if it then has at most this multiple of the frame's pixels."""
_DEEP = frozenset({"I", "I;16", "I;16B", "I;16L"})
"""Pillow's modes for greyscale with 16 bits. It also uses the 32-bit mode "I" for them."""
_GREY = frozenset({"1", "L", "LA"}) | _DEEP
_WIDENED = frozenset({"PNG", "PPM"})
"""Formats whose values have 16 bits in mode "I".

Source: Pillow's handbook, "Image file formats".
"""

# About damaged metadata, which do not matter.
warnings.filterwarnings("ignore", category=UserWarning, module=r"PIL\.")


def load_formats() -> None:
    """Load Pillow's decoders of FORMATS, which otherwise delays the first image by about 50 ms."""
    for name in ("Avif", "Bmp", "Gif", "Jpeg", "Png", "Ppm", "Tiff", "WebP"):
        importlib.import_module(f"PIL.{name}ImagePlugin")


def is_image(shape: tuple[int, ...], dtype: str) -> bool:
    """Whether tensors of this shape and dtype are images for a network.

    Those are uint8 [1, C, H, W] with 1 or 3 channels.
    """
    return (
        dtype == "uint8"
        and len(shape) == 4
        and shape[0] == 1
        and shape[1] in {1, 3}
        and min(shape) > 0
    )


def check_size(what: object, num_bytes: int) -> None:
    """Raise InvalidDataset if `num_bytes` is more than MAX_BYTES. Call it before reading images."""
    if num_bytes > MAX_BYTES:
        raise InvalidDataset(
            f"{what} has {num_bytes} bytes of images, at most {MAX_BYTES} are allowed; use fewer or"
            " smaller images"
        )


def find_images(folder: Path, pattern: str = "*") -> list[Path]:
    """Sorted image files in a folder, recognised by their suffixes.

    Empty if the folder does not exist.
    """
    return [
        file
        for file in list_visible(folder, pattern)
        if file.suffix.lower() in SUFFIXES and file.is_file()
    ]


def find_all_images(folder: Path) -> list[Path]:
    """Sorted image files in a folder and below. Raises InvalidDataset if there are none."""
    found = find_images(folder, "**/*")
    if not found:
        raise InvalidDataset(
            f"{folder} has no images, which are files with the suffix {', '.join(sorted(SUFFIXES))}"
        )
    return found


CROPPING_FITS = ("crop", "squash")
"""The values of `ImageSpec.fit` that keep only the centre of an image."""
MAX_MEAN_OR_STD = 4
"""Largest mean or std, relative to the value of white.

A correct one is below 1, and one meant for 0..255 is mostly above 50.
"""


class ImageSpec(msgspec.Struct, frozen=True, kw_only=True):
    """How images are preprocessed to get the size and the values that a network expects."""

    fit: Literal["crop", "stretch", "squash", "letterbox", "pad"] = "crop"
    """How an image gets the size of the input.

    `crop` covers the input, and keeps the centre. `stretch` changes the proportions. `squash`
    stretches to a larger size with the input's proportions, and keeps the centre, as Caffe does.
    `letterbox` keeps the proportions, and pads on both sides. `pad` does the same, but pads on the
    right or below.
    """
    resize: Annotated[int, msgspec.Meta(ge=0, le=MAX_SIDE)] = 0
    """Length of the shorter side before a crop. 0, or too short: the least that covers the input.
    """
    rounding: Literal["even", "down"] = "even"
    """How a crop's offset is rounded if the excess is odd.

    torchvision and timm round to the even number, and transformers rounds down.
    """
    padding: Annotated[int, msgspec.Meta(ge=0, le=255)] = 114
    """Grey level of the padding. Source: the letterbox of Ultralytics and of YOLOX."""
    interpolation: Literal["nearest", "bilinear", "bicubic", "lanczos", "opencv", "draft"] = (
        "bilinear"
    )
    """The filter for resizing.

    Pillow's filters average when they shrink. `opencv` is OpenCV's default, which is bilinear
    between the four nearest pixels. `draft` is bilinear, but decodes large JPEG files at a lower
    resolution. That is faster, and changes the values a little.
    """
    colours: Literal["rgb", "bgr"] = "rgb"
    scale: float = 1 / 255
    """The network gets (level * scale - mean) / std, for levels of 0 to 255."""
    mean: tuple[float, ...] = (0.0,)
    """Mean of each channel in the network's order, or one mean for all channels."""
    std: tuple[float, ...] = (1.0,)

    def __post_init__(self) -> None:
        numbers = (self.scale, *self.mean, *self.std)
        if not (
            {len(self.mean), len(self.std)} <= {1, 3}
            and min(self.scale, *self.std) > 0
            and all(map(math.isfinite, numbers))
        ):
            raise InvalidConfig(
                "mean and std must have one number, or one for each channel, and scale and std"
                f" must be positive; got {self.mean}, {self.std} and the scale {self.scale}"
            )

    @property
    def resampling(self) -> Image.Resampling:
        """The Pillow filter for `interpolation`; bilinear for `opencv` and `draft`."""
        return Image.Resampling[
            self.interpolation.replace("draft", "bilinear").replace("opencv", "bilinear").upper()
        ]

    def check_normalisation(self, channels: int) -> None:
        """Raise InvalidConfig unless mean and std fit the scale and the number of channels."""
        white = 255 * self.scale
        for number in map(abs, self.mean + self.std):
            # The number seems meant for 0..255 with values of 0..1, or the other way round.
            if number > MAX_MEAN_OR_STD * white or 0 < number < 1 <= self.scale:
                raise InvalidConfig(
                    f"the mean {self.mean} and the std {self.std} do not fit values of 0 to"
                    f" {white:g}; give --mean and --std for that range, or add the model with"
                    " another --scale: 1 for 0 to 255, 0.00392157 for 0 to 1"
                )

        if not {len(self.mean), len(self.std)} <= {1, channels}:
            raise InvalidConfig(
                f"the network's images have {channels} channels, got the mean {self.mean} and the"
                f" std {self.std}"
            )

    def compute_affine(self) -> tuple[np.ndarray, np.ndarray]:
        """The gain and offset that turn levels into the network's values.

        Each is float32 [1, C or 1, 1, 1].
        """
        mean, std = (np.reshape(numbers, (1, -1, 1, 1)) for numbers in (self.mean, self.std))
        return (self.scale / std).astype(np.float32), (-mean / std).astype(np.float32)


IMAGENET = ImageSpec(mean=(0.485, 0.456, 0.406), std=(0.229, 0.224, 0.225))
"""The normalisation of most networks for colour photographs.

Source: torchvision's pretrained models.
"""


class Placement(NamedTuple):
    """Size and position of a resized image in the network's input, in pixels.

    It starts outside if it is cropped.
    """

    width: int
    height: int
    left: int = 0
    top: int = 0


class Frame(NamedTuple):
    """The size that images get, and how they get it."""

    height: int
    width: int
    spec: ImageSpec = ImageSpec()

    def place(self, width: int, height: int) -> Placement:
        """The size and position in the frame that an image of this size gets."""
        if self.spec.fit == "stretch":
            return Placement(self.width, self.height)
        if self.spec.fit == "squash":
            width, height = self.width, self.height
        scales = self.width / width, self.height / height
        if self.spec.fit in CROPPING_FITS:
            scale = max(self.spec.resize / min(width, height), *scales)
            width, height = (int(side * scale + _ROUNDING_ERROR) for side in (width, height))
            rounded = round if self.spec.rounding == "even" else math.floor
            return Placement(
                width,
                height,
                -rounded((width - self.width) / 2),
                -rounded((height - self.height) / 2),
            )
        if self.spec.fit == "pad":
            return Placement(
                *(max(1, int(side * min(scales) + _ROUNDING_ERROR)) for side in (width, height))
            )

        width, height = (max(1, round(side * min(scales))) for side in (width, height))
        return Placement(width, height, (self.width - width) // 2, (self.height - height) // 2)

    def compute_seen_share(self, width: int, height: int) -> float:
        """Share of an image of this size that is inside the frame."""
        placed = self.place(width, height)
        return min(1.0, self.width / placed.width) * min(1.0, self.height / placed.height)

    def to_image(
        self, corners: np.ndarray, width: int, height: int, *, clip: bool = True
    ) -> np.ndarray:
        """Convert box corners from the frame's coordinates to those of an image of this size.

        The corners are [N, 4], in the order x1, y1, x2, y2.
        """
        placed = self.place(width, height)
        sides = np.array([width, height] * 2)
        moved: np.ndarray = (
            (corners - [placed.left, placed.top] * 2) * sides / ([placed.width, placed.height] * 2)
        )
        if clip:
            return np.clip(moved, 0, sides)
        return moved

    def fit(self, image: Image.Image | np.ndarray, placed: Placement | None = None) -> Image.Image:
        """The image, which may be uint8 [H, W, 3], with the frame's size.

        `placed`: by default as for the image's present size.

        Of a very long image only the part that remains is resized, because 1 x 5,000 pixels would
        otherwise grow to a gigabyte.
        """
        width, height = image.size if isinstance(image, Image.Image) else image.shape[1::-1]
        placed = placed or self.place(width, height)
        if self.spec.interpolation == "opencv" and placed[:2] != (width, height):
            planes = [
                Image.fromarray(plane) for plane in self.fit_planes(np.asarray(image), placed)
            ]
            return planes[0] if len(planes) == 1 else Image.merge("RGB", planes)

        size, box = self._find_seen_part(placed, width, height)
        pillow_image = image if isinstance(image, Image.Image) else Image.fromarray(image)
        if placed.width * placed.height > _MAX_CROPPED * self.width * self.height:
            return self._pad(pillow_image.resize(size, self.spec.resampling, box), placed)

        left, top = max(0, -placed.left), max(0, -placed.top)
        whole = pillow_image.resize(
            placed[:2], self.spec.resampling
        )  # as torchvision and transformers do; resizing a part gives other values
        return self._pad(
            whole if whole.size == size else whole.crop((left, top, left + size[0], top + size[1])),
            placed,
        )

    def fit_planes(self, pixels: np.ndarray, placed: Placement | None = None) -> np.ndarray:
        """Like `fit`, from uint8 [H, W] or [H, W, 3] to a new array, uint8 [C, H, W]."""
        if self.spec.interpolation != "opencv":
            return put_channels_first(self.fit(pixels, placed)).copy()

        height, width = pixels.shape[:2]
        placed = placed or self.place(width, height)
        size, box = self._find_seen_part(placed, width, height)
        left, top = max(0, placed.left), max(0, placed.top)

        shape = (math.prod(pixels.shape[2:]), self.height, self.width)
        planes = np.full(shape, self.spec.padding, np.uint8)
        resize_like_opencv(pixels, box, planes[:, top : top + size[1], left : left + size[0]])
        return planes

    def _find_seen_part(
        self, placed: Placement, width: int, height: int
    ) -> tuple[tuple[int, int], Box]:
        """The size of the resized image's part inside the frame, and its place in the original."""
        size = min(self.width, placed.width), min(self.height, placed.height)
        left, top = max(0, -placed.left), max(0, -placed.top)
        x1, x2 = (x * width / placed.width for x in (left, left + size[0]))
        y1, y2 = (y * height / placed.height for y in (top, top + size[1]))
        return size, (x1, y1, x2, y2)

    def _pad(self, image: Image.Image, placed: Placement) -> Image.Image:
        if image.size == (self.width, self.height):
            return image
        padded = Image.new("L", (self.width, self.height), self.spec.padding).convert(image.mode)
        padded.paste(image, (placed.left, placed.top))
        return padded

    def compute_needed_share(self, width: int, height: int) -> float:
        """Share of the resolution of an image of this size that the frame needs.

        It is 1 except with `draft`.
        """
        if self.spec.interpolation != "draft":
            return 1.0
        return min(
            1.0, REDUCING_GAP * max(self.height, self.width, self.spec.resize) / min(width, height)
        )

    def reduce(self, image: Image.Image) -> None:
        """Let Pillow decode a JPEG file at 1/2, 1/4 or 1/8 of its resolution, if that is enough."""
        if (needed := self.compute_needed_share(*image.size)) < 1:
            image.draft(None, (math.ceil(image.width * needed), math.ceil(image.height * needed)))


class ImageHeader(NamedTuple):
    """What an image file says about itself."""

    width: int
    """Width of the image after it is turned upright."""
    height: int
    is_animated: bool
    """Whether it has further frames or pages, which are not read."""


def read_header(source: Path | Buffer) -> ImageHeader:
    """The header of an image file, or of its content. Raises InvalidImage."""
    if (size := _find_plain_size(source, MAX_PIXELS)) is not None:
        return ImageHeader(*size, is_animated=False)
    with _open_image(source) as image:
        width, height = reversed(image.size) if _is_on_its_side(image) else image.size
        # MPO adds previews.
        return ImageHeader(
            width, height, image.format != "MPO" and getattr(image, "is_animated", False)
        )


def read_orientation(source: Path | Buffer) -> int:
    """The EXIF orientation, from 1 to 8; 1 if it cannot be read. Raises InvalidImage."""
    with _open_image(source) as image, suppress(Exception):  # as in `_turn_upright`
        orientation = image.getexif().get(ExifTags.Base.Orientation, 1)
        if orientation in range(1, 9):
            return int(orientation)
    return 1


def are_grey(files: Sequence[Path]) -> bool:
    """Whether all images are greyscale according to their headers. Raises InvalidImage."""
    modes = set()
    for file in files:
        with _open_image(file) as image:
            modes.add(image.mode)
    return modes <= _GREY


def read_image(
    source: Path | Buffer, mode: Mode, frame: Frame | None = None, max_pixels: int = MAX_PIXELS
) -> Image.Image:
    """Read an image from a file or its content, and fit it into the frame, if there is one.

    Raises InvalidImage if it is no image, is damaged, or has more than `max_pixels`; OutOfMemory if
    this host cannot decode it.
    """
    # A plain JPEG file takes a shortcut (plain_jpeg.py), unless half of its resolution is enough,
    # which `Frame.reduce` can exploit.
    size = _find_plain_size(source, max_pixels)
    if (
        size is not None
        and not isinstance(source, Path)
        and mode == "RGB"
        and frame is not None
        and frame.compute_needed_share(*size) > 0.5
    ):
        _check_memory(source, size, "JPEG")
        with suppress(ValueError):  # Pillow's own way tells what is wrong
            return frame.fit(decode_plain(source, size))

    with _open_image(source, max_pixels) as image:
        full_size = image.size
        if frame is not None:
            frame.reduce(image)

        decoded_size = image.size
        _check_memory(source, decoded_size, image.format)
        _turn_upright(image)
        if image.size != decoded_size:  # it was turned by a quarter
            full_size = full_size[::-1]

        shown = _as_shown(image, image.format)
        if frame is None:
            return shown.convert(mode)

        return frame.fit(
            shown if shown.mode == mode else shown.convert(mode), frame.place(*full_size)
        )


def convert_image(image: Image.Image, mode: Mode) -> Image.Image:
    """A copy of an image in memory, as `read_image` would read it from a file.

    Raises InvalidImage.
    """
    with _convert_errors("the image"):
        _check_pixels(image, MAX_PIXELS)
        own = image.copy()
        _turn_upright(own)
        shown = _as_shown(own, image.format)
        if shown.mode == mode:
            return shown
        return shown.convert(mode)


def read_file(file: Path) -> np.ndarray:
    """The content of an image file, as requests send it: uint8 [number of bytes].

    Raises InvalidImage for an invalid header.
    """
    with _open_image(file):
        return np.fromfile(file, dtype=np.uint8)


def read_images(files: Sequence[Path], mode: Mode, frame: Frame | None = None) -> np.ndarray:
    """Read images to uint8 [N, C, H, W]. Without a frame, they must have the same size.

    With a frame, the array is in a temporary file, so that a data set may be larger than the
    memory.
    Raises InvalidDataset if sizes differ, or if there are too many.
    """
    first = put_channels_first(read_image(files[0], mode, frame))
    shape = (len(files), *first.shape)
    if frame is None:
        check_size(files[0].parent, len(files) * first.nbytes)
        images = np.empty(shape, dtype=np.uint8)
    else:
        get_cache_dir().mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=get_cache_dir()) as space:
            images = np.asarray(np.memmap(space, dtype=np.uint8, shape=shape, mode="w+"))

    for index, file in enumerate(files):
        image = put_channels_first(read_image(file, mode, frame))
        if image.shape != first.shape:
            raise InvalidDataset(
                f"{files[0]} is {_format_size(first)} and {file} {_format_size(image)}; resize them"
                " to one size first"
            )
        images[index] = image
    return images


def put_channels_first(image: Image.Image) -> np.ndarray:
    """A greyscale or colour image as uint8 [C, H, W]."""
    values = np.asarray(image)
    if values.ndim == 2:
        return values[None]
    return values.transpose(2, 0, 1)


def fit_pixels(pixels: np.ndarray, channels: int, frame: Frame) -> np.ndarray:
    """A camera's pixels, uint8 [H, W, 3], as a model's input, uint8 [1, C, H, W]."""
    if channels == 1:
        pixels = np.asarray(Image.fromarray(pixels).convert("L"))
    return frame.fit_planes(pixels)[None]


class ImageFiles:
    """Images as files in memory, which are decoded when they are read.

    Behaves like an array uint8 [N, 1, C, H, W] for `len`, `shape`, `dtype`, iteration,
    `np.asarray`, and indexing of the first axis.
    """

    dtype = np.dtype(np.uint8)

    def __init__(self, files: Sequence[bytes], channels: int, frame: Frame) -> None:
        self.files = tuple(files)
        self.channels = channels
        self.frame = frame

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
    def __getitem__(self, index: slice | np.ndarray) -> ImageFiles: ...
    def __getitem__(
        self, index: int | np.integer[Any] | slice | np.ndarray
    ) -> np.ndarray | ImageFiles:
        """A decoded image uint8 [1, C, H, W], or some of the files."""
        if isinstance(index, slice | np.ndarray):
            chosen = np.arange(len(self))[index].tolist()
            return ImageFiles([self.files[each] for each in chosen], self.channels, self.frame)
        return decode_image(self.files[index], self.channels, self.frame)

    def __array__(self, dtype: Any = None, *, copy: bool | None = None) -> np.ndarray:
        check_size("the data set", math.prod(self.shape))
        return np.stack(list(self)).astype(dtype or self.dtype, copy=False)


def decode_image(
    data: Buffer, channels: int, frame: Frame, max_pixels: int = MAX_PIXELS
) -> np.ndarray:
    """The content of an image file -> uint8 [1, C, H, W]. Raises InvalidImage."""
    return np.ascontiguousarray(
        put_channels_first(read_image(data, "L" if channels == 1 else "RGB", frame, max_pixels))
    )[None]


def _find_plain_size(source: Path | Buffer, max_pixels: int) -> tuple[int, int] | None:
    size = None if isinstance(source, Path) else read_plain_size(source)
    if size is not None and math.prod(size) <= max_pixels:
        return size
    return None


def _format_size(image: np.ndarray) -> str:
    return f"{image.shape[2]}x{image.shape[1]}"


def _turn_upright(image: Image.Image) -> None:
    """Rotate the image by its EXIF orientation, if that can be read."""
    image.load()
    with suppress(Exception):  # Pillow raises errors of many kinds for damaged metadata
        ImageOps.exif_transpose(image, in_place=True)


def _is_on_its_side(image: Image.Image) -> bool:
    """Whether `_turn_upright` exchanges width and height.

    For TIFF files, Pillow has done that already.
    """
    try:
        return image.format != "TIFF" and image.getexif().get(ExifTags.Base.Orientation) in (
            5,
            6,
            7,
            8,
        )
    except Exception:  # noqa: BLE001  # as above
        return False


def _as_shown(image: Image.Image, kind: str | None) -> Image.Image:
    """The image with 8 bits per channel and without transparency.

    `kind`: Pillow's name of the file format.
    """
    shown = _reduce_to_8_bits(image, kind)
    if shown.has_transparency_data:
        return _paste_on_white(shown)
    return shown


def _paste_on_white(image: Image.Image) -> Image.Image:
    """Put an image with transparent parts on a white background.

    This makes few copies, because the image may have 256 MB.
    """
    front = image if image.mode == "RGBA" else image.convert("RGBA")
    white = Image.new("RGB", image.size, "white")
    white.paste(front, mask=front)
    return white


def _reduce_to_8_bits(image: Image.Image, kind: str | None) -> Image.Image:
    """The image with 8 bits per channel, because Pillow would clip larger values at 255.

    `kind`: Pillow's name of the file format.

    Raises ValueError for floats and 32-bit integers, whose range is unknown.
    """
    if image.mode == "F" or (image.mode == "I" and kind not in _WIDENED):
        raise ValueError(
            f"the range of its values (mode {image.mode}) is unknown; save it with 8 or 16 bits per"
            " channel"
        )
    if image.mode not in _DEEP:
        return image
    return Image.fromarray((np.asarray(image).astype(np.uint16) >> 8).astype(np.uint8))


class _GuardedFile(io.BytesIO):
    """Bounds a header.

    Pillow makes objects of about 256 bytes for each of its parts, which in TIFF may be single
    bytes.
    """

    is_in_header = True
    _num_reads = _num_bytes = _checked_bytes = 0

    def read(self, size: int | None = -1) -> bytes:
        part = super().read(size)
        if self.is_in_header:
            self._num_reads += 1
            self._num_bytes += len(part)
            if self._num_reads > MAX_HEADER_READS:
                raise ValueError("its header has too many parts")
            if self._num_bytes > 1.1 * self._checked_bytes and self.getvalue().startswith(
                TIFF_PREFIXES
            ):
                self._checked_bytes = self._num_bytes
                check_free_memory("the header", 256 * self._num_bytes)
        return part


class _StillGif(GifImagePlugin.GifImageFile):
    """Ignores disposal, for which Pillow allocates a whole frame while it reads the header."""

    disposal_method: Any = property(lambda _: 0, lambda *_: None)


@contextmanager
def _open_image(source: Path | Buffer, max_pixels: int = MAX_PIXELS) -> Iterator[Image.Image]:
    """Open an image. All errors, also those in the `with` block, become InvalidImage."""
    name, file = (
        (str(source), source)
        if isinstance(source, Path)
        else (f"the file of {len(source)} bytes", _GuardedFile(source))
    )
    is_gif = not isinstance(source, Path) and source[:3] == b"GIF"
    formats = (
        ("JPEG", "PNG") if not isinstance(source, Path) and source[:2] in JPEG_OR_PNG else FORMATS
    )
    with (
        _convert_errors(name),
        _StillGif(file) if is_gif else Image.open(file, formats=formats) as image,
    ):
        if isinstance(file, _GuardedFile):
            file.is_in_header = False
        _check_pixels(image, max_pixels)
        if image.format == "PNG":
            # Pillow would decode all pixels to find EXIF data behind them, where the standard
            # allows none and browsers ignore them.
            header = Image.Image()
            header.info = image.info.copy()
            image.getexif = header.getexif  # type: ignore[method-assign]
        yield image


@contextmanager
def _convert_errors(name: str) -> Iterator[None]:
    try:
        yield
    except MemoryError:
        raise
    except Exception as exc:
        if isinstance(exc, UnidentifiedImageError):
            reason = f"expected one of the formats {', '.join(FORMATS)}"
        else:
            reason = str(exc)
        raise InvalidImage(f"{name} is not a readable image: {reason}") from exc


def _check_pixels(image: Image.Image, max_pixels: int) -> None:
    if not 0 < image.width * image.height <= max_pixels or max(image.size) > MAX_SIDE:
        raise ValueError(
            f"it has {image.width}x{image.height} pixels, at most {max_pixels} are allowed, and"
            f" {MAX_SIDE} on a side"
        )


def _check_memory(source: Path | Buffer, size: tuple[int, int], kind: str | None) -> None:
    """Refuse a request's image before its pixels are allocated.

    `kind`: Pillow's name of the file format.
    """
    needed_bytes = math.prod(size) * (
        COPIED_PIXEL_BYTES if kind in ("AVIF", "WEBP") else PIXEL_BYTES
    )
    if isinstance(source, Path):
        return

    what = f"decoding {size[0]}x{size[1]} pixels"
    if needed_bytes > max(BOMB_BYTES, BOMB_RATIO * len(source)):
        raise InvalidImage(
            f"{what} needs {needed_bytes / 1e6:.0f} MB, so it counts as a decompression bomb; send"
            " a smaller image"
        )
    check_free_memory(what, needed_bytes)
