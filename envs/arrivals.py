"""Measured arrival times: reads them from a file, and replays them at a given mean rate."""

from __future__ import annotations

import re
import unicodedata
from functools import lru_cache
from itertools import pairwise
from pathlib import Path

import numpy as np

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.storage.tables import Table, read_table

DEVICE_HEADER = ["time_s", "device"]
"""The columns of a file that names the device of each arrival.

A scenario's devices replay these devices in turn.
"""
TIME_COLUMNS = ("time_s", "timestamp", "time", "datetime", "date_time", "t", "seconds", "arrival_s")
_DATE = re.compile(r"\d{4}-\d\d-\d\d")
_CLOCK = re.compile(r"\d\d:\d\d.*")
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
    table = read_table(Path(path), [*TIME_COLUMNS, "device"], InvalidConfig, pads_rows=True)
    columns = _choose_time_columns(table)
    if table.layout.has_header:
        table.report_unused([*columns, "device"])

    names_devices = table.has("device")
    by_device: dict[str, list[float]] = {}
    for row in table.rows:
        time_s = row.parse_seconds(" ".join(map(row.text, columns)), columns[-1])
        device = unicodedata.normalize("NFC", row.text("device")) if names_devices else ""
        by_device.setdefault(device, []).append(time_s)
    _check_devices(by_device, path)

    gaps = [np.diff(np.sort(times_s)) for times_s in by_device.values()]
    mean_s = np.concatenate(gaps).mean()
    return [each / mean_s for each in gaps]


def _check_devices(by_device: dict[str, list[float]], path: str) -> None:
    """Raise InvalidConfig unless each device has a gap, and its name has one spelling."""
    spellings: dict[str, str] = {}
    for device, times_s in by_device.items():
        if (other := spellings.setdefault(device.casefold(), device)) != device:
            raise InvalidConfig(
                f"{path} has the devices {other!r} and {device!r}; spell a device in one way"
            )
        if len(set(times_s)) < 2:
            whose = f" of the device {device!r}" if len(by_device) > 1 else ""
            raise InvalidConfig(f"{path}: expected at least two different times{whose}, got 1")


def _choose_time_columns(table: Table) -> list[str]:
    """The column with the arrival times, or the two with their dates and their times of day."""
    columns = table.columns or table.header
    column = _choose_time_column(table, columns)
    first_row = table.rows[0]
    dates = [name for name in columns if _DATE.fullmatch(first_row.text(name))]
    clocks = [name for name in columns if _CLOCK.fullmatch(first_row.text(name))]
    if column in clocks and dates:
        return [dates[0], column]
    if column in dates and clocks:
        return [column, clocks[0]]
    if column in dates and len(columns) > 1:
        raise first_row.make_error(
            column, "expected a time like 2026-01-31 08:00:00.25, got only a date"
        )
    return [column]


def _choose_time_column(table: Table, columns: list[str]) -> str:
    """The column that is named like a time, or else the first. Raises if that is ambiguous."""
    first, *others = columns
    named = table.find(TIME_COLUMNS)
    first_cell = table.rows[0].text(first)
    if _DATE.fullmatch(first_cell):
        return named or first
    if _DATE.match(first_cell) or named == first or not others:
        return first

    numbers = _read_numbers(table, first)
    counts_rows = bool(numbers) and all(b - a == 1 for a, b in pairwise(numbers))
    is_certain = table.has("time_s") or (named and _has_date_or_clock(table.rows[0].text(named)))
    if named and (is_certain or counts_rows or not numbers):
        return named

    rivals = [named] if named else [name for name in others if counts_rows and _rises(table, name)]
    if rivals:
        raise InvalidConfig(
            f"{table.path}: the arrival times may be in the column {first!r} or {rivals[0]!r}; name"
            " theirs time_s in a header"
        )
    if _may_have_decimal_commas(table):
        raise InvalidConfig(
            f"{table.rows[0].place}: {','.join(table.rows[0].cells)!r} may be one number or two"
            " columns; add a header, such as time_s or time_s,size"
        )
    return first


def _has_date_or_clock(cell: str) -> bool:
    return bool(_DATE.match(cell) or _CLOCK.match(cell))


def _read_numbers(table: Table, column: str) -> list[float]:
    """The numbers or timestamps in a column, or none if it has anything else."""
    try:
        return [row.parse_seconds(row.text(column), column) for row in table.rows]
    except InvalidConfig:
        return []


def _rises(table: Table, column: str) -> bool:
    numbers = _read_numbers(table, column)
    return len(set(numbers)) > 1 and numbers == sorted(numbers)


def _may_have_decimal_commas(table: Table) -> bool:
    """Whether the file has no header, and only rows like `0,25`."""
    if table.layout.has_header or table.layout.separator != "," or len(table.header) != 2:
        return False
    return all("".join(row.cells).isdecimal() for row in table.rows)
