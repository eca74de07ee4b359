"""Measured arrival times: reads them from a file, and replays them at a given mean rate."""

from __future__ import annotations

import csv
import gzip
import zlib
from datetime import UTC, datetime
from functools import lru_cache

import numpy as np

from drlctl.runtime.errors import InvalidConfig


def replayed_arrivals(path: str, rng: np.random.Generator, rate_per_s: float, count: int) -> np.ndarray:
    """float64 [count]: arrivals from a random line of the file on, which repeats. The whole file would have this mean rate.

    Raises InvalidConfig for a file that cannot be read, or that has no two different times.
    """
    gaps = _relative_gaps(path)
    return np.cumsum(gaps.take(rng.integers(len(gaps)) + np.arange(count), mode="wrap")) / rate_per_s


@lru_cache(maxsize=4)
def _relative_gaps(path: str) -> np.ndarray:
    """The gaps between the sorted times, divided by their mean."""
    try:
        with (gzip.open if path.endswith(".gz") else open)(path, "rt", encoding="utf-8-sig", newline="") as file:
            cells = [(number, row[0]) for number, row in enumerate(csv.reader(file), start=1) if row]
    except (OSError, EOFError, zlib.error, csv.Error, UnicodeDecodeError) as exc:
        raise InvalidConfig(f"cannot read workload.arrivals {path}: {exc}") from exc
    times_s = []
    for place, (number, cell) in enumerate(cells):
        if (time_s := _seconds(cell)) is not None:
            times_s.append(time_s)
        elif place:  # the first line may be a header
            raise InvalidConfig(f"{path}, line {number}: expected seconds or a time like 2026-01-31 08:00:00.25, got {cell[:40]!r}")
    gaps = np.diff(np.sort(times_s))
    if not gaps.any():
        raise InvalidConfig(f"{path}: expected at least two different times in the first column, got {len(set(times_s))}")
    relative: np.ndarray = gaps / gaps.mean()
    return relative


def _seconds(cell: str) -> float | None:
    try:
        return float(cell) if abs(float(cell)) < 1e18 else None
    except ValueError:
        return _timestamp_s(cell.strip())


def _timestamp_s(text: str) -> float | None:
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        return None
    return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()
