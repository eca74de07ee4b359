"""Tests of fitting runtime overheads to live episodes."""

from __future__ import annotations

import msgspec
import pytest

from drlctl.envs.cost.speeds import TierSpeed, fit_profile_to_speeds
from drlctl.envs.scenario import load_scenario
from drlctl.envs.simulation.calibration import (
    NUM_ATTEMPTS,
    Residuals,
    calibrate,
    make_calibration_scenario,
)
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.envs.system import SystemStep
from drlctl.runtime.errors import SystemFailure
from drlctl.runtime.host.steal import StealMeter
from drlctl.runtime.messages import Decision, Speed
from drlctl.runtime.profiling.profile import Overheads
from drlctl.runtime.profiling.reference import build_manifest_profile
from tests.support.core.machines import tiny_manifest
from tests.support.envs.profiles import make_profile, make_scenario

QUIET, BUSY = Overheads(base_s=0.002, uplink_s=0.001, wan_s=0.0015), Overheads(base_s=1.06)


class Host:
    """A system with given overheads for each episode; the last ones are repeated."""

    def __init__(self, *overheads: Overheads) -> None:
        light, profile = make_calibration_scenario(make_scenario()), make_profile()
        self._systems = [
            EventSystem(light, msgspec.structs.replace(profile, overheads=each), split="test")
            for each in overheads
        ]
        self.num_played = 0

    def reset(self, seed: int) -> SystemStep:
        """See System."""
        self._system = self._systems[min(self.num_played, len(self._systems) - 1)]
        self.num_played += 1
        return self._system.reset(seed)

    def execute(self, decision: Decision) -> SystemStep:
        """See System."""
        return self._system.execute(decision)

    def close(self) -> None:
        """Does nothing."""


@pytest.mark.slow
def test_a_quiet_host_s_overheads_are_found_at_once() -> None:
    """One episode on a quiet host gives the overheads."""
    host = Host(QUIET)
    profile, residuals = calibrate(make_profile(), make_scenario(), host)
    found, expected = (msgspec.structs.astuple(each) for each in (profile.overheads, QUIET))
    assert found == pytest.approx(expected, abs=1e-4)
    assert (host.num_played, residuals.median_abs_fraction < 0.01) == (1, True)
    assert residuals.describe_inaccuracy() == []


def test_an_inaccurate_simulator_has_a_notice() -> None:
    """Above 5 %, the notice has the error."""
    residuals = Residuals(num_requests=72, median_abs_s=0.01, median_abs_fraction=0.083)
    assert "off by 8.3%" in residuals.describe_inaccuracy()[0]


@pytest.mark.slow
def test_a_stalled_host_is_measured_again() -> None:
    """An episode with overheads near the deadline is repeated."""
    host = Host(BUSY, QUIET)
    profile, _ = calibrate(make_profile(), make_scenario(), host)
    assert profile.overheads.base_s == pytest.approx(QUIET.base_s, abs=1e-4)
    assert host.num_played == 2


@pytest.mark.slow
def test_an_episode_with_steal_time_is_measured_again(monkeypatch: pytest.MonkeyPatch) -> None:
    shares = iter([0.2, 0.01])
    monkeypatch.setattr(StealMeter, "fraction", lambda _meter: next(shares))
    host = Host(QUIET)
    _, residuals = calibrate(make_profile(), make_scenario(), host)
    assert (host.num_played, residuals.host_steal) == (2, 0.01)


@pytest.mark.slow
def test_without_repetitions_there_is_one_attempt() -> None:
    """With `max_repeats = 0`, calibration fails after one disturbed episode."""
    scenario = make_scenario()
    once = msgspec.structs.replace(
        scenario, evaluation=msgspec.structs.replace(scenario.evaluation, max_repeats=0)
    )
    host = Host(BUSY, QUIET)
    with pytest.raises(SystemFailure, match=r"in 1 attempt\(s\)"):
        calibrate(make_profile(), once, host)
    assert host.num_played == 1


@pytest.mark.slow
def test_a_host_that_stays_busy_is_refused() -> None:
    """Calibration fails if overheads stay so large that every request would miss its deadline."""
    host = Host(BUSY)
    with pytest.raises(SystemFailure, match="too busy"):
        calibrate(make_profile(), make_scenario(), host)
    assert host.num_played == NUM_ATTEMPTS


def test_calibration_has_no_privacy_limit() -> None:
    """With one, no request would cross a link."""
    scenario = make_scenario()
    private = msgspec.structs.replace(
        scenario, workload=msgspec.structs.replace(scenario.workload, max_similarity=0.0)
    )
    assert make_calibration_scenario(private) == make_calibration_scenario(scenario)


@pytest.mark.slow
def test_a_machine_that_is_slower_than_it_reports_is_no_overhead() -> None:
    reported = build_manifest_profile(tiny_manifest())
    reported = msgspec.structs.replace(
        reported, variants=dict.fromkeys(("fp32", "int8"), reported.variants["fp32"])
    )
    scenario = load_scenario("local").replace_model(reported.model)
    true = fit_profile_to_speeds(
        reported, {"edge": TierSpeed(Speed((("fp32", 1.1), ("int8", 1.4))))}
    )
    profile, residuals = calibrate(
        reported,
        scenario,
        EventSystem(make_calibration_scenario(scenario, reported), true, split="test"),
    )
    for name, info in true.variants.items():
        assert profile.variants[name].stage_s["edge"] == pytest.approx(info.stage_s["edge"])

    found_s, true_s = (
        2 * each.uplink.delay_s + each.overheads.uplink_s for each in (profile, true)
    )
    assert found_s == pytest.approx(true_s, abs=5e-4)
    assert residuals.median_abs_fraction < 0.01
