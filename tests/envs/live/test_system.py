"""Tests of the live environment, including failures of its nodes."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import gymnasium
import msgspec
import numpy as np
import psutil
import pytest
from gymnasium.utils.env_checker import check_env

import drlctl  # noqa: F401  # registers the environments
from drlctl.envs.inputs import InputsConfig, perturb_image
from drlctl.envs.live.system import LiveSystem, launch_live
from drlctl.envs.make import load_shipped_profile
from drlctl.envs.offload import OffloadEnv
from drlctl.envs.scenario import Scenario, load_scenario, override_settings
from drlctl.envs.simulation.calibration import (
    NUM_REQUESTS,
    calibrate,
    compute_residuals,
    fit_overheads,
    make_calibration_scenario,
)
from drlctl.runtime.errors import SystemFailure
from drlctl.runtime.inference.cache import CacheConfig
from drlctl.runtime.messages import Decision, Outcome
from drlctl.workflows.environments import make_live_devices
from tests.support.live.waiting import wait_until

pytestmark = pytest.mark.timed


def short(num_requests: int = 12, rate_per_s: float = 60.0) -> Scenario:
    """The congested scenario with few requests."""
    scenario = load_scenario("congested")
    workload = msgspec.structs.replace(
        scenario.workload,
        num_requests=num_requests,
        rate_per_s=rate_per_s,
        burst_rate_per_s=rate_per_s,
    )
    return msgspec.structs.replace(scenario, workload=workload)


@pytest.mark.long
def test_gymnasium_accepts_the_live_environment(digits_model: Path) -> None:
    """The live environment passes Gymnasium's `check_env`, and leaves no process after closing."""
    others = set(psutil.Process().children())
    with gymnasium.make(
        "drlctl/OffloadLive-v2", scenario=short(), disable_env_checker=True
    ).unwrapped as env:
        assert isinstance(env, OffloadEnv)
        assert len(set(psutil.Process().children()) - others) == 3
        check_env(env)
        env.close()
    assert set(psutil.Process().children()) <= others


@pytest.mark.long
def test_a_dead_device_truncates_the_episode(digits_model: Path) -> None:
    """If the device is killed, the episode is truncated with a reason in `info`, and no process is
    left.
    """
    others = set(psutil.Process().children())
    with gymnasium.make(
        "drlctl/OffloadLive-v2", scenario=short(200), disable_env_checker=True
    ).unwrapped as env:
        assert isinstance(env, OffloadEnv)
        env.reset(seed=1)
        (device,) = [
            child
            for child in set(psutil.Process().children()) - others
            if "device" in " ".join(child.cmdline())
        ]
        os.kill(device.pid, signal.SIGKILL)
        over, info = False, {}
        while not over:
            _, _, terminated, truncated, info = env.step(env.action_space.sample())
            over = terminated or truncated

        assert truncated
        assert "device node ended by signal 9" in info["error"]
    assert set(psutil.Process().children()) <= others


@pytest.fixture(scope="module")
def live(digits_model: Path) -> Iterator[LiveSystem]:
    """A live system without a running episode."""
    with launch_live(short(20), profile=load_shipped_profile("digits-cnn")) as live:
        yield live


@pytest.mark.long
def test_the_system_goes_on_while_the_agent_thinks(live: LiveSystem) -> None:
    """If the agent decides too late, the device uses its fallback, and these requests count as
    well.
    """
    step = live.reset(3)
    outcomes = list(step.outcomes)
    wait_until(lambda: len(outcomes) + len(live._ended) >= 5, "five predictions without a decision")
    while step.observation is not None:
        step = live.execute(Decision(model="digits-cnn", variant="int8", cuts=(7, 7), exit=2))
        outcomes += step.outcomes
    assert sorted(outcome.request_id for outcome in outcomes) == list(range(20))
    assert sum(outcome.decided_by == "fallback" for outcome in outcomes) >= 5


def test_an_abandoned_episode_leaves_nothing_to_the_next(live: LiveSystem) -> None:
    """Requests of an abandoned episode do not appear among the next one's outcomes."""
    live.reset(4)
    with live._changed:
        assert live._changed.wait_for(lambda: len(live._ended) > 0, 5.0)
    step = live.reset(5)
    outcomes = list(step.outcomes)
    while step.observation is not None:
        step = live.execute(Decision(model="digits-cnn", variant="int8", cuts=(7, 7), exit=2))
        outcomes += step.outcomes
    assert sorted(outcome.request_id for outcome in outcomes) == list(range(20))


def test_deciding_without_a_request_is_an_error(live: LiveSystem) -> None:
    """`execute` before `reset` raises an error that says so."""
    with pytest.raises(SystemFailure, match="call reset first"):
        live.execute(Decision(model="digits-cnn", variant="int8", cuts=(7, 7), exit=2))


@pytest.mark.long
def test_live_play_brings_repeated_and_varied_images(digits_model: Path) -> None:
    """Repeated images hit the device's cache, and varied ones do not."""
    scenario = short(20)
    device = msgspec.structs.replace(scenario.topology.device, cache=CacheConfig())
    topology = msgspec.structs.replace(scenario.topology, device=device)
    shares = []
    for perturbation in ("none", "noise"):
        inputs = InputsConfig(frames_per_image=1e9, perturbation=perturbation)
        workload = msgspec.structs.replace(
            scenario.workload, inputs=inputs, rate_per_s=5.0, burst_rate_per_s=5.0, num_requests=8
        )
        varied = msgspec.structs.replace(scenario, topology=topology, workload=workload)
        with launch_live(varied, profile=load_shipped_profile("digits-cnn")) as live:
            step = live.reset(3)
            outcomes = list(step.outcomes)
            while step.observation is not None:
                step = live.execute(
                    Decision(model="digits-cnn", variant="int8", cuts=(7, 7), exit=2)
                )
                outcomes += step.outcomes

        kinds = [outcome.reused for outcome in outcomes if outcome.status == "ok"]
        shares.append(kinds.count("cache-exact") / len(kinds))

    assert shares[0] > 0.5
    assert shares[1] == 0.0


@pytest.mark.long
def test_calibration_plays_real_requests_and_fits_overheads_to_them(digits_model: Path) -> None:
    """Calibration runs live requests and fits overheads of at least 0 to them."""
    scenario = load_scenario("congested")
    scenario = msgspec.structs.replace(
        scenario, evaluation=msgspec.structs.replace(scenario.evaluation, max_repeats=0)
    )
    with launch_live(make_calibration_scenario(scenario)) as live:
        profile, left = calibrate(load_shipped_profile("digits-cnn"), scenario, live)

    assert 0 < left.num_requests <= NUM_REQUESTS
    found = profile.overheads
    assert min(found.base_s, found.uplink_s, found.wan_s) >= 0

    # With other load on the nodes, one of the two can be 0.
    assert found.base_s + found.uplink_s > 0


def ended(request_id: int, latency_s: float, hops: int) -> Outcome:
    """A successful outcome that crossed this many links."""
    return Outcome(
        request_id=request_id,
        status="ok",
        latency_s=latency_s,
        link_bytes=((0, 0), (9, 0), (9, 9))[hops],
    )


def test_overheads_are_medians_of_what_the_simulator_does_not_explain() -> None:
    """Overheads are medians of the difference between live and simulated latency, so that outliers
    do not matter.
    """
    gaps_s = {0: (0.002, 0.002, 0.5), 1: (0.005, 0.005, 0.4), 2: (0.009, 0.009, 0.3)}
    live, simulated = {}, {}
    for hops, values in gaps_s.items():
        for index, gap_s in enumerate(values):
            request_id = 10 * hops + index
            simulated[request_id] = ended(request_id, 0.1, hops)
            live[request_id] = ended(request_id, 0.1 + gap_s, hops)

    overheads = fit_overheads(live, simulated)
    assert (overheads.base_s, overheads.uplink_s, overheads.wan_s) == pytest.approx(
        (0.002, 0.003, 0.004)
    )
    after = compute_residuals(
        live, {key: ended(key, 0.1 + (0.002, 0.005, 0.009)[key // 10], key // 10) for key in live}
    )
    assert after.median_abs_s == pytest.approx(0.0, abs=1e-12)


def live_threads() -> set[threading.Thread]:
    """Threads of all live systems that are not closed."""
    return {thread for thread in threading.enumerate() if thread.name == "live-system"}


@pytest.mark.long
def test_each_device_has_an_environment_of_its_own(digits_model: Path) -> None:
    """The environments of two devices on the same nodes can be stepped concurrently."""
    scenario = short(15, rate_per_s=20.0)
    scenario = msgspec.structs.replace(
        scenario, topology=msgspec.structs.replace(scenario.topology, num_devices=2)
    )
    before = live_threads()
    envs = make_live_devices(scenario)

    def run_episode(env: OffloadEnv) -> int:
        _, info = env.reset(seed=len(envs))
        num_ended, over = 0, False
        while not over:
            _, _, over, truncated, info = env.step(np.int64(env.action_masks().argmax()))
            assert not truncated, info["error"]
            num_ended += info["num_ended"]
        return num_ended

    try:
        with ThreadPoolExecutor(len(envs)) as pool:
            assert list(pool.map(run_episode, envs)) == [15, 15]
    finally:
        envs[0].close()
    assert live_threads() == before


@pytest.mark.long
def test_two_devices_get_the_noise_that_they_get_in_the_simulator(
    digits_model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The simulator numbers the requests of an episode device by device, and that number seeds an
    image's noise.
    """
    scenario = override_settings(
        short(3), ["topology.num_devices=2", "workload.inputs.perturbation=noise"]
    )
    spy = Mock(wraps=perturb_image)
    monkeypatch.setattr("drlctl.envs.live.system.perturb_image", spy)
    with launch_live(scenario, profile=load_shipped_profile("digits-cnn")) as first:
        for device in (first, *first.other_devices):
            step = device.reset(3)
            while step.observation is not None:
                step = device.execute(
                    Decision(model="digits-cnn", variant="int8", cuts=(7, 7), exit=2)
                )
    assert {call.args[2] for call in spy.call_args_list} == set(range(6))
