"""The energy meter, on a made-up sysfs folder whose counters follow a virtual clock."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from drlctl.runtime.energy import meter

RANGE_UJ = 10_000_000
"""So small that the counters wrap during a measurement."""
ZONES = {
    "intel-rapl:0": "package-0",
    "intel-rapl:1": "package-1",
    "intel-rapl:0:0": "core",
    "intel-rapl:2": "psys",
    "intel-rapl-mmio:0": "package-0",
}


class Host:
    """Stands for the module `time`. Each zone takes 2 W while the host sleeps."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.now_s = 0.0
        self.joules = 0.0
        for zone, name in ZONES.items():
            (root / zone).mkdir()
            (root / zone / "name").write_text(f"{name}\n")
            (root / zone / "max_energy_range_uj").write_text(f"{RANGE_UJ}\n")
        self.sleep(1.0)

    def perf_counter(self) -> float:
        return self.now_s

    def sleep(self, duration_s: float, watts: float = 2.0) -> None:
        self.now_s += duration_s
        self.joules += watts * duration_s
        for zone in ZONES:
            (self.root / zone / "energy_uj").write_text(f"{round(self.joules * 1e6) % RANGE_UJ}\n")


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    made = Host(tmp_path)
    monkeypatch.setattr(meter, "time", made)
    monkeypatch.setattr(meter, "POWERCAP", tmp_path)
    monkeypatch.setitem(sys.modules, "pynvml", None)
    return made


def test_each_package_counts_once_also_when_it_wraps(host: Host) -> None:
    power = meter.measure_power(lambda: host.sleep(0.2, watts=20))
    assert power is not None
    assert (power.idle_watts, power.busy_watts) == pytest.approx((4, 40))


def test_counters_that_do_not_see_the_work_set_no_power(host: Host) -> None:
    assert meter.measure_power(lambda: host.sleep(0.2)) is None


def test_a_host_without_readable_counters_computes_nothing(host: Host) -> None:
    for file in host.root.glob("*/energy_uj"):
        file.write_text("nonsense")
    assert meter.measure_power(pytest.fail) is None


@pytest.mark.usefixtures("host")
def test_a_model_that_fails_sets_no_power() -> None:
    assert meter.measure_power(lambda: 1 / 0) is None
