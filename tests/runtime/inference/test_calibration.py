"""The threshold of a cascade, on checks whose true risk is known."""

from __future__ import annotations

import math

import numpy as np
import pytest

from drlctl.runtime.inference.calibration import (
    MARGIN_POWER,
    MIN_CHECKS,
    WINDOW,
    Calibration,
    calibrate,
    compute_checks,
)


def draw_checks(
    rng: np.random.Generator, count: int, offset: float = 0.5, power: float = MARGIN_POWER
) -> np.ndarray:
    """The risk of a margin m is 1 / (1 + exp(1.2 m^power - offset))."""
    margins = rng.exponential(4.0, count)
    return np.where(
        rng.random(count) < 1 / (1 + np.exp(1.2 * margins**power - offset)), -margins, margins
    )


def measure_agreement(checks: np.ndarray, min_margin: float) -> float:
    return float(1 - np.mean(checks <= -min_margin))


def test_a_check_is_the_margin_with_the_sign_of_the_agreement() -> None:
    cheap = np.array([[3.0, 1.0, 0.0], [0.0, 0.5, 2.0]])
    assert compute_checks(cheap, np.array([[1.0, 0, 0], [1.0, 0, 0]])).tolist() == [2.0, -1.5]


@pytest.mark.parametrize("target", [0.95, 0.99])
@pytest.mark.parametrize("power", [MARGIN_POWER, 1.0], ids=["the assumed curve", "a steeper curve"])
def test_thresholds_reach_their_target_on_other_requests(target: float, power: float) -> None:
    rng = np.random.default_rng(0)
    unseen = draw_checks(rng, 100_000, power=power)
    thresholds = [calibrate(draw_checks(rng, WINDOW, power=power), target) for _ in range(50)]
    agreement = np.mean(
        [measure_agreement(unseen, threshold.min_margin) for threshold in thresholds]
    )
    assert target <= agreement <= target + 0.01, "the prior makes a threshold a little careful"
    for threshold in thresholds:
        assert threshold.escalation_rate == pytest.approx(
            np.mean(np.abs(unseen) < threshold.min_margin), abs=0.08
        )


def test_checks_of_mostly_escalated_requests_do_not_bias_the_threshold() -> None:
    rng = np.random.default_rng(1)
    unseen = draw_checks(rng, 100_000)
    agreements = []
    for _ in range(50):
        traffic = draw_checks(rng, 3 * WINDOW)
        checked = traffic[(np.abs(traffic) < 2.5) | (rng.random(len(traffic)) < 0.05)]
        agreements.append(
            measure_agreement(unseen, calibrate(checked, 0.99, np.abs(traffic).tolist()).min_margin)
        )
    assert np.mean(agreements) == pytest.approx(0.99, abs=0.004)


@pytest.mark.parametrize(
    "checks",
    [[], [9.0] * (MIN_CHECKS - 1), [9.0, -9.0] * 100],
    ids=["none", "few", "uninformative"],
)
def test_everything_escalates_without_evidence(checks: list[float]) -> None:
    threshold = calibrate(checks, 0.99)
    assert (threshold.min_margin, threshold.escalation_rate) == (math.inf, 1.0)


def test_a_calibration_follows_harder_traffic() -> None:
    rng = np.random.default_rng(2)
    calibration = Calibration(draw_checks(rng, WINDOW).tolist())
    before = calibration.find_threshold(0.99)
    for check in draw_checks(rng, WINDOW, offset=4.0).tolist():
        calibration.add_margin(abs(check))
        calibration.add_check(check)
    assert calibration.find_threshold(0.99).min_margin > before.min_margin + 1
    assert len(calibration.checks) == len(calibration.margins) == WINDOW
