"""Writes WAV files."""

from __future__ import annotations

import wave
from pathlib import Path

import numpy as np

RATE_HZ = 8000


def save_sound(path: Path, channels: np.ndarray, rate_hz: int = RATE_HZ) -> Path:
    """Write int16 samples [T, number of channels]."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with wave.open(str(path), "wb") as file:
        file.setnchannels(channels.shape[1])
        file.setsampwidth(2)
        file.setframerate(rate_hz)
        file.writeframes(channels.astype("<i2").tobytes())
    return path
