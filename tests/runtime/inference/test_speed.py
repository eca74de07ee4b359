"""Tests of a host's speed: it starts from a measurement, and follows the times of requests."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest

from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.speed import SMALL_CHANGE_S, SpeedEstimate, Timing, measure_speed
from drlctl.runtime.messages import TIERS, Speed, Tier

MEASURED = Speed(
    (("fp32", 10.0), ("int8", 20.0)),
    decoding=4.0,
    speedup=2.0,
    stage_percents=(("fp32", (50, 150)),),
)
NOT_DECODED = Timing(0.0, 0.0)


def after(
    slowdowns: list[float],
    *,
    is_alone: bool = True,
    at_s: float = 1.0,
    decoding: Timing = NOT_DECODED,
) -> Speed | None:
    """The report after a measurement and after requests with fp32."""
    estimate = SpeedEstimate()
    estimate.set_measured(MEASURED)
    assert estimate.report("fp32", 0.0) == MEASURED
    for slowdown in slowdowns:
        estimate.add("fp32", Timing(0.01 * slowdown, 0.01), decoding, at_s, is_alone=is_alone)
    return estimate.report("fp32", at_s)


def test_slower_requests_slow_every_variant() -> None:
    speed = after([30.0] * 5)
    assert speed is not None
    assert (
        speed.get_slowdown("fp32"),
        speed.get_slowdown("int8"),
        speed.decoding,
    ) == pytest.approx((30.0, 60.0, 12.0))
    assert speed.list_stage_slowdowns("fp32", 2) == pytest.approx([15.0, 45.0])


def test_decoding_has_a_speed_of_its_own() -> None:
    assert after([10.0] * 5, decoding=Timing(0.02, 0.002)) == MEASURED, "it is reported late"
    speed = after([10.0] * 5, decoding=Timing(0.02, 0.002), at_s=SMALL_CHANGE_S)
    assert speed is not None
    assert (speed.get_slowdown("fp32"), speed.decoding) == pytest.approx((10.0, 10.0))


@pytest.mark.parametrize(("reference_s", "expected"), [(0.001, 4.0), (0.1, 5.0)])
def test_a_small_change_of_decoding_counts_only_if_decoding_takes_long(
    reference_s: float, expected: float
) -> None:
    assert after(
        [10.0] * 5, decoding=Timing(5 * reference_s, reference_s), at_s=SMALL_CHANGE_S
    ).decoding == pytest.approx(expected)


def test_a_stall_and_a_few_requests_change_nothing() -> None:
    assert after([10.0, 10.0, 900.0, 10.0, 10.0]) == after([5.0] * 4) == MEASURED


@pytest.mark.parametrize(
    ("slowdowns", "expected"), [([10.0] * 30 + [40.0, 35.0], 35.0), ([90.0] * 30 + [20.0], 20.0)]
)
def test_a_sudden_slowdown_counts_after_two_requests_and_a_recovery_after_one(
    slowdowns: list[float], expected: float
) -> None:
    assert after(slowdowns).slowdown == pytest.approx(expected)


def test_requests_beside_others_are_expected_to_have_one_thread() -> None:
    assert after([20.0] * 5, is_alone=False) == MEASURED


def test_a_small_change_is_reported_late() -> None:
    assert after([13.0] * 5) == MEASURED
    late = after([13.0] * 5, at_s=SMALL_CHANGE_S)
    assert late is not None
    assert late.slowdown == pytest.approx(13.0)


def test_a_host_that_cannot_measure_learns_from_its_first_request() -> None:
    estimate = SpeedEstimate()
    assert estimate.report("fp32", 0.0) is None
    estimate.add("int8", Timing(0.25, 0.01), NOT_DECODED, 1.0, is_alone=True)
    assert estimate.report("fp32", 1.0) == Speed((("fp32", 25.0),), decoding=25.0)


def test_a_new_measurement_replaces_old_requests() -> None:
    estimate = SpeedEstimate()
    estimate.add("fp32", Timing(9.0, 0.01), NOT_DECODED, 1.0, is_alone=True)
    estimate.set_measured(MEASURED)
    assert estimate.report("fp32", 2.0) == MEASURED


@pytest.mark.parametrize("tier", TIERS)
def test_a_slow_stage_is_found_with_the_segments_of_the_tier(
    digits_model: Path, tier: Tier, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = Engine(digits_model)
    manifest = engine.manifest

    def time_stage(run: partial[object], number: int) -> float:
        variant, start, stop, exit, _ = run.args
        assert (start, stop, exit) in manifest.list_segments(tier)
        run()
        return (
            number
            * manifest.sum_reference_s(variant, start, stop, exit)
            * (12 if (variant, start) == ("int8", 1) else 3)
        )

    monkeypatch.setattr("drlctl.runtime.inference.speed.timeit", time_stage)
    speed = measure_speed(engine)
    assert speed is not None
    percents = dict(speed.stage_percents)
    assert percents["fp32"] == (100,) * manifest.num_stages
    assert percents["int8"][1] / percents["int8"][0] == pytest.approx(4, rel=0.03)


def test_a_first_measurement_replaces_a_report_without_stages() -> None:
    estimate = SpeedEstimate()
    estimate.add("fp32", Timing(9.0, 0.01), NOT_DECODED, 1.0, is_alone=True)
    assert estimate.report("fp32", 1.0) is not None
    estimate.set_measured(MEASURED)
    assert estimate.report("fp32", 2.0) == MEASURED
