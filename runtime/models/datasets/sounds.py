"""WAV files as the input of a network: samples in -1..1."""

from __future__ import annotations

import io
import math
import warnings
from collections.abc import Sequence
from fractions import Fraction
from pathlib import Path

import numpy as np

from drlctl.runtime.errors import InvalidDataset
from drlctl.runtime.host.extras import needs_extra
from drlctl.runtime.host.limits import check_free_memory
from drlctl.runtime.storage.files import list_visible

SUFFIX = ".wav"
MAX_BYTES = 256 << 20
"""Largest size of a file, which is 25 minutes in the quality of a CD."""
MIN_RATE_HZ = 1000
MAX_RATE_HZ = 768_000
"""The range of sampling rates that are resampled."""
MAX_RATIO_STEPS = 1000
"""Limits the precision of the rates' ratio, and so the filter's length.

The ratios of all standard rates stay exact.
"""
MIN_VARIANCE = 1e-7
"""Added to the variance of a sound that is standardised.

Source: Wav2Vec2FeatureExtractor of transformers.
"""


def find_sounds(folder: Path, pattern: str = "*") -> list[Path]:
    """Sorted sound files in a folder, recognised by their suffix.

    Empty if the folder does not exist.
    """
    return [
        file
        for file in list_visible(folder, pattern)
        if file.suffix.lower() == SUFFIX and file.is_file()
    ]


def read_rate_hz(file: Path) -> int:
    """Sampling rate of a sound file. Raises InvalidDataset."""
    return _read(file)[0]


def read_samples(file: Path | bytes, rate_hz: int) -> np.ndarray:
    """The mean of a file's channels, resampled to `rate_hz`: float32 [number of samples].

    Raises InvalidDataset.
    """
    found_hz, values = _read(file)
    if found_hz != rate_hz and not MIN_RATE_HZ <= found_hz <= MAX_RATE_HZ:
        raise InvalidDataset(
            f"{_describe_file(file)} has {found_hz} samples per second, expected {MIN_RATE_HZ} to"
            f" {MAX_RATE_HZ}; convert it to {rate_hz}"
        )

    growth = math.ceil(rate_hz / found_hz)
    check_free_memory("the sound", 16 * values.size * growth)  # two copies in float64
    if values.dtype.kind in "iu":
        limits = np.iinfo(values.dtype)
        half = (limits.max + 1 - limits.min) / 2
        values = (values.astype(np.float64) - limits.min - half) / half
    samples = values.mean(axis=1) if values.ndim > 1 else values
    if found_hz != rate_hz and len(samples):
        from scipy.signal import resample_poly

        ratio = Fraction(rate_hz, found_hz)
        ratio = ratio.limit_denominator(MAX_RATIO_STEPS * math.ceil(1 / ratio))
        samples = resample_poly(samples, ratio.numerator, ratio.denominator)
    return samples.astype(np.float32)


def fit_samples(
    samples: np.ndarray, shape: Sequence[int], *, standardise: bool = False
) -> np.ndarray:
    """Samples [T] as float32 of this shape.

    A longer sound is cut at its end, and a shorter one is followed by zeros.

    `standardise`: to the mean 0 and the variance 1, before the zeros are added.
    """
    fitted = np.zeros(math.prod(shape), dtype=np.float32)
    kept = samples[: len(fitted)]
    fitted[: len(kept)] = (
        (kept - kept.mean()) / np.sqrt(kept.var() + MIN_VARIANCE)
        if standardise and len(kept)
        else kept
    )
    return fitted.reshape(shape)


def _describe_file(file: Path | bytes) -> str:
    if isinstance(file, Path):
        return str(file)
    return f"the file of {len(file)} bytes"


def _read(file: Path | bytes) -> tuple[int, np.ndarray]:
    """Read the sampling rate and the samples of a file with integers or floats.

    The samples are [T], or [T, number of channels].
    """
    with needs_extra("site", "reading a sound"):
        from scipy.io import wavfile  # takes 0.2 s, which clients without sounds need not wait

    try:
        if (file.stat().st_size if isinstance(file, Path) else len(file)) > MAX_BYTES:
            raise ValueError(
                f"it has more than {MAX_BYTES >> 20} MiB, the limit; give a part of it"
            )
        # About metadata.
        with warnings.catch_warnings(action="ignore", category=wavfile.WavFileWarning):
            return wavfile.read(file if isinstance(file, Path) else io.BytesIO(file))
    except Exception as exc:  # scipy raises errors of many kinds for damaged files
        raise InvalidDataset(f"{_describe_file(file)} is not a readable audio file: {exc}") from exc
