"""Settings for how a model's input is prepared and what its outputs mean, with their origins."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import msgspec

OPTION = "option"
ASSUMED = "assumed"


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of a model that one source provides, such as the options or a file.

    None means that the source gives no value.

    `ImageSpec` (runtime/media/images.py) and `Reading` (runtime/artifacts/reading.py) explain the
    values.
    """

    preprocess: str | None = None
    """A preset that stands for other settings (preprocessing.py). Only the user gives one."""
    size: tuple[int, int] | None = None
    """Height and width of the images that the network gets; for sounds 1 and their length."""
    fit: str | None = None
    resize: int | None = None
    rounding: str | None = None
    padding: int | None = None
    interpolation: str | None = None
    colours: str | None = None
    scale: float | None = None
    mean: tuple[float, ...] | None = None
    std: tuple[float, ...] | None = None
    sampling_rate_hz: int | None = None
    standardise: bool | None = None
    """Whether the samples of a sound get the mean 0 and the variance 1."""
    prediction_type: str | None = None
    """Kind of the prediction (runtime/inference/quality.py)."""
    output: str | None = None
    """Name of the output that has the prediction, if there are several."""
    scores: str | None = None
    classes: tuple[str, ...] | None = None
    boxes: str | None = None
    min_confidence: float | None = None
    max_overlap: float | None = None


class Source(NamedTuple):
    """Settings, and the label of their origin that the user sees.

    The label may be OPTION, ASSUMED or the name of a file, for example.
    """

    origin: str
    settings: Settings


def merge(sources: Sequence[Source]) -> tuple[Settings, dict[str, str]]:
    """Take each setting from the first source that has it.

    Returns the merged settings, and the origin of each by its name.
    """
    values = {}
    origins = {}
    for origin, settings in reversed(sources):
        for name, value in msgspec.structs.asdict(settings).items():
            if value is not None:
                values[name] = value
                origins[name] = origin
    return Settings(**values), origins
