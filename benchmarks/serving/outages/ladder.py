"""The ladder of a model: its cheaper variants and its codecs, with their measured properties."""

from __future__ import annotations

import csv
import gzip
from pathlib import Path
from statistics import fmean, median
from typing import NamedTuple

FULL, FILE = "fp32", "identity"
"""The names of the full model, and of sending the file as it is."""

# CPU times of ResNet-18 on one core of an EPYC, relative to the full model's.
TABLE_TIMES = {
    "int8": 0.51,
    "refit-160": 0.31,
    "student": 0.1,
    "jpeg75": 0.02,
    "webp75": 0.12,
    "webp30": 0.1,
}
DECODING_TIME, DECODING_TIME_PER_BYTE = 0.01, 6e-7


class Option(NamedTuple):
    """A variant or a codec."""

    name: str
    time: float
    """Of computing or encoding, relative to the time of the full model."""
    agreement: float
    """The share of its predictions that equal the full model's."""
    sizes_bytes: tuple[int, ...] = ()
    """For a codec, the size of each encoded image."""


class Ladder(NamedTuple):
    """The options of a model for a set of images."""

    variants: tuple[Option, ...]
    """From the slowest to the fastest, without the full model."""
    codecs: tuple[Option, ...]
    file_bytes: tuple[int, ...]
    """The size of each image's file."""

    def find(self, name: str) -> Option:
        """An option by its name, which may also be FULL or FILE."""
        exact = Option(FULL, 1.0, 1.0), Option(FILE, 0.0, 1.0, self.file_bytes)
        return next(each for each in (*exact, *self.variants, *self.codecs) if each.name == name)

    def adapt(self, int8_factor: float, file_factor: int) -> Ladder:
        """The ladder on a processor that gains more or less from int8, and for larger files."""
        variants = (
            each._replace(time=each.time * (1.0 if "student" in each.name else int8_factor))
            for each in self.variants
        )
        return Ladder(
            variants=tuple(sorted(variants, key=lambda each: -each.time)),
            codecs=self.codecs,
            file_bytes=tuple(file_factor * each for each in self.file_bytes),
        )


def find_decoding_time(file_bytes: float) -> float:
    """The time to decode an image, relative to the time of the full model."""
    return DECODING_TIME + DECODING_TIME_PER_BYTE * file_bytes


def read_ladder(path: Path) -> Ladder:
    """Read the table of images that `python -m benchmarks.models.ladder --images` writes.

    It is a gzipped CSV file with the columns `bytes`, `bytes CODEC`, `OPTION agrees` and
    `OPTION cpu_s`. One without times must have `imagenet OPTION agrees` for those of TABLE_TIMES.
    """
    with gzip.open(path, "rt") as file:
        rows = list(csv.DictReader(file))
    columns = {name: [float(row[name]) for row in rows] for name in rows[0]}

    prefix, times = "imagenet ", TABLE_TIMES
    if f"{FULL} cpu_s" in columns:
        times_s = {
            name.removesuffix(" cpu_s"): median(values)
            for name, values in columns.items()
            if name.endswith(" cpu_s")
        }
        full_s = times_s.pop(FULL)
        prefix, times = "", {name: time_s / full_s for name, time_s in times_s.items()}

    options = [
        Option(
            name,
            time,
            agreement=fmean(columns[f"{prefix}{name} agrees"]),
            sizes_bytes=tuple(map(round, columns.get(f"bytes {name}", ()))),
        )
        for name, time in sorted(times.items(), key=lambda pair: -pair[1])
    ]
    return Ladder(
        variants=tuple(each for each in options if not each.sizes_bytes),
        codecs=tuple(each for each in options if each.sizes_bytes),
        file_bytes=tuple(map(round, columns["bytes"])),
    )
