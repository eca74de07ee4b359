"""Conversion of a client's files, images and arrays to the tensors of a request."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from numpy.typing import ArrayLike
from PIL import Image

from drlctl.client.images import load_drawing
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.artifacts.tensor_types import TEXT, TensorType, to_message
from drlctl.runtime.artifacts.text_input import (
    TEXT_FIELDS,
    TextInput,
    Tokens,
    decode_text,
    tokenize,
)
from drlctl.runtime.artifacts.text_list import MAX_TEXTS, join_rows
from drlctl.runtime.errors import InvalidDataset, InvalidInput, InvalidTensor
from drlctl.runtime.media.images import (
    MAX_PIXELS,
    Frame,
    convert_image,
    put_channels_first,
    read_file,
    read_header,
)
from drlctl.runtime.media.video import VideoFrame
from drlctl.runtime.media.video_packets import CodedFrame
from drlctl.runtime.models.datasets.arrays import (
    has_dtype,
    is_array_file,
    order_inputs,
    read_arrays,
    split_by_example,
)
from drlctl.runtime.models.datasets.sounds import SUFFIX, fit_samples, read_samples
from drlctl.runtime.models.spec.preprocessing import describe_missing, list_missing
from drlctl.runtime.storage.text import read_text

Data = (
    str
    | os.PathLike[str]
    | bytes
    | bytearray
    | memoryview
    | Image.Image
    | VideoFrame
    | ArrayLike
    | Mapping[str, ArrayLike]
)
"""The input of one request. docs/deploy/requests.md has all kinds."""

DRAWINGS = "digits"
"""The data set whose models expect drawings prepared by `load_drawing`."""
MAX_LIST_CHARS = 1_000_000
"""The characters of all texts in a list. Their tokens then fit into one message."""
QUICK_JPEG_BYTES = 1 << 18
QUICK_TENSOR_BYTES = 1 << 20


class RequestInput(msgspec.Struct, frozen=True):
    """The input of a request."""

    tensors: list[np.ndarray]
    """The input tensors.

    They share no memory with the caller's data, which may change while the request is under way.
    """
    image_size: tuple[int, int] | None = None
    """Width and height of an image before it was resized."""
    notes: tuple[str, ...] = ()
    """The parts of the data that the model does not get."""
    is_text: bool = False
    """Whether the tensors are the tokens of plain text."""
    items: tuple[RequestInput, ...] = ()
    """For a list of texts, the input of each."""
    coded: CodedFrame | None = None
    """The packets from which a server can rebuild the tensors, for a frame of a video."""


def to_input(
    data: Data, manifest: Manifest, *, index: int = 0, ink: bool | None = None, bgr: bool = False
) -> RequestInput:
    """Convert a caller's data to the input of a request.

    Args:
        data: The caller's data.
        manifest: The model.
        index: The example to take from a file of arrays.
        ink: Prepare an image as a drawing. With None, that is done if the model was trained on
            `digits`.
        bgr: The channels of a camera's array are in OpenCV's order.

    Raises:
        InvalidDataset: A file cannot be read.
        InvalidTensor: The data do not fit the model.
        InvalidInput: The index is out of range.
    """
    if isinstance(data, VideoFrame):
        return _from_video(data, manifest, ink=ink)
    if manifest.text is not None and (fields := _find_texts(data)):
        return _from_texts(fields, manifest.text, manifest.own_inputs)

    is_drawing = takes_drawing(manifest, ink=ink)
    # For a model whose only input is text, a str is that text. For all others it is a path.
    takes_string = [own.dtype for own in manifest.own_inputs] == [TEXT]
    if takes_string and isinstance(data, os.PathLike) and not is_array_file(Path(data)):
        data = _read_text_file(Path(data))
    if takes_string and isinstance(data, str):
        data = np.full((1,) * len(manifest.own_inputs[0].shape or (1,)), data)
    if bgr and isinstance(data, str | os.PathLike | bytes | bytearray | memoryview | Image.Image):
        raise InvalidTensor(
            "`bgr` is for a camera's array, but a file or a PIL image knows the order of its"
            " colours"
        )

    if isinstance(data, bytes | bytearray | memoryview):
        return _from_content(bytes(data), manifest, is_drawing=is_drawing)
    if isinstance(data, str | os.PathLike):
        return _from_file(Path(data), manifest, index, is_drawing=is_drawing)
    if isinstance(data, Image.Image):
        return _from_image(data, manifest, is_drawing=is_drawing)
    return _from_arrays(data, manifest, is_drawing=is_drawing, bgr=bgr)


def is_quick_to_convert(data: Data, manifest: Manifest, *, ink: bool | None = None) -> bool:
    """Whether an event loop may call `to_input` itself.

    It may if that only reads a small JPEG file's header, or copies small tensors.
    """
    if isinstance(data, bytes | bytearray):
        return (
            len(data) <= QUICK_JPEG_BYTES
            and data.startswith(b"\xff\xd8")
            and not takes_drawing(manifest, ink=ink)
        )

    tensors = list(data.values()) if isinstance(data, dict) else [data]
    for tensor in tensors:
        if (
            not isinstance(tensor, np.ndarray)
            or tensor.dtype.kind not in "biuf"
            or tensor.nbytes * len(tensors) > QUICK_TENSOR_BYTES
        ):
            return False
        if tensor.dtype == np.uint8 and tensor.ndim < 4:  # a file or a camera's frame
            return False
    return True


def is_file_array(array: np.ndarray, manifest: Manifest) -> bool:
    """Whether an array has the bytes of an image file, as from numpy.fromfile and cv2.imencode."""
    return (
        manifest.images is not None
        and array.dtype == np.uint8
        and (array.ndim == 1 or array.shape[1:] == (1,))
    )


def takes_drawing(manifest: Manifest, *, ink: bool | None) -> bool:
    """Whether an image is prepared as a drawing.

    `ink` decides that. If it is None, only models that were trained on `digits` take drawings.
    """
    if ink is None:
        return manifest.dataset == DRAWINGS
    return ink


# ---------------------------------------------------------------- texts


def _find_texts(data: Data) -> list[str | list[str]]:
    """The `text` and perhaps the `text_pair` in the data; empty if the data are tokens."""
    if isinstance(data, os.PathLike) and not is_array_file(Path(data)):
        return [_read_text_file(Path(data))]
    if isinstance(data, bytes | bytearray | memoryview):
        return [decode_text(data)]
    if isinstance(data, str):
        return [data]
    if isinstance(data, os.PathLike):
        return []

    named = data if isinstance(data, Mapping) else {TEXT_FIELDS[0]: data}
    found = {name: _read_field(value) for name, value in named.items()}
    if all(field is None for field in found.values()):
        return []

    fields = [field for name in TEXT_FIELDS[: len(found)] if (field := found.get(name)) is not None]
    if len(fields) != len(found):
        raise InvalidTensor(
            'expected a text, a list of texts, or pairs like {"text": QUERY, "text_pair":'
            f" PASSAGES}}; got {', '.join(map(str, found))}"
        )
    return fields


def _read_field(value: object) -> str | list[str] | None:
    """The text or the texts in a value; None if it has numbers. Raises InvalidTensor."""
    if isinstance(value, str):
        return value
    # In an array, each text would take as much memory as the longest.
    if isinstance(value, list | tuple) and any(isinstance(each, str) for each in value):
        if not all(isinstance(each, str) for each in value):
            raise InvalidTensor("a list of texts must have only texts")
        return list(value)
    if isinstance(value, list | tuple) and not value:
        return []

    array = _as_array(value)
    if array.dtype.kind not in "OU":
        return None
    if array.shape[1:] not in ((), (1,)):
        raise InvalidTensor(
            f"texts must have the shape [N] or [N, 1], got {list(array.shape)}; give the second"
            " texts of pairs as `text_pair`"
        )
    texts: list[str] = array.ravel().tolist()
    return texts if array.ndim else texts[0]


def _from_texts(
    fields: Sequence[str | list[str]], spec: TextInput, types: Sequence[TensorType]
) -> RequestInput:
    """The input for a text or a pair, or for a list. One text is paired with each of a list."""
    columns = [[field] if isinstance(field, str) else field for field in fields]
    count = max(map(len, columns))
    if not 0 < count <= MAX_TEXTS or any(len(column) not in (1, count) for column in columns):
        raise InvalidTensor(
            f"a list has 1 to {MAX_TEXTS} texts, and `text_pair` as many as `text`; got"
            f" {' and '.join(str(len(column)) for column in columns)}. `infer_batch` takes more"
        )

    samples = list(zip(*(column * (count // len(column)) for column in columns), strict=True))
    num_chars = sum(len(text) for sample in samples for text in sample)
    if count > 1 and num_chars > MAX_LIST_CHARS:
        raise InvalidTensor(
            f"a list of texts has at most {MAX_LIST_CHARS} characters, got {num_chars}; split it"
        )

    items = tuple(_from_tokens(tokenize(spec, sample, types)) for sample in samples)
    if all(isinstance(field, str) for field in fields):
        return items[0]
    if count == 1:
        return msgspec.structs.replace(items[0], items=items)
    notes = [f"item {index}: {note}" for index, item in enumerate(items) for note in item.notes]
    tensors = join_rows([item.tensors for item in items])
    return RequestInput(tensors, notes=tuple(notes), is_text=True, items=items)


def _read_text_file(path: Path) -> str:
    """The text in a file, without the line end that editors add to it."""
    return read_text(path, InvalidDataset).rstrip("\n")


def _from_tokens(tokens: Tokens) -> RequestInput:
    if not tokens.is_truncated:
        return RequestInput(tokens.tensors, is_text=True)
    note = f"the text was truncated to {tokens.tensors[0].size} tokens"
    return RequestInput(tokens.tensors, notes=(note,), is_text=True)


# ---------------------------------------------------------------- files


def _from_file(path: Path, manifest: Manifest, index: int, *, is_drawing: bool) -> RequestInput:
    if path.suffix.lower() == SUFFIX and manifest.sampling_rate_hz:
        return _from_sound(path, manifest)
    if not is_array_file(path):
        _check_takes_images(
            manifest, f"{path.suffix} files".lstrip(), "a file of numpy.savez with the arrays"
        )
        if is_drawing:
            return RequestInput([load_drawing(path, manifest.input)])
        return _from_image_file(read_file(path), manifest)

    found = read_arrays(path, manifest.input_names)
    columns = split_by_example(
        found, _choose_types(manifest, next(iter(found.inputs.values()))), path
    )
    count = len(columns[0])
    if not 0 <= index < count:
        raise InvalidInput(
            f"{path} has {count} examples, so the index must be in 0..{count - 1}; got {index}"
        )

    notes = (f"the model got example {index} of the file's {count}",) if count > 1 else ()
    return RequestInput([np.asarray(column[index]) for column in columns], notes=notes)


def _from_content(content: bytes, manifest: Manifest, *, is_drawing: bool) -> RequestInput:
    """The input for the bytes of a sound or image file."""
    if manifest.sampling_rate_hz:
        return _from_sound(content, manifest)
    _check_takes_images(manifest, "bytes")
    if is_drawing:
        return RequestInput([load_drawing(content, manifest.input)])
    return _from_image_file(np.frombuffer(content, np.uint8), manifest)


def _from_sound(file: Path | bytes, manifest: Manifest) -> RequestInput:
    """The input for a sound file.

    It has all samples if the model takes that number of them, and else as many as the model takes.
    """
    samples = read_samples(file, manifest.sampling_rate_hz)
    whole = (*manifest.input.shape[:-1], len(samples))
    if manifest.own_inputs and manifest.own_inputs[0].allows(whole):
        shape = whole
    else:
        shape = manifest.input.shape

    tensor = fit_samples(samples, shape, standardise=manifest.standardises_sounds)
    if tensor.size >= len(samples):
        return RequestInput([tensor])

    kept_s, length_s = (count / manifest.sampling_rate_hz for count in (tensor.size, len(samples)))
    return RequestInput(
        [tensor], notes=(f"the model heard only the first {kept_s:.3g} s of {length_s:.3g} s",)
    )


# ---------------------------------------------------------------- images


def _from_image_file(content: np.ndarray, manifest: Manifest) -> RequestInput:
    """A file, uint8 [number of bytes], is sent as it is. Nodes decode it."""
    width, height, is_animated = read_header(content.data)
    frames = ("the model saw only the first of the file's frames",) if is_animated else ()
    return RequestInput(
        [content], (width, height), (*_describe_crop(manifest.frame, width, height), *frames)
    )


def _from_image(image: Image.Image, manifest: Manifest, *, is_drawing: bool) -> RequestInput:
    """An image in memory is resized here, as nodes resize a PNG file.

    It is sent as pixels, uint8 [1, C, H, W].
    """
    _check_takes_images(manifest, "images")
    if is_drawing:
        return RequestInput([load_drawing(image, manifest.input)])
    upright = convert_image(image, "L" if manifest.input.shape[1] == 1 else "RGB")
    pixels = np.ascontiguousarray(put_channels_first(manifest.frame.fit(upright)))[None]
    return RequestInput([pixels], upright.size, _describe_crop(manifest.frame, *upright.size))


def _from_video(frame: VideoFrame, manifest: Manifest, *, ink: bool | None) -> RequestInput:
    """The input for a frame of a video, with its packets if a server would get the same input."""
    converted = to_input(frame.pixels, manifest, ink=ink)
    if converted.image_size is None:  # a drawing
        return converted
    return msgspec.structs.replace(converted, coded=frame.coded)


def _from_frame(
    frame: np.ndarray, manifest: Manifest, *, is_drawing: bool, bgr: bool
) -> RequestInput:
    """The input for a camera's frame, uint8 [H, W] or [H, W, C]."""
    # The quick way needs three channels in both the frame and the model's input [1, C, H, W].
    has_three_channels = frame.shape[2:] == manifest.input.shape[1:2] == (3,)
    if has_three_channels and 0 < frame.size <= 3 * MAX_PIXELS and not is_drawing:
        return _from_colours(frame, manifest, bgr=bgr)
    return _from_image(_to_image(frame, bgr=bgr), manifest, is_drawing=is_drawing)


def _from_colours(frame: np.ndarray, manifest: Manifest, *, bgr: bool) -> RequestInput:
    """The input for a colour frame, uint8 [H, W, 3].

    It is resized without copies at its full size.
    """
    pixels = manifest.frame.fit_planes(frame)
    if bgr:
        pixels = pixels[::-1]
    height, width = frame.shape[:2]
    return RequestInput(
        [np.ascontiguousarray(pixels)[None]],
        (width, height),
        _describe_crop(manifest.frame, width, height),
    )


def _is_frame(array: np.ndarray, manifest: Manifest) -> bool:
    """Whether an array is a camera's image: [H, W], or [H, W, C] with 1, 3 or 4 channels."""
    if array.ndim != 3:
        return array.ndim == 2
    return array.shape[2] in {1, 3, 4} and array.shape != manifest.input.shape[1:]


def _to_image(frame: np.ndarray, *, bgr: bool) -> Image.Image:
    if frame.ndim == 2 or frame.shape[2] == 1:
        return Image.fromarray(frame.reshape(frame.shape[:2]))
    # A fourth channel of zeros is padding, as in BGRx. As alpha, it would hide the whole image.
    is_padded = frame.shape[2] == 4 and not frame[..., 3].any()
    image = Image.fromarray(frame[..., :3] if is_padded else frame)
    if not bgr:
        return image
    blue, green, red, *alpha = image.split()
    return Image.merge(image.mode, (red, green, blue, *alpha))


@lru_cache(maxsize=64)
def _describe_crop(frame: Frame, width: int, height: int) -> tuple[str, ...]:
    share = frame.compute_seen_share(width, height)
    if share < 0.995:
        return (f"the model saw only the centre, {share:.0%} of the image",)
    return ()


def _check_takes_images(manifest: Manifest, given: str, form: str = "the arrays") -> None:
    if manifest.images is not None:
        return

    expected = ", ".join(f"{own.name} {own}" for own in _choose_types(manifest, np.empty(0)))
    if missing := list_missing(manifest.origins):
        raise InvalidTensor(
            f"{describe_missing(manifest.model, missing)}. Until then, give {form} {expected}"
        )

    may_be_for_files = len(manifest.own_inputs) == 1 and not manifest.sampling_rate_hz
    hint = ". If it is for images or sounds, add it with --preprocess" if may_be_for_files else ""
    raise InvalidTensor(f"{manifest.model!r} takes no {given}; give {form} {expected}{hint}")


# ---------------------------------------------------------------- arrays


def _from_arrays(
    data: ArrayLike | Mapping[str, ArrayLike], manifest: Manifest, *, is_drawing: bool, bgr: bool
) -> RequestInput:
    """The input for the model's own tensors, or for an array with an image file or a frame."""
    if isinstance(data, Mapping):
        by_name = {str(name): tensor for name, tensor in data.items()}
    else:
        by_name = {"input": data}
    given = order_inputs(by_name, manifest.input_names, "the request")
    first = _as_array(given[0])

    if manifest.images is not None and first.dtype == np.uint8 and not isinstance(data, Mapping):
        if is_file_array(first, manifest):
            return _from_content(first.tobytes(), manifest, is_drawing=is_drawing)
        if _is_frame(first, manifest):
            return _from_frame(first, manifest, is_drawing=is_drawing, bgr=bgr)
    if bgr:
        raise InvalidTensor(
            "`bgr` is for a camera's array, uint8[height, width, 3], and a model of images; got"
            f" {_describe(first)}"
        )

    pairs = zip(given, _choose_types(manifest, first), strict=True)
    return RequestInput([_fit_tensor(tensor, own, manifest) for tensor, own in pairs])


def _choose_types(manifest: Manifest, first: np.ndarray) -> Sequence[TensorType]:
    """The types of the tensors that a request carries, which are usually the model's own inputs.

    They are the tensors at partition point 0 if the model has no inputs of its own, or if the
    first array has the pixels of an image.
    """
    are_pixels = (
        manifest.images is not None
        and first.dtype == np.uint8
        and first.shape[-3:] == manifest.input.shape[1:]
    )
    if manifest.own_inputs and not are_pixels:
        return manifest.own_inputs
    return manifest.input_types


def _as_array(data: Any) -> np.ndarray:
    """Convert a numpy array, a PyTorch tensor or nested lists to an array of numbers or texts."""
    try:
        array = np.asarray(data)
    except (TypeError, ValueError, RuntimeError) as exc:  # such as for a tensor on a GPU
        raise InvalidTensor(f"cannot make an array of the {type(data).__name__}: {exc}") from exc
    if array.dtype.kind == "O" and not all(isinstance(each, str) for each in array.flat):
        raise InvalidTensor(
            "expected a path, the bytes of a file, a PIL image, an array, or a dict of arrays, got"
            f" {type(data).__name__}; `infer_batch` takes several"
        )
    return array


def _fit_tensor(data: Any, own: TensorType, manifest: Manifest) -> np.ndarray:
    """A copy of the tensor as a message carries it. A batch axis of one may be missing."""
    tensor = _as_array(data)
    may_be_pixels = hasattr(data, "dtype") or manifest.images is not None
    batched = tensor if own.allows(tensor.shape) else tensor[None]
    fitted = _convert_dtype(batched, own, may_be_pixels=may_be_pixels)
    if not own.allows(fitted.shape) or not has_dtype(fitted, own):
        if missing := list_missing(manifest.origins):
            hint = f"; {describe_missing(manifest.model, missing)}"
        elif manifest.images is None:
            hint = ""
        else:
            hint = "; or give an image as uint8[height, width, 3], and several to `infer_batch`"
        raise InvalidTensor(
            f"input {own.name!r} of the model must be {own}, got {_describe(tensor)}{hint}"
        )
    return to_message(fitted)


def _convert_dtype(tensor: np.ndarray, own: TensorType, *, may_be_pixels: bool) -> np.ndarray:
    """A copy. Floats get the input's precision, and integers its width if they fit.

    Integers that `may_be_pixels` do not become floats, because the model would get them without its
    normalisation.
    """
    wanted = np.dtype(str if own.dtype == TEXT else own.dtype)
    if tensor.dtype == wanted:
        return tensor.copy()

    is_whole = tensor.dtype.kind in "iu"
    if wanted.kind == "f" and (tensor.dtype.kind == "f" or (is_whole and not may_be_pixels)):
        try:
            with np.errstate(over="raise"):
                return tensor.astype(wanted)
        except FloatingPointError as exc:
            raise InvalidTensor(
                f"input {own.name!r} has values that are too large for {wanted}"
            ) from exc
    if (
        wanted.kind in "iu"
        and is_whole
        and np.array_equal(narrowed := tensor.astype(wanted), tensor)
    ):
        return narrowed
    return tensor.copy()


def _describe(tensor: np.ndarray) -> str:
    return f"{tensor.dtype}{list(tensor.shape)}"
