"""A model's preprocessing and the meaning of its outputs, in words for its user."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import msgspec

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.artifacts.reading import BOXES, CLASS, LABELS, TENSORS
from drlctl.runtime.host.advice import quote
from drlctl.runtime.media.images import CROPPING_FITS, ImageSpec
from drlctl.runtime.models.migrations import update_origins
from drlctl.runtime.models.spec.preprocessing import NEVER_GUESSED, describe_missing, list_missing
from drlctl.runtime.models.spec.settings import ASSUMED

SHOWN_CLASSES = 3
_FITS = {
    "crop": "crop: only the centre is kept",
    "stretch": "stretch: the whole image",
    "squash": "squash: stretched, and only the centre is kept",
    "letterbox": "letterbox: the whole image, in the centre",
    "pad": "pad: the whole image, at the top left",
}
_PREDICTION_TYPES = {
    CLASS: "class: one of several",
    LABELS: "labels: multi-label classification",
    TENSORS: "tensors: as the model returns them",
}


class Setting(msgspec.Struct, frozen=True):
    """One line of a model's description."""

    option: str
    """The option of `drlctl models add` that changes it."""
    value: str
    origin: str


def describe(manifest: Manifest) -> list[Setting]:
    """The settings of a user's network.

    Empty for a model that records no origins, such as one of the zoo.
    """
    if not manifest.origins:
        return []
    rows = [*_describe_inputs(manifest), *_describe_outputs(manifest)]
    origins = update_origins(manifest.origins)
    return [Setting(option, value, origins.get(name, ASSUMED)) for name, option, value in rows]


def describe_assumptions(manifest: Manifest) -> Iterator[str]:
    """Yield lines with the settings that had to be assumed, and with how to correct them.

    These are the settings that neither the user nor the model's maker gave.
    """
    if assumed := [
        f"  {setting.option:16} {setting.value}"
        for setting in describe(manifest)
        if setting.origin == ASSUMED
    ]:
        yield (
            f"ASSUMED for {manifest.model}; if it was trained otherwise, give these options to"
            " `drlctl models add`:"
        )
        yield from assumed


def read_guess(manifest: Manifest) -> dict[str, Any]:
    """The values that version 0.4.0 or an earlier one guessed, of those that now must be known."""
    if not manifest.origins:
        return {}
    origins = update_origins(manifest.origins)
    return {
        name: getattr(manifest.images if hasattr(manifest.images, name) else manifest, name)
        for name, _, _ in _describe_inputs(manifest)
        if name in NEVER_GUESSED and origins.get(name, ASSUMED) == ASSUMED
    }


def describe_guess(manifest: Manifest) -> list[str]:
    """Lines that ask the owner of a model to confirm `read_guess`; none if that is empty."""
    guess = read_guess(manifest)
    if not guess:
        return []
    return [
        (
            f"An earlier drlctl guessed the preprocessing of {manifest.model}:"
            f" {format_options(guess)}"
        ),
        f"If it is right: `drlctl models confirm {quote(manifest.model)}`",
        (
            "If it is wrong, add the model again with --preprocess, or on a site run `drlctl"
            f" release {quote(manifest.model)} --preprocess NAME`. Without labelled data, that may"
            " need --force."
        ),
    ]


def list_preprocessing_warnings(manifest: Manifest) -> list[str]:
    """Lines with a warning if the model's preprocessing is missing or guessed."""
    if missing := list_missing(manifest.origins):
        return [f"{describe_missing(manifest.model, missing)}. Until then it takes only tensors"]
    return describe_guess(manifest)


def format_options(values: Mapping[str, Any]) -> str:
    """The options of `drlctl models add` for values of the settings in NEVER_GUESSED."""
    options = []
    for name, value in values.items():
        if name == "colours":
            options.append(f"--{value}")
        elif name == "sampling_rate_hz":
            options.append(f"--sampling-rate {value}")
        else:
            numbers = value if isinstance(value, tuple) else (value,)
            options.append(f"--{name} {','.join(f'{number:.8g}' for number in numbers)}")
    return " ".join(options)


Row = tuple[str, str, str]
"""The name of a setting, its option, and its value."""


def _describe_inputs(manifest: Manifest) -> Iterator[Row]:
    if manifest.images is not None:
        yield (
            "size",
            "--input",
            f"images of {manifest.frame.width} x {manifest.frame.height} pixels",
        )
        yield from _describe_images(manifest, manifest.images)
    if manifest.sampling_rate_hz:
        yield (
            "sampling_rate_hz",
            "--sampling-rate",
            f"{manifest.sampling_rate_hz} Hz, the mean of all channels",
        )
        yield (
            "standardise",
            "--standardise",
            "to the mean 0 and the variance 1" if manifest.standardises_sounds else "no, in -1..1",
        )
        yield "size", "--input", _describe_length(manifest)


def _describe_images(manifest: Manifest, images: ImageSpec) -> Iterator[Row]:
    _, channels, height, width = manifest.input.shape
    yield "fit", "--fit", _FITS[images.fit]
    if images.fit in CROPPING_FITS:
        yield (
            "resize",
            "--resize",
            f"shorter side {max(images.resize, min(height, width))}, before the crop",
        )
    elif images.fit != "stretch":
        yield "padding", "--padding", f"grey level {images.padding}"

    yield ("interpolation", "--interpolation", images.interpolation)
    if channels > 1:
        yield "colours", "--rgb, --bgr", images.colours
    if manifest.own_inputs and manifest.own_inputs[0].dtype == "uint8":
        return

    yield "scale", "--scale", "1/255" if abs(images.scale * 255 - 1) < 1e-6 else f"{images.scale:g}"
    yield "mean", "--mean", ",".join(f"{number:g}" for number in images.mean)
    yield "std", "--std", ",".join(f"{number:g}" for number in images.std)


def _describe_length(manifest: Manifest) -> str:
    shape = manifest.own_inputs[0].shape if manifest.own_inputs else manifest.input.shape
    length = f"{max(manifest.input.shape) / manifest.sampling_rate_hz:.3g} s"
    if shape is None or shape[-1] is None:
        return f"audio of any length; examples are measured with {length}"
    return f"audio of {length}; longer clips are truncated, and shorter ones padded"


def _describe_outputs(manifest: Manifest) -> Iterator[Row]:
    reading = manifest.reading
    read = ", ".join(manifest.output_names[index] for index in reading.outputs)
    source = f", from {read}" if len(reading.outputs) < len(manifest.output_names) else ""
    yield (
        "prediction_type",
        "--prediction-type",
        _PREDICTION_TYPES.get(manifest.prediction_type, manifest.prediction_type) + source,
    )
    if manifest.prediction_type in (CLASS, LABELS):
        yield "scores", "--scores", reading.scores
    if manifest.prediction_type == BOXES:
        yield "boxes", "--boxes", reading.boxes
        yield "min_confidence", "--min-confidence", f"{reading.min_confidence:g}"
        yield "max_overlap", "--max-overlap", f"{reading.max_overlap:g}"
    if manifest.prediction_type in (CLASS, LABELS, BOXES):
        names = manifest.classes
        more = f" ... ({len(names)} classes)" if len(names) > SHOWN_CLASSES else ""
        yield "classes", "--classes", " | ".join(names[:SHOWN_CLASSES]) + more or "their numbers"
