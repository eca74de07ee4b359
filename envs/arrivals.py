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
    """Replay a device's arrival times from a file.

    The replay starts at a random line, and wraps around. For one seed, the file's devices begin
    equally long before their last arrivals. So they keep the busy times that they share.

    Args:
        path: The CSV file, which may be gzipped.
        seed: Chooses the starting line. With None, it is the first.
        rate_per_s: All gaps are scaled by one factor, so that their mean over the whole file is 1 /
            `rate_per_s`.
        count: The number of arrivals.
        device: The index of the scenario's device.

    Returns:
        The times in seconds, float64 [count].

    Raises:
        InvalidConfig: The file cannot be read, or has no two different times.
    """
    of_devices = _read_relative_gaps(path)
    # A scenario may have more devices than the file. Each further turn through the file's devices
    # draws another start.
    turn, place = divmod(device, len(of_devices))
    longest = max(of_devices, key=np.sum)
    line = 0
    if seed is not None:
        line = int(np.random.default_rng([seed & 0xFFFFFFFF, turn]).integers(len(longest)))

    # The time from the drawn arrival to the last one; all times here are in mean gaps.
    before_end = longest[line:].sum()
    gaps = of_devices[place]

    # `start` is as long before this device's last arrival, counted from its first. `first` is the
    # gap in which `start` lies.
    start = -before_end % gaps.sum()
    first = np.searchsorted(gaps.cumsum(), start + ROUNDING)
    replayed_gaps = gaps.take(first + np.arange(count), mode="wrap")
    times: np.ndarray = gaps[:first].sum() + replayed_gaps.cumsum()
    return (times - float(start)) / rate_per_s


def find_burst_gap(path: str) -> float:
    """The mean gap in the file's heaviest burst, divided by the mean of all its gaps.

    Raises like `replay_arrival_times`.
    """
    window = np.ones(BURST_REQUESTS)
    burst_gaps = [
        np.convolve(gaps, window, "valid").min() / min(len(gaps), BURST_REQUESTS)
        for gaps in _read_relative_gaps(path)
    ]
    return float(min(burst_gaps))


@lru_cache(maxsize=4)
def _read_relative_gaps(path: str) -> list[np.ndarray]:
    """Read the gaps between each device's sorted times, divided by the mean of all gaps."""
    rows = _read_rows(path)
    # Without DEVICE_HEADER as the first row, all times are of one device.
    names_devices = bool(rows) and rows[0][1] == DEVICE_HEADER

    by_device: dict[str, list[float]] = {}
    for place, (number, row) in enumerate(rows):
        time_s = _parse_seconds(row[0])
        if time_s is not None:
            device = row[-1] if names_devices else ""
            by_device.setdefault(device, []).append(time_s)
        elif place > 0:  # the first line may be a header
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


def _read_rows(path: str) -> list[tuple[int, list[str]]]:
    """Read the line number and the first two cells of each row that is not empty."""
    open_file = gzip.open if path.endswith(".gz") else open
    try:
        with open_file(path, "rt", encoding="utf-8-sig", newline="") as file:
            rows = enumerate(csv.reader(file), start=1)
            return [(number, row[:2]) for number, row in rows if row]
    except (OSError, EOFError, zlib.error, csv.Error, UnicodeDecodeError) as exc:
        raise InvalidConfig(f"cannot read workload.arrivals {path}: {exc}") from exc


def _parse_seconds(cell: str) -> float | None:
    """Parse a number of seconds or an ISO timestamp. Returns None for anything else."""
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
