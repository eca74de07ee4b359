"""The settings that drlctl never guesses, and the presets of `--preprocess` that give them.

With a wrong value range, normalisation, channel order or sampling rate, a network still answers,
and nothing in its answers shows the mistake. So a model takes files only if these are known.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.media.images import IMAGENET
from drlctl.runtime.models.spec.settings import Settings, Source

PIXEL_SETTINGS = ("colours", "scale", "mean", "std")
"""The settings that turn an image's levels into a network's numbers."""
NEVER_GUESSED = (*PIXEL_SETTINGS, "sampling_rate_hz")
MISSING = "missing"
"""The origin of a setting for lack of which a model takes only tensors."""
UNKNOWN = "unknown"
"""The value of `--preprocess` with which a user says that tensors are enough."""


class Preset(NamedTuple):
    """A common preprocessing of images."""

    meaning: str
    settings: Settings


_UNIT = Settings(colours="rgb", scale=1 / 255, mean=(0.0,), std=(1.0,))
_LEVELS = replace(_UNIT, scale=1.0)
PRESETS = {
    "imagenet": Preset(
        "RGB with ImageNet's mean and std, as in torchvision and timm",
        replace(_UNIT, mean=IMAGENET.mean, std=IMAGENET.std),
    ),
    "inception": Preset(
        "RGB in -1..1, as for Inception, ViT and TensorFlow's MobileNet",
        replace(_UNIT, mean=(0.5,), std=(0.5,)),
    ),
    "clip": Preset(
        "RGB with the mean and std of OpenAI's CLIP",
        replace(
            _UNIT,
            mean=(0.48145466, 0.4578275, 0.40821073),
            std=(0.26862954, 0.26130258, 0.27577711),
        ),
    ),
    "caffe": Preset(
        "BGR in 0..255 minus ImageNet's mean, as in Caffe and Keras' ResNet50",
        replace(_LEVELS, colours="bgr", mean=(103.939, 116.779, 123.68)),
    ),
    "0-1": Preset("RGB or grey in 0..1", _UNIT),
    "0-255": Preset("RGB or grey in 0..255, as for a network that normalises itself", _LEVELS),
}
"""Sources: `preprocess_input` of Keras for `caffe`, and CLIPImageProcessor for `clip`."""

_RATE = re.compile(r"([1-9]\d{0,2}(?:\.\d{1,3})?) ?kHz", re.IGNORECASE)
_NEEDS = {
    "colours": "channel order (--rgb or --bgr)",
    "scale": "value range (--scale)",
    "mean": "mean (--mean)",
    "std": "standard deviation (--std)",
    "sampling_rate_hz": "sampling rate (--sampling-rate)",
}


class UnknownPreprocessing(InvalidConfig):
    """A model must read files, but a setting that is never guessed is missing."""

    def __init__(self, model: str, missing: Iterable[str], hint: str = "") -> None:
        """`hint`: a clause with what else is known, which ends the message."""
        self.model = model
        self.missing = tuple(missing)
        super().__init__("; ".join(filter(None, [describe_missing(model, self.missing), hint])))


def read_preset(given: Settings) -> Source:
    """The settings that the user's `--preprocess` stands for. Raises InvalidConfig.

    With another channel order than the preset's, each mean and std stays with its colour.
    """
    name = (given.preprocess or UNKNOWN).lower()
    if name == UNKNOWN:
        return Source(UNKNOWN, Settings())
    if rate := _RATE.fullmatch(name):
        return Source(str(given.preprocess), Settings(sampling_rate_hz=round(1e3 * float(rate[1]))))
    if name not in PRESETS:
        raise InvalidConfig(
            f"--preprocess must be {', '.join(PRESETS)}, a sampling rate like 16kHz, or {UNKNOWN}"
            f" to send only tensors; got {given.preprocess!r}"
        )

    settings = PRESETS[name].settings
    if given.colours not in (None, settings.colours):
        mean, std = settings.mean or (), settings.std or ()
        settings = replace(settings, mean=mean[::-1], std=std[::-1])
    return Source(name, settings)


def list_missing(origins: Mapping[str, str]) -> list[str]:
    """The settings for lack of which a model with these origins takes only tensors."""
    return [name for name in NEVER_GUESSED if origins.get(name) == MISSING]


def name_missing(missing: Iterable[str]) -> str:
    """These settings in words, each with its option."""
    *others, last = (_NEEDS[name] for name in missing)
    return f"{', '.join(others)} and {last}" if others else last


def describe_missing(model: str, missing: Iterable[str]) -> str:
    """Say why a model takes no files, and how to change that."""
    missing = list(missing)
    if "sampling_rate_hz" in missing:
        files, choice = "sounds", "a rate, as in `--preprocess 16kHz`"
    else:
        files, choice = "images", f"`--preprocess NAME`, which is one of {', '.join(PRESETS)}"
    return (
        f"{model} takes no {files}, because drlctl does not know the {name_missing(missing)} of its"
        f" training. Add the model with {choice}, or give the exact values to `drlctl models add`"
    )
