"""WAV files as the input of a network: samples in -1..1."""

from __future__ import annotations

import math
import wave
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import numpy as np

from drlctl.runtime.errors import InvalidDataset
from drlctl.runtime.files import visible

SUFFIX = ".wav"
SAMPLE_BYTES = 2


def find_sounds(folder: Path) -> list[Path]:
    """Sorted sound files directly in a folder, recognised by their suffix.  Empty if the folder does not exist."""
    return [file for file in visible(folder) if file.suffix.lower() == SUFFIX and file.is_file()]


def find_all_sounds(folder: Path) -> list[Path]:
    """Sorted sound files in a folder and below."""
    return [file for file in visible(folder, "**/*") if file.suffix.lower() == SUFFIX and file.is_file()]


def read_rate_hz(file: Path) -> int:
    """Sampling rate of a sound file.  Raises InvalidDataset."""
    with _opened(file) as sound:
        return sound.getframerate()


def read_sound(file: Path, shape: Sequence[int], rate_hz: int) -> np.ndarray:
    """The mean of a file's channels, float32 of this shape.  A longer sound is cut at its end, and a shorter one is followed by zeros.

    Raises InvalidDataset for another sampling rate, and for a file that is not a WAV file with 16 bits per sample.
    """
    samples = np.zeros(math.prod(shape), dtype=np.float32)
    with _opened(file) as sound:
        if sound.getframerate() != rate_hz or sound.getsampwidth() != SAMPLE_BYTES:
            raise ValueError(
                f"it must have {rate_hz} samples per second with 16 bits, got {sound.getframerate()} with {8 * sound.getsampwidth()};"
                " convert it first"
            )
        values = np.frombuffer(sound.readframes(len(samples)), dtype="<i2").reshape(-1, sound.getnchannels())
    samples[: len(values)] = values.mean(axis=1) / -np.iinfo(np.int16).min
    return samples.reshape(shape)


@contextmanager
def _opened(file: Path) -> Iterator[wave.Wave_read]:
    """Open a sound file.  Errors, also those in the `with` block, become InvalidDataset."""
    try:
        with wave.open(str(file), "rb") as sound:
            yield sound
    except (OSError, EOFError, ValueError, wave.Error) as exc:
        raise InvalidDataset(f"{file} is not a sound that can be read: {exc}") from exc
