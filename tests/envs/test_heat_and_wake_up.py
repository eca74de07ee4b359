"""Tests of episodes with thermal throttling, and with a radio that needs time to wake up."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.live.system import launch_live
from drlctl.envs.make import load_shipped_profile
from drlctl.envs.offload import OffloadEnv
from drlctl.envs.scenario import Scenario, load_scenario
from drlctl.envs.simulation.calibration import make_calibration_scenario
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.envs.simulation.event_driven.batch import EventSim
from drlctl.envs.simulation.supported import list_event_driven_features, list_unmodelled
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.messages import Decision
from drlctl.site.site_config import apply_settings, check_change
from tests.support.envs.event_driven import DEVICE_ONLY, EDGE_ONLY, SEED, without_overheads
from tests.support.envs.profiles import make_profile

PROFILE = without_overheads(make_profile())
"""The device needs 55 ms for the full model."""
HOT = ("topology.device.thermal.slowdown=2", "topology.device.thermal.memory_s=1")
LTE = ("topology.radio=lte", "topology.radio_wake_delay=true")
SIMULATORS = pytest.mark.parametrize("simulator", [VectorSim, EventSim])


def load_calm(rate_per_s: float, *settings: str) -> Scenario:
    rates = (f"workload.{name}={rate_per_s}" for name in ("rate_per_s", "burst_rate_per_s"))
    patient = ("workload.deadline_s=20", "workload.num_requests=60")
    return load_scenario("calm", settings=[*rates, *patient, *settings])


def play(
    simulator: type[VectorSim | EventSim], scenario: Scenario, decision: Decision
) -> tuple[np.ndarray, np.ndarray]:
    """The latency and the energy of each request, if all get this decision."""
    sim = simulator(scenario, PROFILE, 1, decisions=[decision], pool_size=1)
    sim.reset([SEED])
    latency_s, joules = np.zeros((2, sim.num_requests))
    for _ in range(sim.num_requests):
        ended = sim.step(np.array([0])).ended
        latency_s[ended.request] = ended.latency_s
        joules[ended.request] = ended.quantities.energy_joules
    return latency_s, joules


@pytest.mark.slow
@SIMULATORS
def test_a_device_slows_down_only_under_a_lasting_load(
    simulator: type[VectorSim | EventSim],
) -> None:
    """The energy of a request is proportional to the time of its computation."""
    _, cool_joules = play(simulator, load_calm(30), DEVICE_ONLY)
    _, busy_joules = play(simulator, load_calm(30, *HOT), DEVICE_ONLY)
    _, idle_joules = play(simulator, load_calm(1, *HOT), DEVICE_ONLY)

    assert (busy_joules / cool_joules)[[0, -1]] == pytest.approx([1, 2])
    assert idle_joules == pytest.approx(cool_joules)


@pytest.mark.long
@SIMULATORS
def test_rare_requests_wait_for_the_radio_unless_heartbeats_keep_it_awake(
    simulator: type[VectorSim | EventSim],
) -> None:
    def measure_delays_s(rate_per_s: float) -> np.ndarray:
        without_s, with_s = (
            play(simulator, load_calm(rate_per_s, *settings), EDGE_ONLY)[0]
            for settings in (LTE[:1], LTE)
        )
        return with_s - without_s

    assert not measure_delays_s(5).any()
    rare_s = measure_delays_s(0.05)
    assert rare_s.max() == pytest.approx(0.26, abs=0.02)
    assert 0.2 < (rare_s > 0.2).mean() < 0.8


def test_they_need_no_other_simulator_and_no_other_profile() -> None:
    plain, changed = load_calm(1, LTE[0]), load_calm(1, *HOT, *LTE)
    assert list_event_driven_features(changed) == list_unmodelled(changed) == ()
    assert changed.hash_topology() == plain.hash_topology()
    assert make_calibration_scenario(changed) == make_calibration_scenario(plain)


def test_what_live_nodes_or_simulators_lack_is_named() -> None:
    assert load_calm(1, *LTE).topology.describe_simulated_only() == []
    heat, radio = load_scenario("local", settings=[*HOT, *LTE]).topology.describe_emulation()[-2:]
    assert heat.startswith("device: thermal throttling, up to 2 times as slow, is SIMULATED ONLY")
    assert radio.startswith("uplink: the radio's wake-up delay is SIMULATED ONLY")
    assert "local steps" in list_unmodelled(load_scenario("train-and-serve", settings=HOT))[0]


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("topology.radio=5g-mmwave", "needs a radio with a promotion"),
        ("topology.devices.phone={count=2, per_cell=2}", "an uplink for each device"),
        ("topology.edge.thermal.slowdown=0.5", ">= 1"),
    ],
)
def test_impossible_settings_are_refused(setting: str, message: str) -> None:
    radio = () if setting.startswith("topology.radio") else LTE[:1]
    with pytest.raises(InvalidConfig, match=message):
        load_calm(1, *radio, setting, LTE[1])


def test_a_site_refuses_simulated_heat() -> None:
    with pytest.raises(InvalidConfig, match=r"thermal\.slowdown would have no effect"):
        check_change("", apply_settings("", HOT[:1]))


@pytest.mark.long
@pytest.mark.timed
def test_a_live_uplink_waits_for_the_radio_and_a_live_run_says_that_it_has_no_heat(
    digits_model: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The radio falls asleep at once, so that no request can be faster than its promotion."""
    scenario = load_calm(
        0.5,
        *HOT,
        "topology.radio_power.states={promotion_s=0.2, tail_s=0.001}",
        LTE[1],
        "topology.telemetry_period_s=5",
        "topology.decision_budget_s=10",
        "topology.hedge=false",
        "workload.num_requests=3",
    )
    outcomes = []
    with launch_live(scenario, profile=load_shipped_profile("digits-cnn")) as live:
        env = OffloadEnv(live, build_cost_model(PROFILE, scenario, [EDGE_ONLY]))
        env.reset(seed=SEED)
        for _ in range(3):
            env.step(np.int64(0))
            outcomes += env.outcomes

    assert max(outcome.breakdown.transfer_s[0] for outcome in outcomes) > 0.2
    assert "live nodes do not emulate it" in caplog.text
