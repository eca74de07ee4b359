"""Load the phone-sensor data set: windows of accelerometer and gyroscope samples, labelled with activities.

The archive has files `sXX/sXX_YY_sp.csv` (person XX, recording YY) with columns x_acc, y_acc, z_acc, x_gyro, y_gyro, z_gyro, timestamp,
label, at about 100 samples a second. People move differently, which gives a natural partition for federated training.
Source: Matey-Sanz, Casteleyn, Granell, "Dataset of inertial measurements of smartphones and smartwatches for human activity recognition",
Data in Brief 51, 2023, 109809.
"""

from __future__ import annotations

import re
from pathlib import Path

import msgspec
import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.errors import InvalidDataset
from drlctl.runtime.training.data.archive import read_archive

CLASSES = ("SEATED", "SITTING_DOWN", "STANDING_UP", "TURNING", "WALKING")
COLUMNS = "x_acc,y_acc,z_acc,x_gyro,y_gyro,z_gyro,timestamp,label"
UNITS = np.array([9.80665] * 3 + [1.0] * 3, dtype=np.float32)
"""Divisors: accelerations become multiples of standard gravity, angular velocities stay rad/s. Neither needs statistics of other clients'
data.
"""
_FILE = re.compile(r"(?:\./)?s(\d{2})/s\1_(\d{2})_sp\.csv")
WINDOW_LENGTH = 128
"""Samples per window, at about 100 a second."""
WINDOW_STRIDE = 64
"""Samples between the starts of consecutive windows."""


class Sensors(msgspec.Struct, frozen=True, kw_only=True):
    """Windows of all recordings."""

    examples: Examples
    """Images float32 [N, 1, 6, length] in multiples of gravity and rad/s. The label is the most frequent one in the window."""
    subjects: np.ndarray
    """int64 [N], number of the person."""


def load_sensors(path: str | Path) -> Sensors:
    """Every window of the archive, ordered by person and recording.

    Raises InvalidDataset for an unreadable archive, one without recordings, and malformed lines.
    """
    parts = []
    for match, data in sorted(read_archive(Path(path), _FILE), key=lambda each: each[0].groups()):
        windows, labels = cut_windows(*parse_recording(data, match[0]))
        parts.append((windows, labels, np.full(labels.size, int(match[1]), dtype=np.int64)))
    if not parts:
        raise InvalidDataset(f"{path} has no recording named sXX/sXX_YY_sp.csv")
    windows, labels, subjects = (np.concatenate(each) for each in zip(*parts, strict=True))
    if not labels.size:
        raise InvalidDataset(f"every recording in {path} is shorter than a window of {WINDOW_LENGTH} samples")
    return Sensors(examples=Examples(images=windows, labels=labels), subjects=subjects)


def parse_recording(data: bytes, name: str) -> tuple[np.ndarray, np.ndarray]:
    """(samples float32 [T, 6] in multiples of gravity and rad/s, labels int64 [T]). `name` is used in error messages."""
    try:
        header, *lines = data.decode("ascii").split()
        if header != COLUMNS or not lines:
            raise InvalidDataset(f"{name}: expected the header {COLUMNS} and at least one sample")
        samples = np.loadtxt(lines, delimiter=",", usecols=range(6), dtype=np.float32, ndmin=2)
        labels = np.array([CLASSES.index(line.rpartition(",")[2]) for line in lines], dtype=np.int64)
    except InvalidDataset:
        raise
    except ValueError as exc:
        raise InvalidDataset(f"{name}: cannot read the samples: {exc}") from exc
    if not np.isfinite(samples).all():
        raise InvalidDataset(f"{name} has samples that are not finite")
    return samples / UNITS, labels


def cut_windows(
    samples: np.ndarray, labels: np.ndarray, length: int = WINDOW_LENGTH, stride: int = WINDOW_STRIDE
) -> tuple[np.ndarray, np.ndarray]:
    """Samples [T, 6] and labels [T] -> windows float32 [N, 1, 6, length] and majority labels [N]. An incomplete last window is dropped."""
    if len(labels) < length:
        return np.empty((0, 1, 6, length), dtype=np.float32), np.empty(0, dtype=np.int64)
    windows = sliding_window_view(samples, length, axis=0)[::stride, None]
    inside = sliding_window_view(labels, length)[::stride]
    votes = np.stack([np.count_nonzero(inside == label, axis=1) for label in range(len(CLASSES))], axis=1)
    return np.ascontiguousarray(windows), votes.argmax(axis=1)
