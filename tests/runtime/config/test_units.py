"""Tests of quantities as text."""

from __future__ import annotations

import pytest

from drlctl.runtime.config.units import (
    format_bandwidth,
    format_bytes,
    format_seconds,
    parse_quantity,
)
from drlctl.runtime.errors import InvalidConfig


@pytest.mark.parametrize(
    ("key", "text", "value"),
    [
        ("deadline_s", "300ms", 0.3),
        ("deadline_s", "1.5 min", 90),
        ("deadline_s", ".5s", 0.5),
        ("traffic_bytes", "2GB", 2_000_000_000),
        ("in_time", "99%", 0.99),
        ("model", "3d", "3d"),
        ("deadline_s", "soon", "soon"),
    ],
)
def test_the_key_says_which_units_a_value_may_have(key: str, text: str, value: float | str) -> None:
    assert parse_quantity(key, text) == value


def test_a_unit_of_another_kind_is_refused() -> None:
    with pytest.raises(InvalidConfig, match="one of ms, s, min, h, d, got '2GB'"):
        parse_quantity("deadline_s", "2GB")


def test_large_values_have_no_exponent() -> None:
    times = [format_seconds(time_s) for time_s in (0.00625, 0.9996, 21.43, 1500, None)]
    assert times == ["6.25 ms", "1000 ms", "21.4 s", "1500 s", "-"]
    assert [format_bandwidth(each) for each in (106_000, 125e6)] == ["0.85 Mbit/s", "1000 Mbit/s"]
    assert [format_bytes(each) for each in (412, 1.5e6)] == ["412 B", "1.50 MB"]
