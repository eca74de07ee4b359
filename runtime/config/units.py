"""Times, sizes and rates as text with a unit, such as `300ms` in and `300 ms` out."""

from __future__ import annotations

import re
from fractions import Fraction

from drlctl.runtime.errors import InvalidConfig

UNITS: dict[str, dict[str, Fraction | int]] = {
    "s": {"ms": Fraction(1, 1000), "s": 1, "min": 60, "h": 3600, "d": 86_400},
    "bytes": {
        "B": 1,
        "kB": 1000,
        "MB": 1_000_000,
        "GB": 1_000_000_000,
        "MiB": 1 << 20,
        "GiB": 1 << 30,
    },
    "joules": {"J": 1, "kJ": 1000, "Wh": 3600, "kWh": 3_600_000},
}
"""The last word of a key -> the units of its values, with their factors."""
PERCENT: dict[str, Fraction | int] = {"%": Fraction(1, 100)}
_QUANTITY = re.compile(r"(\d{1,18}(?:\.\d*)?|\.\d+) ?([^\d.]\D*)")


def parse_quantity(key: str, text: str) -> float | str:
    """`300ms` as 0.3 for a key in seconds, and `99%` as 0.99.

    Other texts stay. Raises InvalidConfig for a unit of another kind.
    """
    quantity = _QUANTITY.fullmatch(text)
    if quantity is None:
        return text

    number, unit = quantity.groups()
    units = UNITS.get(key.rpartition("_")[2] if "_per_" not in key else "", PERCENT)
    if unit in units:
        value = Fraction(number) * units[unit]
        return int(value) if value.denominator == 1 else float(value)  # some sizes must be integers
    if units is PERCENT:
        return text
    raise InvalidConfig(f"the unit of {key} must be one of {', '.join(units)}, got {text!r}")


def format_seconds(time_s: float | None, digits: int = 3) -> str:
    """`6.25 ms` or `21.4 s`, with so many significant digits; `-` for an unknown time."""
    if time_s is None:
        return "-"
    if time_s >= 1:
        return f"{format_number(time_s, digits)} s"
    return f"{format_number(time_s * 1e3, digits)} ms"


def format_bytes(num_bytes: float) -> str:
    """`0`, `412 B`, `4.1 kB` or `3.20 MB`."""
    if num_bytes < 1:
        return "0"
    if num_bytes < 1e3:
        return f"{num_bytes:.0f} B"
    if num_bytes < 1e6:
        return f"{num_bytes / 1e3:.1f} kB"
    return f"{num_bytes / 1e6:.2f} MB"


def format_bandwidth(bytes_per_s: float, digits: int = 2) -> str:
    """`0.85 Mbit/s` or `1000 Mbit/s`, with at least so many significant digits."""
    return f"{format_megabits(bytes_per_s, digits)} Mbit/s"


def format_megabits(bytes_per_s: float, digits: int = 2) -> str:
    """The number of `format_bandwidth`, for a column whose heading has the unit."""
    return format_number(bytes_per_s * 8 / 1e6, digits)


def format_number(value: float, digits: int = 3) -> str:
    """A number with so many significant digits, but without an exponent if it is large."""
    return f"{value:.0f}" if value >= 10 ** (digits - 1) else f"{value:.{digits}g}"
