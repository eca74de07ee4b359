"""Tests of measured arrival times."""

from __future__ import annotations

import gzip
from pathlib import Path

import numpy as np
import pytest

from drlctl.envs.arrivals import find_burst_gap
from drlctl.envs.workload import WorkloadConfig, draw_requests
from drlctl.runtime.errors import InvalidConfig

SECONDS = "10\n11\n18\n12\n"
STAMPS = "TIMESTAMP,size\n" + "".join(
    f"2023-11-16 18:17:0{second}.5000000,7\n" for second in (0, 1, 2, 8)
)


@pytest.mark.parametrize(("name", "text"), [("times.csv", SECONDS), ("times.csv.gz", STAMPS)])
def test_the_gaps_are_replayed_at_the_mean_rate(tmp_path: Path, name: str, text: str) -> None:
    """Gaps of 1, 1 and 6 s are 3/8 requests a second, so at 3 a second they are eight times
    shorter.
    """
    (tmp_path / name).write_bytes(
        gzip.compress(text.encode()) if name.endswith(".gz") else text.encode()
    )
    config = WorkloadConfig(
        num_requests=9, rate_per_s=3.0, burst_rate_per_s=3.0, arrivals=str(tmp_path / name)
    )
    gaps = {
        tuple(np.diff(draw_requests(config, 1, 10, device).arrival_s, prepend=0.0).round(9) * 8)
        for device in range(20)
    }
    assert gaps == {(1, 1, 6) * 3, (1, 6, 1) * 3, (6, 1, 1) * 3}


@pytest.mark.parametrize(
    ("text", "message"),
    [("1\n2\nnan\n", "line 3"), ("time\n5\n5\n", "two different"), (None, "cannot read")],
)
def test_a_broken_file_is_refused(tmp_path: Path, text: str | None, message: str) -> None:
    if text is not None:
        (tmp_path / "times.csv").write_text(text)
    with pytest.raises(InvalidConfig, match=message):
        draw_requests(WorkloadConfig(arrivals=str(tmp_path / "times.csv")), 1, 10)


@pytest.mark.parametrize("num_requests", [20, 100])
def test_even_arrivals_have_no_burst(tmp_path: Path, num_requests: int) -> None:
    (tmp_path / "times.csv").write_text("\n".join(map(str, range(num_requests))))
    assert find_burst_gap(str(tmp_path / "times.csv")) == pytest.approx(1)
