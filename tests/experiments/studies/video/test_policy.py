"""Tests of policies that choose the video application's settings."""

from __future__ import annotations

import numpy as np
import pytest

from drlctl.experiments.studies.video.knobs import GOLDEN, FrameView, Knobs, KnobSetting
from drlctl.experiments.studies.video.measure import Cost, MeasuredSetting, cost_of, f1, measure
from drlctl.experiments.studies.video.policy import Reprofiling, cheapest, most_promising
from drlctl.experiments.studies.video.strategies import run_fixed, run_oracle, run_reprofiled, survey
from tests.experiments.studies.video.scripted import BLANK, Script, analysis, cells

VIEWS, SETTINGS = Knobs().views, Knobs().settings
BUSY = KnobSetting(view=FrameView(region="busy"))
BUSY_HALVED = KnobSetting(view=FrameView(region="busy"), interval=2)


def measured(setting: KnobSetting, accuracy: float, joules: float, num_bytes: float = 0.0) -> MeasuredSetting:
    return MeasuredSetting(setting=setting, accuracy=accuracy, cost=Cost(energy_joules=joules, uplink_bytes=num_bytes, compute_s=0.0))


def test_the_cheapest_that_holds_is_chosen() -> None:
    """The cheapest setting that reaches the target accuracy is chosen, by energy or bytes."""
    profile = [measured(GOLDEN, 1.0, 9.0, 9.0), measured(BUSY, 0.95, 4.0, 8.0), measured(SETTINGS[1], 0.9, 5.0, 2.0)]
    profile.append(measured(BUSY_HALVED, 0.89, 1.0, 1.0))
    assert cheapest(profile, 0.9, "energy") == BUSY
    assert cheapest(profile, 0.9, "bytes") == SETTINGS[1]


def test_of_equal_cost_the_more_accurate() -> None:
    """Of two settings with equal cost, the more accurate one is chosen."""
    assert cheapest([measured(GOLDEN, 0.95, 1.0), measured(BUSY, 0.97, 1.0)], 0.9, "energy") == BUSY


def test_the_golden_setting_is_the_fallback() -> None:
    """If no setting reaches the target, the golden one is chosen."""
    assert cheapest([measured(BUSY, 0.89, 1.0)], 0.9, "energy") == GOLDEN
    assert cheapest([], 0.9, "energy") == GOLDEN


def test_candidates_are_sorted_by_target_and_cost() -> None:
    """Candidates are sorted by cost if they reach the target, and then by accuracy."""
    profile = [measured(SETTINGS[0], 0.95, 3.0), measured(SETTINGS[1], 0.7, 1.0), measured(SETTINGS[2], 0.8, 1.0), measured(BUSY, 0.9, 2.0)]
    assert most_promising(profile, Reprofiling(num_kept=3)) == (BUSY, SETTINGS[0], SETTINGS[2])


def test_settings_are_measured_by_hand() -> None:
    """A setting that skips frames has hand-computed accuracy and cost."""
    samples = {GOLDEN.view: [analysis(cells(frame // 2), 4.0) for frame in range(4)]}
    (third,) = measure([KnobSetting(interval=3)], samples, BLANK)
    assert third.accuracy == pytest.approx(3 / 4)
    assert third.cost == Cost(energy_joules=2.0, uplink_bytes=200.0, compute_s=pytest.approx(0.2))


def test_a_failed_look_repeats_the_last_answer_and_is_paid() -> None:
    """A failed request repeats the last answer and has its cost."""
    samples = {GOLDEN.view: [analysis(cells(0), 1.0), analysis(cells(0), 1.0)], BUSY.view: [analysis(cells(0), 1.0), analysis(None, 1.0)]}
    (busy,) = measure([BUSY], samples, BLANK)
    assert (busy.accuracy, busy.cost.energy_joules) == (1.0, 1.0)


def learnt_from(script: Script, num_frames: int) -> tuple[MeasuredSetting, ...]:
    return measure(SETTINGS, survey(VIEWS, range(num_frames), script), BLANK)


def test_reprofiling_adapts_to_a_changed_scene() -> None:
    """When the scene changes, the fixed setting misses the target, and the reprofiling policy adapts."""
    policy = Reprofiling(target=0.95, window=6, calibration=4)
    learnt = learnt_from(Script([0] * 6), 6)
    moving = [*range(12), *([3] * 12)]
    fixed = cheapest(learnt, policy.target, policy.cost)
    assert fixed == KnobSetting(view=FrameView(region="busy"), interval=3)
    golden = run_fixed("golden", GOLDEN, range(24), Script(moving), BLANK)
    still = run_fixed("fixed", fixed, range(24), Script(moving), BLANK)
    result = run_reprofiled("reprofiled", policy, learnt, range(24), Script(moving), BLANK)
    assert [setting.interval for setting in result.settings] == [1, 1, 3, 3]
    assert f1(golden.reports, still.reports) < 0.7
    assert f1(golden.reports, result.reports) == 1.0


def test_measuring_is_paid_for() -> None:
    """The cost includes the frames for measuring settings."""
    policy = Reprofiling(target=0.95, window=6, calibration=4)
    learnt, script = learnt_from(Script([0] * 6), 6), Script([0] * 6)
    result = run_reprofiled("reprofiled", policy, learnt, range(6), script, BLANK)
    kept_views = dict.fromkeys(setting.view for setting in most_promising(learnt, policy))
    assert list(kept_views) == [FrameView(region="busy"), GOLDEN.view]
    assert script.asked == [(view, frame) for view in (GOLDEN.view, FrameView(region="busy")) for frame in range(4)] + [
        (FrameView(region="busy"), 4)
    ]
    assert result.num_profiling == 8
    assert cost_of(result.analyses, 6).energy_joules == pytest.approx((4 * 4.0 + 5 * 2.0) / 6)


def test_all_settings_are_measured_regularly() -> None:
    """All settings are measured in every few windows, and only the best candidates in the others."""
    policy = Reprofiling(target=0.9, window=2, calibration=1, num_kept=1, full_every=2)
    script = Script([0] * 6)
    run_reprofiled("reprofiled", policy, learnt_from(Script([0] * 6), 6), range(6), script, BLANK)
    asked_at = {frame: {view for view, at in script.asked if at == frame} for frame in (0, 2, 4)}
    assert asked_at[4] == set(VIEWS)
    assert len(asked_at[0]) == len(asked_at[2]) == 2


def test_the_oracle_reaches_the_target_at_least_cost() -> None:
    """The oracle takes the cheapest setting that reaches the target in each window."""
    moving = [*range(6), *([1] * 6)]
    policy = Reprofiling(target=0.95, window=6, calibration=4)
    oracle = run_oracle("oracle", policy, SETTINGS, survey(VIEWS, range(12), Script(moving)), BLANK)
    assert oracle.settings == (BUSY, KnobSetting(view=FrameView(region="busy"), interval=3))
    assert cost_of(oracle.analyses, 12).energy_joules == pytest.approx((6 * 2.0 + 2 * 2.0) / 12)
    golden = run_fixed("golden", GOLDEN, range(12), Script(moving), BLANK)
    assert np.array_equal(golden.reports, oracle.reports)


@pytest.mark.parametrize("wrong", [{"target": 0.0}, {"target": 1.5}, {"window": 4}, {"calibration": 0}, {"num_kept": 0}])
def test_impossible_policies_are_refused(wrong: dict[str, float]) -> None:
    """Invalid targets and windows are refused."""
    with pytest.raises(ValueError, match=r"target|windows"):
        Reprofiling(**wrong)  # type: ignore[arg-type]


def test_knobs_without_the_golden_setting_are_refused() -> None:
    """The settings must include the golden one."""
    assert Knobs().views[0] == GOLDEN.view
    assert len(Knobs().settings) == 18
    with pytest.raises(ValueError, match="must include the golden setting"):
        Knobs(scales=(2, 4))
