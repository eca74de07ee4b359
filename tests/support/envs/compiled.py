"""Scenarios and episodes of the compiled simulator."""

from __future__ import annotations

from typing import NamedTuple

import msgspec
import numpy as np

from drlctl.envs.objective import Objective
from drlctl.envs.observation_batch import JOB_ROWS, RAW_FIELDS, VIDEO_ROW
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.envs.workload import BackgroundConfig
from drlctl.runtime.core.topology import LinkConfig, TierConfig
from drlctl.runtime.energy.model import RadioPower, RadioStates
from drlctl.runtime.energy.radio_presets import RADIOS
from drlctl.runtime.energy.thermal import ThermalConfig
from drlctl.runtime.transport.link_rates import CellularRate, ConstantRate
from tests.support.envs.busy import busy_scenario

NUM_ENVS = 2
SEEDS = (101, 102)
RECEIVING = RadioPower(states=RadioStates(receive_slope_watts_per_byte_per_s=1e-6))
"""Radio power without promotion and tail energy."""
PRICED = Objective(leakage=0.3, memory_per_byte=1e-9, uplink_per_byte=1e-6, wan_per_byte=2e-6)
OUTAGES = CellularRate(median_bytes_per_s=2e6, fade_every_s=1.0, fade_s=0.7, fade_factor=1e-6)
HOT = ThermalConfig(slowdown=2.5, start_heat=0.1, full_heat=0.6, memory_s=2.0, initial_heat=0.3)
BREAKING = LinkConfig(rate=OUTAGES, delay_s=0.005, jitter_s=0.002, loss=0.02)


def changed(**places: object) -> Scenario:
    """`congested` with changed fields; `topology__uplink=...` changes a nested one."""
    scenario = busy_scenario()
    for place, value in places.items():
        outer, _, inner = place.partition("__")
        if inner:
            value = msgspec.structs.replace(getattr(scenario, outer), **{inner: value})
        scenario = msgspec.structs.replace(scenario, **{outer: value})
    return scenario


def profiled_scenarios() -> dict[str, Scenario]:
    """Scenarios that together use every branch of the simulator."""
    wild = CellularRate(
        median_bytes_per_s=300_000, sigma=1.5, fade_every_s=3.0, fade_s=1.0, fade_factor=0.01
    )
    varying = LinkConfig(rate=wild, down_rate=wild, delay_s=0.02, jitter_s=0.03)
    return {
        "congested": busy_scenario(),
        "every term priced": changed(objective=PRICED),
        "links vary both ways": changed(topology__wan=varying, topology__uplink=varying),
        "real links": changed(
            topology__wan=LinkConfig(emulated=False), topology__uplink=LinkConfig(emulated=False)
        ),
        "few in flight": changed(topology__max_in_flight=3),
        "several cores": changed(
            topology__device=TierConfig(full_model_s=0.06, cores=2),
            topology__edge=TierConfig(full_model_s=0.01, cores=3),
            workload__rate_per_s=40.0,
        ),
        "overload": changed(
            workload__rate_per_s=80.0,
            workload__burst_rate_per_s=80.0,
            workload__deadline_s=0.7,
            topology__max_in_flight=64,
            topology__uplink=LinkConfig(rate=ConstantRate(bytes_per_s=60_000), delay_s=0.01),
        ),
        "no neighbours": changed(background=BackgroundConfig()),
        "longer than the trace": changed(workload__rate_per_s=1.2, workload__burst_rate_per_s=2.0),
        "receiving draws power": changed(objective=PRICED, topology__radio_power=RECEIVING),
        "a radio that stays awake": changed(objective=PRICED, topology__radio_power=RADIOS["lte"]),
        "a radio that often sleeps": changed(
            objective=PRICED, topology__radio_power=RADIOS["wifi"], workload__rate_per_s=4.0
        ),
        "a radio that wakes slowly": changed(
            topology__radio_power=RADIOS["wifi"],
            topology__radio_wake_delay=True,
            topology__telemetry_period_s=0.7,
            workload__rate_per_s=4.0,
        ),
        "hot machines": changed(
            topology__device=TierConfig(full_model_s=0.06, thermal=HOT),
            topology__edge=TierConfig(full_model_s=0.01, cores=2, thermal=HOT),
        ),
        "outages and loss": changed(
            topology__uplink=BREAKING, topology__wan=BREAKING, workload__rate_per_s=10.0
        ),
        "no hedging": changed(
            topology__uplink=BREAKING, topology__hedge=False, workload__rate_per_s=10.0
        ),
        "a device that rests": changed(
            topology__idle_after_s=1.0,
            topology__radio_power=RADIOS["wifi"],
            workload__rate_per_s=0.4,
            workload__burst_rate_per_s=0.4,
        ),
        "slow telemetry": changed(topology__telemetry_period_s=0.7),
    }


class EpisodeResult(NamedTuple):
    """Arrays of an episode: per request [R, N], observations [R, fields, N], and the decrease of a
    training job's loss [N].
    """

    latency_s: np.ndarray
    cost: np.ndarray
    answered: np.ndarray
    observed: np.ndarray
    job: np.ndarray
    """Observations of the training job, [R, fields, N]; 0 without one."""
    loss_drop: np.ndarray
    reserve: np.ndarray
    """`RawState.reserve` of each observation, [R, 2, N]; 0 for a request that is not insured."""
    video: np.ndarray
    """The offered bytes of the video codecs, [R, VIDEO_ROW, N]."""


def run_episode(sim: VectorSim, actions: np.ndarray) -> EpisodeResult:
    """Run the first episode of SEEDS with `actions` by request, and check that every request ends
    exactly once.
    """
    raw = sim.reset(SEEDS)
    num, num_envs = actions.shape
    missing = np.full((num, num_envs), np.nan)
    observed, job, video = (
        np.zeros((num, len(fields), num_envs)) for fields in (RAW_FIELDS, JOB_ROWS, VIDEO_ROW)
    )
    episode = EpisodeResult(
        missing.copy(),
        missing.copy(),
        missing > 0,
        observed,
        job,
        np.zeros(num_envs),
        np.zeros((num, 2, num_envs)),
        video,
    )
    for index in range(num):
        episode.observed[index] = raw.matrix
        if raw.reserve is not None:
            episode.reserve[index] = raw.reserve
        if raw.job is not None:
            episode.job[index] = raw.job
        if raw.offers is not None:
            episode.video[index] = raw.offers[0, : len(VIDEO_ROW)]
        step = sim.step(actions[sim.request_ids, np.arange(num_envs)])
        raw, ended = step.raw, step.ended
        episode.loss_drop[:] += step.loss_drop
        assert np.isnan(episode.latency_s[ended.request, ended.env]).all()
        episode.latency_s[ended.request, ended.env] = ended.latency_s
        episode.cost[ended.request, ended.env] = ended.cost
        episode.answered[ended.request, ended.env] = ended.answered
        assert step.done.all() == (index == len(actions) - 1)
        np.testing.assert_allclose(step.reward, -np.bincount(ended.env, ended.cost, NUM_ENVS))

    assert not np.isnan(episode.latency_s).any()
    return episode


def random_actions(
    num_decisions: int, num_requests: int = 300, num_envs: int = NUM_ENVS
) -> np.ndarray:
    """Random decisions, so that requests overtake each other at every queue."""
    return np.random.default_rng(0).integers(num_decisions, size=(num_requests, num_envs))
