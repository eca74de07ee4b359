"""The inputs of a user's network: their types, typical shapes, and image preprocessing.

`own` is the type that the network itself declares for an input. None in its shape is a variable
axis, and the shape None is unknown. `options` are those of `drlctl models add`. The preprocessing
is merged from several Sources, each of which gives some of the Settings. The first source that has
a setting wins. `known` is the result so far, and `published` is what the model's maker gives.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec
import numpy as np
from msgspec.structs import replace

from drlctl.runtime.artifacts.reading import BOXES, CLASS, LABELS
from drlctl.runtime.artifacts.tensor_types import TensorType
from drlctl.runtime.errors import InvalidConfig, InvalidDataset, InvalidModel
from drlctl.runtime.inference.own_inputs import is_channels_last
from drlctl.runtime.media.images import MAX_MEAN_OR_STD, ImageSpec
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.preprocessing import PRESETS
from drlctl.runtime.models.spec.settings import ASSUMED, Settings, Source, merge

IMAGE_SIDE = 224
OTHER_LENGTH = 64
"""Assumed lengths of the variable axes of images, and of other inputs without examples."""
IMAGE_SETTINGS = ImageSpec.__struct_fields__

_UNIT = PRESETS["0-1"].settings
_LETTERBOX = Settings(fit="letterbox", interpolation="opencv")
_YOLO = replace(_UNIT, fit="letterbox", interpolation="opencv")
_FAMILIES = {
    "yolov5": _YOLO,
    "yolov7": _YOLO,
    "yolov8": _YOLO,
    "yolov8-rows": _YOLO,
    "rows": _LETTERBOX,
    "yolox": replace(_YOLO, fit="pad", colours="bgr", scale=1.0),
    "torchvision": _UNIT,
    "ultralytics-rt-detr": replace(_UNIT, interpolation="opencv"),
}
"""Layout of boxes -> the preprocessing that it implies.

Source: the example programs of the makers. A layout implies no values if detectors with different
ones share it, as RT-DETR and RF-DETR do.
"""


def infer_module_inputs(
    arrays: Mapping[str, np.ndarray], options: ModelOptions, image: tuple[int, int] | None
) -> list[TensorType]:
    """Infer the inputs of a PyTorch module.

    Their shapes come from the arrays, the options, or an image's size. Raises InvalidConfig if no
    shape is known, and InvalidDataset for arrays that messages cannot carry.
    """
    if arrays:
        return [
            _make_type(name, array.dtype.name, (1, *array.shape[1:]))
            for name, array in arrays.items()
        ]

    shape = options.shape or ((1, 3, *image) if image else ())
    if not shape:
        raise InvalidConfig(
            "the input is unknown; give images, arrays, or a shape like --input 1x3x224x224, or"
            " 1x16000 for sounds"
        )

    further = [
        _make_type(name, spec.dtype, spec.shape) for name, spec in options.further_inputs.items()
    ]
    return [_make_type("input", options.dtype, shape), *further]


def infer_typical_inputs(
    types: Sequence[TensorType], options: ModelOptions, length: int = OTHER_LENGTH
) -> list[TensorSpec]:
    """The tensors of a request, for a model without arrays as examples.

    Variable axes have the lengths in the options. Otherwise they are assumed, and get `length`
    unless they are the first axis or those of an image. Raises InvalidModel and InvalidConfig.
    """
    names = [own.name for own in types]
    if unknown := [name for name in options.further_inputs if name not in names[1:]]:
        raise InvalidConfig(
            f"--input has {', '.join(unknown)}, but the graph's further inputs are"
            f" {', '.join(names[1:]) or 'none'}"
        )

    given = {name: spec.shape for name, spec in options.further_inputs.items()}
    if options.shape:
        given[names[0]] = options.shape
        length = options.shape[-1]

    specs = []
    for own in types:
        if own.dtype == "text" or (own.shape is None and own.name not in given):
            raise InvalidModel(
                f"the input {own.name!r} is {own}, so drlctl cannot make one up; give some with"
                " --example FILE.npz"
            )

        shape = given.get(own.name, _assume_shape(own.shape or (), length))
        if not own.allows(shape):
            raise InvalidModel(f"the input {own.name!r} is {own}, got {'x'.join(map(str, shape))}")
        specs.append(TensorSpec(shape=shape, dtype=own.dtype))
    return specs


def _assume_shape(declared: Sequence[int | None], length: int) -> tuple[int, ...]:
    """Give each variable axis of a declared shape its assumed length."""
    if len(declared) == 4:
        assumed: tuple[int, ...] = (1, 3, IMAGE_SIDE, IMAGE_SIDE)
    else:
        assumed = (1, *[length] * len(declared))  # with a spare entry
    return tuple(
        other if fixed is None else fixed for fixed, other in zip(declared, assumed, strict=False)
    )


def can_take_sounds(inputs: Sequence[TensorSpec]) -> bool:
    """Whether a request is one row of floats, such as [1, T] or [1, 1, T]."""
    first, *further = inputs
    return (
        not further and first.dtype == "float32" and sum(extent > 1 for extent in first.shape) == 1
    )


def mark_channel_axis(own: TensorType, shape: Sequence[int]) -> TensorType:
    """Fill in the input's number of channels, if only `shape` shows that they come last.

    `shape` comes from --input.
    """
    declared = own.shape or (None,) * 4
    if (
        len(shape) == len(declared) == 4
        and declared[3] is None
        and is_channels_last(replace(own, shape=tuple(shape)))
    ):
        return replace(own, shape=(*declared[:3], shape[3]))
    return own


def can_take_images(types: Sequence[TensorType]) -> bool:
    """Whether a network has a single input, which may be an image.

    An image is [1, C, H, W] or [1, H, W, C], with 1 or 3 channels.
    """
    first, *further = types
    shape = first.shape or (None,) * 4
    is_numeric = first.dtype == "uint8" or first.dtype.startswith("float")
    return (
        not further
        and is_numeric
        and len(shape) == 4
        and shape[0] in (1, None)
        and (shape[1] in (1, 3, None) or shape[3] in (1, 3))
    )


def has_three_channels(own: TensorType) -> bool:
    """Whether an input is declared like a colour image, [N, 3, H, W] or [N, H, W, 3]."""
    return 3 in (own.shape or ())[1::2]


def infer_pixels_input(
    types: Sequence[TensorType], options: ModelOptions, size: tuple[int, int] | None
) -> tuple[TensorSpec, bool]:
    """The specification of a network's image, uint8 [1, C, H, W], and whether its size is fixed.

    `size`: the size to use if it is not fixed.

    Raises InvalidConfig for a network that takes no images.
    """
    if not can_take_images(types):
        got = ", ".join(f"{own.name} {own}" for own in types)
        raise InvalidConfig(
            f"a network for images must have one input like 1x3x224x224 or 1x28x28x1, got {got};"
            " give the data as arrays, in a .npz file"
        )

    (own,) = types
    if options.shape and not (own.allows(options.shape) and len(options.shape) == 4):
        raise InvalidModel(
            f"the input {own.name!r} is {own}, got {'x'.join(map(str, options.shape))}"
        )

    _, *sides = options.shape or own.shape or (None,) * 4
    channels, height, width = (sides[2], *sides[:2]) if is_channels_last(own) else sides
    default = size or (IMAGE_SIDE, IMAGE_SIDE)
    pixels_shape = (1, channels or 3, height or default[0], width or default[1])
    return TensorSpec(shape=pixels_shape, dtype="uint8"), bool(height and width)


def imply_preprocessing(known: Settings) -> list[Source]:
    """The preprocessing that follows from the known mean and std, and from the layout of boxes."""
    # 0 and 1 are the same in both ranges.
    telling = {abs(number) for number in (known.mean or ()) + (known.std or ())} - {0, 1}
    sources = []
    if telling:
        scale = 1.0 if max(telling) > MAX_MEAN_OR_STD else 1 / 255
        sources.append(Source("mean and std", Settings(scale=scale)))
    if known.prediction_type == BOXES and known.boxes in _FAMILIES:
        sources.append(Source("the layout", _FAMILIES[known.boxes]))
    return sources


def find_missing(sources: Sequence[Source], own: TensorType, channels: int) -> list[str]:
    """The settings that a network with this input needs for images, and that are not known."""
    known, _ = merge([source for source in sources if source.origin != ASSUMED])
    needed = ["colours"] if channels > 1 else []
    if own.dtype != "uint8":
        needed += ["scale", "mean", "std"]
    return [name for name in needed if getattr(known, name) is None]


def assume_framing(known: Settings) -> Source:
    """The default way to give an image the input's size. Its other settings change no values.

    Only a classifier's or an embedding's images are cropped.
    """
    fit = "crop" if known.prediction_type in (CLASS, LABELS, "embedding") else "stretch"
    return Source(ASSUMED, replace(Settings(**msgspec.structs.asdict(ImageSpec())), fit=fit))


def adapt_preprocessing(published: Sequence[Source], known: Settings) -> list[Source]:
    """The published settings that change if the size or the colour order differs from the maker's.

    They override the maker's.
    """
    makers, origins = merge(published)
    sources = []
    if makers.size and makers.resize and known.size and known.size != makers.size:
        resize = round(makers.resize * min(known.size) / min(makers.size))
        sources.append(Source(ASSUMED, Settings(resize=resize)))
    if known.colours and known.colours != (makers.colours or "rgb"):
        sources += [
            Source(origins[name], replace(Settings(), **{name: values[::-1]}))
            for name in ("mean", "std")
            if (values := getattr(makers, name))
        ]
    return sources


def check_preset_fits(preset: Source, own: TensorType, channels: int) -> None:
    """Raise InvalidConfig if a network with this input cannot get the values of a preset."""
    settings = preset.settings
    if settings.scale is None:
        return
    if own.dtype == "uint8" and preset.origin != "0-255":
        raise InvalidConfig(
            f"--preprocess {preset.origin} needs an input of floats, got {own}; give 0-255"
        )
    if channels == 1 and len(settings.mean or ()) > 1:
        raise InvalidConfig(
            f"--preprocess {preset.origin} needs colour images, got the input {own}; give 0-1,"
            " 0-255 or inception, or give --mean and --std to `drlctl models add`"
        )


def make_image_spec(settings: Settings, own: TensorType, channels: int) -> ImageSpec:
    """The preprocessing of complete settings, for a network with this input.

    Raises InvalidConfig.
    """
    values = {name: getattr(settings, name) for name in IMAGE_SETTINGS}
    if own.dtype == "uint8":  # the network takes the pixels as they are
        values |= {"scale": 1.0, "mean": (0.0,), "std": (1.0,)}
    if own.dtype == "uint8" and settings.colours == "bgr" and not is_channels_last(own):
        raise InvalidConfig(
            f"--bgr needs another input than {own}, which nodes cannot tell from a decoded image;"
            " give arrays as data"
        )

    for name in ("mean", "std"):
        # One value stands for all channels, so three equal ones also fit a grey image.
        values[name] = values[name][:1] if len(set(values[name])) == 1 else values[name]

    try:
        images = msgspec.convert(values, ImageSpec)
    except msgspec.ValidationError as exc:
        raise InvalidConfig(
            f"a setting of the images is invalid: {exc}; `drlctl models add --help` has the choices"
        ) from exc

    images.check_normalisation(channels)
    return images


def _make_type(name: str, dtype: str, shape: Sequence[int]) -> TensorType:
    try:
        return msgspec.convert({"name": name, "dtype": dtype, "shape": shape}, TensorType)
    except msgspec.ValidationError as exc:
        raise InvalidDataset(
            f"the input {name!r} has the type {dtype}, which cannot be sent; use float32 or int64"
        ) from exc
