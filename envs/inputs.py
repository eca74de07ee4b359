"""Input images of the requests: repetition, popularity and synthetic perturbations."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
import numpy as np

from drlctl.runtime.config.parsing import Config
from drlctl.runtime.core.topology import require
from drlctl.runtime.errors import InvalidTensor
from drlctl.runtime.messages import MAX_NAME_CHARS
from drlctl.runtime.messages.common import LARGEST, AtLeastOne, Fraction
from drlctl.runtime.messages.video import MAX_PACKET_BYTES, MAX_PACKETS

# ----------------------------------------------------------------
# Perturbations: small synthetic changes that make near-duplicates of images.
#
# Results of a cache for similar inputs on such images do not apply to the frames of a real camera.
# Images are uint8 [..., H, W].

PerturbationName = Literal["none", "brightness", "noise", "shift"]

BRIGHTNESS_LEVELS = 10.0
"""Largest change of the brightness."""
NOISE_LEVELS = 4.0
"""Standard deviation of the Gaussian noise."""
SHIFT_PIXELS = 1
"""Largest shift in each direction."""


def perturb(name: PerturbationName, image: np.ndarray, rng: np.random.Generator) -> np.ndarray:
    """Apply a perturbation. Raises InvalidTensor unless the image is uint8 [..., H, W]."""
    if image.dtype != np.uint8 or image.ndim < 2:
        raise InvalidTensor(
            f"perturbations need uint8 images [..., H, W], got {image.dtype}{list(image.shape)};"
            " use 'none'"
        )

    match name:
        case "none":
            return image
        case "brightness":  # the same random value for all pixels
            return _round_to_uint8(image + rng.uniform(-BRIGHTNESS_LEVELS, BRIGHTNESS_LEVELS))
        case "noise":  # independent for every pixel
            return _round_to_uint8(image + rng.normal(0.0, NOISE_LEVELS, image.shape))
        case "shift":  # the border is repeated
            height, width = image.shape[-2:]
            down, right = rng.integers(-SHIFT_PIXELS, SHIFT_PIXELS, size=2, endpoint=True)
            rows = np.arange(height) - down
            columns = np.arange(width) - right
            return image[..., rows.clip(0, height - 1)[:, None], columns.clip(0, width - 1)]


def _round_to_uint8(values: np.ndarray) -> np.ndarray:
    return np.clip(np.rint(values), 0, 255).astype(np.uint8)


class VideoConfig(Config, kw_only=True):
    """The sizes of a simulated camera's packets, one for each request.

    The defaults are typical of 768 x 576 pixels at 10 frames a second, and of a model's input of
    640 x 384.
    """

    key_every: Annotated[int, msgspec.Meta(ge=1, le=MAX_PACKETS)] = 20
    """Number of requests from one of the camera's key frames to the next."""
    key_bytes: AtLeastOne = 60_000
    """Size of the camera's key frames."""
    frame_bytes: AtLeastOne = 6_500
    """Size of its other packets."""
    encoded_key_bytes: AtLeastOne = 12_800
    """Size of a key frame of `h264-30`. The other quantisers are scaled from it."""
    encoded_frame_bytes: AtLeastOne = 1_800
    """Size of another packet of `h264-30`. It grows with the root of the gap between two frames."""

    def __post_init__(self) -> None:
        super().__post_init__()
        num_bytes = self.key_bytes + (self.key_every - 1) * self.frame_bytes
        require(
            num_bytes <= MAX_PACKET_BYTES,
            f"the packets from one key frame to the next must have at most {MAX_PACKET_BYTES}"
            f" bytes, got {num_bytes}; lower key_every",
        )


class InputsConfig(Config, kw_only=True):
    """Repetition of inputs. By default every image is drawn independently and uniformly."""

    zipf_exponent: Annotated[float, msgspec.Meta(ge=0, le=10)] | None = None
    """Zipf popularity: the image of rank r is drawn with a probability proportional to r^-exponent.

    Default: all are equally likely.

    The ranks are drawn anew for each episode. Source: Breslau et al., "Web caching and Zipf-like
    distributions: evidence and implications", INFOCOM 1999, who found exponents of 0.64 to 0.83 in
    web proxies' traces.
    """
    frames_per_image: Annotated[float, msgspec.Meta(ge=1, le=LARGEST)] = 1.0
    """Mean number of consecutive requests with the same image.

    The number is geometrically distributed. It mimics a camera in front of a still scene.
    """
    perturbation: PerturbationName = "none"
    """Synthetic perturbation of images, for inputs that are similar but not identical."""
    perturbed_fraction: Fraction = 1.0
    """Share of the requests whose image is perturbed."""
    stream: Annotated[str, msgspec.Meta(max_length=MAX_NAME_CHARS)] = ""
    """Name of the video stream that the requests are frames of.

    The frame filter ignores requests without one.
    """
    video: VideoConfig | None = None
    """If present, simulated requests are the frames of a camera, and have the video codecs."""

    def __post_init__(self) -> None:
        super().__post_init__()
        require(
            len(self.stream) <= MAX_NAME_CHARS,
            f"stream must have at most {MAX_NAME_CHARS} characters",
        )


_PERTURBATION_SALT = 14


def draw_examples(
    config: InputsConfig, rng: np.random.Generator, num_requests: int, num_examples: int
) -> np.ndarray:
    """Draw the index of each request's image, int64 [R]."""
    if config.zipf_exponent is None:
        examples = rng.integers(num_examples, size=num_requests)
    else:
        by_rank = rng.permutation(num_examples)
        examples = by_rank[_draw_zipf_ranks(config.zipf_exponent, rng, num_requests, num_examples)]

    if config.frames_per_image > 1:
        new = rng.random(num_requests) < 1 / config.frames_per_image
        # Each request takes the image of the latest request that is `new`, or else that of the
        # first.
        latest_new = np.maximum.accumulate(np.where(new, np.arange(num_requests), 0))
        examples = examples[latest_new]
    return examples


def draw_perturbed(config: InputsConfig, seed: int, num_requests: int) -> np.ndarray:
    """Draw the requests whose image is perturbed, bool [R]."""
    if config.perturbation == "none":
        return np.zeros(num_requests, dtype=bool)
    rng = np.random.default_rng([seed & 0xFFFFFFFF, _PERTURBATION_SALT])
    return rng.random(num_requests) < config.perturbed_fraction


def perturb_image(config: InputsConfig, seed: int, index: int, image: np.ndarray) -> np.ndarray:
    """Perturb the image of request `index`. Raises InvalidTensor unless it is uint8 [..., H, W]."""
    rng = np.random.default_rng([seed & 0xFFFFFFFF, _PERTURBATION_SALT, index])
    return perturb(config.perturbation, image, rng)


def _draw_zipf_ranks(
    exponent: float, rng: np.random.Generator, count: int, num_ranks: int
) -> np.ndarray:
    """Draw ranks 0..num_ranks - 1, int64 [count].

    The probability of rank r is proportional to (r + 1)^-exponent.
    """
    cumulative = np.cumsum(np.arange(1, num_ranks + 1, dtype=np.float64) ** -exponent)
    ranks: np.ndarray = np.searchsorted(
        cumulative, rng.random(count) * cumulative[-1], side="right"
    )
    return np.minimum(ranks, num_ranks - 1)
