"""Tests of the part of a node that measures its speed."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.speed import Timing
from drlctl.runtime.messages import Speed
from drlctl.runtime.node.workers.speed_meter import LONGEST_PAUSE_S, SpeedMeter, _Measurement
from tests.support.live.waiting import wait_until

STALLED = Timing(100.0, 0.01)


@pytest.mark.slow
def test_a_version_is_measured_when_it_appears_and_again_after_a_pause(digits_model: Path) -> None:
    engine = Engine(digits_model)
    version = engine.manifest.version
    engines: dict[str, Engine] = {}
    meter = SpeedMeter(engines)
    assert meter.report_speeds(time.perf_counter(), may_repeat=False) == {}
    engines["digits"] = engine
    meter.report_speeds(time.perf_counter(), may_repeat=False)
    wait_until(lambda: bool(meter._thread.done), "the measurement")
    assert [
        variant
        for variant, _ in meter.report_speeds(time.perf_counter(), may_repeat=True)[
            version
        ].slowdowns
    ] == ["fp32", "int8"]

    for _ in range(5):
        meter.add(engine, "fp32", STALLED, Timing(0.0, 0.0), is_alone=True)
    later_s = time.perf_counter() + LONGEST_PAUSE_S
    assert round(meter.report_speeds(later_s, may_repeat=True)[version].slowdown) == 10_000
    wait_until(lambda: bool(meter._thread.done), "the measurement")
    assert meter.report_speeds(later_s, may_repeat=False)[version].slowdown < 5_000

    engines.clear()
    assert meter.report_speeds(later_s, may_repeat=True) == {}


@pytest.mark.slow
def test_a_slow_server_that_devices_need_measures_again_within_a_second(digits_model: Path) -> None:
    engine = Engine(digits_model)
    meter = SpeedMeter({"digits": engine})
    meter.measure_all()
    for _ in range(2):
        meter.add(engine, "fp32", STALLED, Timing(0.0, 0.0), is_alone=True)

    later_s = time.perf_counter() + 1
    assert (
        round(
            meter.report_speeds(later_s, may_repeat=True, is_needed=True)[
                engine.manifest.version
            ].slowdown
        )
        == 10_000
    )
    wait_until(lambda: bool(meter._thread.done), "the measurement")
    assert meter.report_speeds(later_s, may_repeat=False)[engine.manifest.version].slowdown < 5_000


def test_a_request_ends_a_repeated_measurement(
    digits_model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = Engine(digits_model)
    runs: list[object] = []
    meter = SpeedMeter({"digits": engine})
    meter.measure_all()
    first = meter.report_speeds(time.perf_counter(), may_repeat=False)

    def run_beside_a_request(*arguments: object) -> None:
        runs.append(arguments)
        meter.make_way()
        run(*arguments)

    run = Engine.run
    monkeypatch.setattr(Engine, "run", run_beside_a_request)
    meter.report_speeds(time.perf_counter() + LONGEST_PAUSE_S, may_repeat=True)
    wait_until(lambda: bool(meter._thread.done), "the measurement")
    assert len(runs) == 1
    assert meter.report_speeds(time.perf_counter(), may_repeat=False) == first


def test_an_emulated_tier_reports_the_speed_that_it_emulates(digits_model: Path) -> None:
    engine = Engine(digits_model)
    meter = SpeedMeter({"digits": engine}, emulated=25.0)
    meter.measure_all()
    assert meter.report_speeds(0.0, may_repeat=True) == {
        engine.manifest.version: Speed((("fp32", 25.0),), decoding=25.0)
    }
    assert not engine.list_providers(), "nothing was computed"


def test_checks_leave_most_of_a_devices_time_to_its_applications(digits_model: Path) -> None:
    meter = SpeedMeter({"digits": Engine(digits_model)}, "device")
    meter.measure_all()
    (version,) = meter._versions.values()
    version.is_check = True
    meter._take(_Measurement(version, None, began_at_s=0.0, ended_at_s=10.0))
    for at_s, is_due in ((200.0, False), (211.0, True)):
        meter.report_speeds(at_s, may_repeat=True, is_needed=True)
        assert meter._is_measuring == is_due
    wait_until(lambda: bool(meter._thread.done), "the measurement")
