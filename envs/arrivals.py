"""Measured arrival times: reads them from a file, and replays them at a given mean rate."""

from __future__ import annotations

import csv
import gzip
import zlib
from datetime import UTC, datetime
from functools import lru_cache

import numpy as np

from drlctl.runtime.errors import InvalidConfig

DEVICE_HEADER = ["time_s", "device"]
"""The header of a file whose second column names the device of each arrival.

A scenario's devices replay these devices in turn.
"""
ROUNDING = 1e-6
BURST_REQUESTS = 32
"""About the number of requests over which a device averages its load."""


def replay_arrival_times(
    path: str, seed: int | None, rate_per_s: float, count: int, device: int = 0
) -> np.ndarray:
    """float64 [count]: a device's arrival times.

    The replay starts at a random line, or without `seed` at the first, and wraps around.

    All gaps are scaled by one factor, so that their mean over the whole file is 1 / `rate_per_s`.
    For one seed, the file's devices begin equally long before their last arrivals. So they keep the
    busy times that they share.
    Raises InvalidConfig for a file that cannot be read, or that has no two different times.
    """
    of_devices = _read_relative_gaps(path)
    # A scenario may have more devices than the file. Each further turn through the file's devices
    # draws another start.
    turn, place = divmod(device, len(of_devices))
    longest = max(of_devices, key=np.sum)
    drawn = (
        0
        if seed is None
        else np.random.default_rng([seed & 0xFFFFFFFF, turn]).integers(len(longest))
    )

    # The time from the drawn arrival to the last one; all times here are in mean gaps.
    before_end = longest[drawn:].sum()
    gaps = of_devices[place]

    # `start` is as long before this device's last arrival, counted from its first. `first` is the
    # gap in which `start` lies.
    start = -before_end % gaps.sum()
    first = np.searchsorted(gaps.cumsum(), start + ROUNDING)
    times: np.ndarray = (
        gaps[:first].sum() + gaps.take(first + np.arange(count), mode="wrap").cumsum()
    )
    return (times - float(start)) / rate_per_s


def find_burst_gap(path: str) -> float:
    """The mean gap in the file's heaviest burst, divided by the mean of all its gaps.

    Raises like `replay_arrival_times`.
    """
    window = np.ones(BURST_REQUESTS)
    return float(
        min(
            np.convolve(gaps, window, "valid").min() / min(len(gaps), BURST_REQUESTS)
            for gaps in _read_relative_gaps(path)
        )
    )


@lru_cache(maxsize=4)
def _read_relative_gaps(path: str) -> list[np.ndarray]:
    """For each device of the file, the gaps between its sorted times, divided by the mean of all
    gaps.
    """
    try:
        with (gzip.open if path.endswith(".gz") else open)(
            path, "rt", encoding="utf-8-sig", newline=""
        ) as file:
            rows = [
                (number, row[:2]) for number, row in enumerate(csv.reader(file), start=1) if row
            ]
    except (OSError, EOFError, zlib.error, csv.Error, UnicodeDecodeError) as exc:
        raise InvalidConfig(f"cannot read workload.arrivals {path}: {exc}") from exc

    by_device: dict[str, list[float]] = {}
    # Each of `rows` is (line number, first two cells). Without DEVICE_HEADER as the first, all
    # times are of one device.
    for place, (number, row) in enumerate(rows):
        if (time_s := _parse_seconds(row[0])) is not None:
            by_device.setdefault(row[-1] if rows[0][1] == DEVICE_HEADER else "", []).append(time_s)
        elif place:  # the first line may be a header
            raise InvalidConfig(
                f"{path}, line {number}: expected seconds or a time like 2026-01-31 08:00:00.25,"
                f" got {row[0][:40]!r}"
            )

    fewest = min((len(set(times_s)) for times_s in by_device.values()), default=0)
    if fewest < 2:
        raise InvalidConfig(
            f"{path}: expected at least two different times in the first column, got {fewest}"
        )

    gaps = [np.diff(np.sort(times_s)) for times_s in by_device.values()]
    mean_s = np.concatenate(gaps).mean()
    return [each / mean_s for each in gaps]


def _parse_seconds(cell: str) -> float | None:
    try:
        if abs(float(cell)) < 1e18:
            return float(cell)
        return None
    except ValueError:
        return _parse_timestamp_s(cell.strip())


def _parse_timestamp_s(text: str) -> float | None:
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        return None
    return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()
