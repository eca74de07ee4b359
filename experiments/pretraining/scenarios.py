"""Random machines, links, loads and objectives, for policies that must decide in any scenario.

Every quantity is drawn relative to others, so that the scenarios have something to decide: the
device's time for the full model relative to the deadline, the median rate of the uplink relative to
the time for an input, and loads relative to what the tiers can do. The ranges follow the generated
sites of benchmarks/serving/sites: weak devices, servers as fast as GPUs, large responses, and
fleets.
"""

from __future__ import annotations

import gzip
import itertools
import json
import math
from collections.abc import Iterator, Sequence
from functools import cache
from pathlib import Path
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace
from scipy.optimize import linprog

from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.ranges import compute_median_rate
from drlctl.envs.objective import Objective, price_miss
from drlctl.envs.pairing import pair
from drlctl.envs.scenario import Scenario, load_scenario
from drlctl.envs.simulation.supported import list_event_driven_features
from drlctl.envs.workload import BackgroundConfig, WorkloadConfig, compute_mean_rate_per_s
from drlctl.experiments.pretraining.mixes import USUAL_MIX, Mix
from drlctl.experiments.pretraining.networks import Network, draw_log, draw_network
from drlctl.runtime.core.topology import LinkConfig, TierConfig, Topology
from drlctl.runtime.energy.model import RadioPower
from drlctl.runtime.energy.radio_presets import RADIOS
from drlctl.runtime.energy.thermal import ThermalConfig
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.inference.batching import BatchingConfig
from drlctl.runtime.messages import Decision, Tier
from drlctl.runtime.profiling.profile import Overheads, Profile, SpeedTrace
from drlctl.runtime.transport.link_rates import CellularRate, ConstantRate, RateConfig, TraceRate

BASE_MODELS = ("digits-cnn", "grocery")
"""The shipped profiles from which networks are drawn."""
USUAL_UPLINK_BYTES_PER_S = 200_000
"""About the median rate of measured mobile uplinks."""
FLEET_SHARE, MAX_DEVICES = 0.3, 100
SOFT_SLO_SHARE = 0.5
"""Every site has a soft SLO, but requests may have hard deadlines of their own."""
HOT_DEVICE_SHARE, HOT_EDGE_SHARE, WAKE_UP_SHARE = 0.2, 0.05, 0.15
"""The shares of the scenarios with thermal throttling, and with a radio that delays messages."""
MAX_MISS = 300
BUDGET_SHARE = 0.12
"""The share of the objectives with the price of a traffic budget, and with that of an energy one.

A policy sees a goal's price as a further weight, so the weights stand for the goals.
"""
EVEN_SHARE = 0.15
"""The share of the scenarios without a video whose requests are evenly spaced all the same."""
BATCHING_SHARE = 0.02
"""Few scenarios have batches, because they need the slow event-driven simulator."""
MAX_STEPS, MAX_STEPS_SLOW = 3200, 160
"""The requests of all devices in an episode, in the compiled and in the event-driven simulator."""
MIN_DEADLINES = 4
"""An episode lasts at least so many deadlines, so that an overload shows."""
MAX_LOAD = 2.0
"""No scenario has a higher mean load, relative to what its cheapest actions can serve."""


class SampledScenario(NamedTuple):
    """One random problem: a scenario, a profile that fits it, and the candidates."""

    scenario: Scenario
    profile: Profile
    decisions: tuple[Decision, ...]


def read_uplinks(folder: Path) -> list[dict[str, list[float]]]:
    """The traces of mobile uplinks and of 3G, the fastest first."""
    lines = [
        json.loads(line)
        for path in sorted(folder.glob("*.jsonl.gz"))
        for line in gzip.decompress(path.read_bytes()).splitlines()
    ]
    return sorted(
        (line for line in lines if line["direction"] == "up" or line["tech"] == "3G"),
        key=lambda line: -np.median(line["mbps"]),
    )


def write_uplinks(folder: Path, path: Path) -> TraceRate:
    """Gather the mobile uplinks of a folder of traces in one file."""
    path.write_text("".join(json.dumps(line) + "\n" for line in read_uplinks(folder)))
    return TraceRate(path=str(path))


def draw_scenarios(
    profiles: Sequence[Profile],
    first_seed: int,
    measured: TraceRate | None = None,
    mix: Mix = USUAL_MIX,
) -> Iterator[SampledScenario]:
    """Draw endless scenarios that have more than one action, each from the next seed.

    Some replay the `measured` uplinks, at another scale.
    """
    for seed in itertools.count(first_seed):
        network = draw_network(profiles[seed % len(profiles)], seed, mix)
        if len(network.decisions) > 1:
            yield draw_scenario(network, np.random.default_rng(seed), measured, mix)


def draw_scenario(
    network: Network, rng: np.random.Generator, measured: TraceRate | None, mix: Mix
) -> SampledScenario:
    """A random scenario for a network, in which some action can meet the deadline and the load."""
    num_devices = int(draw_log(rng, 2, MAX_DEVICES)) if rng.random() < FLEET_SHARE else 1
    has_soft_slo = rng.random() < SOFT_SLO_SHARE
    max_batch = 8 if rng.random() < BATCHING_SHARE else 1
    loads = mix.saturated_loads if rng.random() < mix.saturated_share else None
    if max_batch > 1 or network.lossy.agreement:
        num_devices = min(num_devices, 4)

    while True:
        scenario, profile = _draw_machines(network, num_devices, max_batch, rng, measured, mix=mix)
        scenario = replace(
            scenario,
            topology=_draw_wake_up(_draw_heat(scenario, rng), scenario.workload.deadline_s, rng),
            workload=replace(scenario.workload, soft_slo=has_soft_slo),
        )
        try:
            problem = SampledScenario(*pair(scenario, profile), network.decisions)
        except InvalidConfig:  # no decision can meet the deadline
            continue
        if (workload := _draw_load(problem, rng, loads)) is not None:
            return problem._replace(scenario=replace(problem.scenario, workload=workload))


def _draw_machines(
    network: Network,
    num_devices: int,
    max_batch: int,
    rng: np.random.Generator,
    measured: TraceRate | None,
    *,
    mix: Mix,
) -> tuple[Scenario, Profile]:
    """Draw a scenario without its load.

    The profile is the network's, with other overheads, response sizes and noise.
    """
    device_s = draw_log(rng, 0.015, 1.5)
    speedup = rng.choice(
        [draw_log(rng, 0.2, 1.5), draw_log(rng, 1.5, 20), draw_log(rng, 20, 100)],
        p=[0.2, 0.65, 0.15],
    )
    edge_s = device_s / float(speedup)
    if rng.random() < 0.9:
        deadline_s = device_s * draw_log(rng, 0.5 if speedup < 20 else 0.15, 8)
    else:
        deadline_s = device_s * draw_log(rng, 8, 200)
    trip_s = min(deadline_s, 8 * device_s)

    video = network.inputs.video
    input_bytes = video.frame_bytes * draw_log(rng, 1, 6) if video else network.profile.input_bytes
    result_bytes = 50_000 if rng.random() < 0.1 else network.profile.result_bytes
    bytes_per_s = input_bytes / (trip_s * draw_log(rng, 0.002, 1.5))
    fast = ConstantRate(bytes_per_s=max(draw_log(rng, 1, 20) * bytes_per_s, 1e6))
    uplink = _draw_uplink(bytes_per_s, deadline_s, rng, measured)

    topology = Topology(
        num_devices=num_devices,
        telemetry_period_s=min(max(deadline_s * draw_log(rng, 0.05, 4), 0.005), 2.0),
        radio_power=_draw_radio(rng),
        device=TierConfig(full_model_s=device_s, cores=int(rng.choice([1, 1, 1, 1, 2, 4]))),
        edge=TierConfig(
            full_model_s=edge_s,
            cores=int(rng.choice([1, 1, 1, 2, 4, 16])),
            batching=BatchingConfig(max_batch=max_batch),
        ),
        cloud=TierConfig(full_model_s=edge_s / draw_log(rng, *mix.cloud_speedups)),
        uplink=LinkConfig(
            delay_s=trip_s * draw_log(rng, 0.001, 0.12),
            jitter_s=trip_s * draw_log(rng, 0.001, 0.04),
            rate=uplink,
            down_rate=fast,
        ),
        wan=LinkConfig(
            delay_s=trip_s * rng.uniform(0.005, 0.25),
            jitter_s=trip_s * draw_log(rng, 0.001, 0.02),
            rate=fast,
            down_rate=fast,
        ),
    )
    others_per_s = (
        (rng.random() < 0.4) * rng.triangular(0, 0.7, 0.9) / max(edge_s, deadline_s / 100)
    )
    scenario = Scenario(
        name="random",
        model=network.profile.model,
        topology=topology,
        lossy=network.lossy,
        workload=WorkloadConfig(
            deadline_s=deadline_s,
            timeout_s=deadline_s * draw_log(rng, 4, 300),
            max_similarity=network.max_similarity,
            inputs=network.inputs,
        ),
        background=BackgroundConfig(
            rate_per_s=others_per_s,
            burst_rate_per_s=others_per_s * draw_log(rng, 1, 2),
            calm_s=deadline_s * draw_log(rng, 1.5, 12),
            burst_s=deadline_s * draw_log(rng, 1, 6),
        ),
        objective=_draw_objective(deadline_s, device_s, input_bytes, rng, mix),
    )
    overheads = Overheads(
        base_s=trip_s * draw_log(rng, 0.001, 0.08), uplink_s=trip_s * draw_log(rng, 0.001, 0.05)
    )
    return scenario, replace(
        network.profile,
        overheads=overheads,
        result_bytes=result_bytes,
        speed_trace=_draw_speeds(deadline_s, rng),
    )


def _draw_radio(rng: np.random.Generator) -> RadioPower:
    if rng.random() < 0.1:
        return list(RADIOS.values())[rng.integers(len(RADIOS))]
    return RadioPower()


def _draw_heat(scenario: Scenario, rng: np.random.Generator) -> Topology:
    """The scenario's topology, in which device and edge may throttle within an episode."""
    topology = scenario.topology
    shares: dict[Tier, float] = {"device": HOT_DEVICE_SHARE, "edge": HOT_EDGE_SHARE}
    for tier, share in shares.items():
        if rng.random() < share:
            start_heat = rng.uniform(0.3, 0.7)
            thermal = ThermalConfig(
                slowdown=rng.uniform(1.2, 2.5),
                start_heat=start_heat,
                full_heat=start_heat + rng.uniform(0.1, 0.3),
                memory_s=scenario.workload.deadline_s * draw_log(rng, 5, 150),
                initial_heat=rng.uniform(0.2, 0.9),
            )
            topology = replace(topology, **{tier: replace(topology.tier(tier), thermal=thermal)})
    return topology


def _draw_wake_up(topology: Topology, deadline_s: float, rng: np.random.Generator) -> Topology:
    """The topology, whose radio may fall asleep between two heartbeats.

    It wakes within their period, or else the edge would seem lost all the time.
    """
    if rng.random() >= WAKE_UP_SHARE:
        return topology

    period_s = topology.telemetry_period_s
    states = replace(
        topology.radio_power.radio_states,
        promotion_s=min(deadline_s * draw_log(rng, 0.05, 1), period_s),
        tail_s=period_s * draw_log(rng, 0.1, 1),
    )
    radio_power = replace(topology.radio_power, states=states)
    return replace(topology, radio_power=radio_power, radio_wake_delay=True)


def _draw_uplink(
    bytes_per_s: float, deadline_s: float, rng: np.random.Generator, measured: TraceRate | None
) -> RateConfig:
    if rng.random() < 0.3:
        return ConstantRate(bytes_per_s=bytes_per_s)
    if measured is not None and rng.random() < 0.5:
        return replace(measured, scale=bytes_per_s / USUAL_UPLINK_BYTES_PER_S)

    return CellularRate(
        median_bytes_per_s=bytes_per_s,
        sigma=rng.uniform(0.1, 1.6),
        memory_s=deadline_s * draw_log(rng, 2, 300),
        fade_every_s=deadline_s * draw_log(rng, 30, 1000),
        fade_s=deadline_s * draw_log(rng, 0.5, 40),
        fade_factor=min(1.0, draw_log(rng, 1e-4, 200)),
    )


def _draw_objective(
    deadline_s: float, device_s: float, input_bytes: float, rng: np.random.Generator, mix: Mix
) -> Objective:
    """The owner's weights, plus the prices at which the goals of a device may settle."""
    weights = _draw_weights(deadline_s, device_s, input_bytes, rng, mix)
    miss_cost = price_miss(weights, deadline_s)
    if rng.random() < mix.costly_miss_share:
        weights = replace(weights, miss=draw_log(rng, 1, MAX_MISS))
    if rng.random() < BUDGET_SHARE:
        per_byte = miss_cost * draw_log(rng, 0.01, 0.5) / input_bytes
        weights = replace(weights, uplink_per_byte=weights.uplink_per_byte + per_byte)
    if rng.random() < BUDGET_SHARE:
        device_joules = Topology().compute_power.compute_above_idle_joules(device_s)
        per_joule = miss_cost * draw_log(rng, 0.01, 0.5) / device_joules
        weights = replace(weights, energy_per_joule=weights.energy_per_joule + per_joule)
    return weights


def _draw_weights(
    deadline_s: float, device_s: float, input_bytes: float, rng: np.random.Generator, mix: Mix
) -> Objective:
    if rng.random() < mix.site_weights_share:
        return Objective(
            latency_per_s=draw_log(rng, 0.5, 8) / deadline_s,
            error=20.0 if rng.random() < 0.5 else draw_log(rng, 1.5, 20),
            energy_per_joule=draw_log(rng, 0.005, 0.1) / device_s,
        )

    return Objective(
        latency_per_s=(rng.random() < 0.85) * draw_log(rng, 0.3, 10) / deadline_s,
        miss=draw_log(rng, 0.3, 3),
        error=draw_log(rng, 0.7, 30),
        energy_per_joule=_draw_energy_weight(rng) / device_s,
        uplink_per_byte=(rng.random() < 0.3) * draw_log(rng, 0.03, 10) / input_bytes,
    )


def _draw_energy_weight(rng: np.random.Generator) -> float:
    if rng.random() < 0.8:
        return draw_log(rng, 0.0005, 0.04)
    return draw_log(rng, 0.04, 3)


def _draw_load(
    problem: SampledScenario, rng: np.random.Generator, loads: tuple[float, float] | None
) -> WorkloadConfig | None:
    """Arrivals for several deadlines. `loads` is the range of a saturated scenario's load.

    The result is None if the scenario cannot serve them, or if an episode would be too long.
    """
    scenario = problem.scenario
    deadline_s = scenario.workload.deadline_s
    num_devices = scenario.topology.num_devices
    capacity_per_s = estimate_capacity_per_s(problem)
    if not capacity_per_s:
        return None

    is_even = scenario.workload.inputs.video is not None or rng.random() < EVEN_SHARE
    burst_factor = 1.0 if is_even or rng.random() < 0.3 else draw_log(rng, 1, 4)
    if loads is not None:
        rate_per_s = capacity_per_s * rng.uniform(*loads) / math.sqrt(burst_factor)
    elif rng.random() < 0.6:
        rate_per_s = capacity_per_s * draw_log(rng, 0.15, 1.5)
    else:
        unit_s = max(scenario.topology.device.full_model_s or 0.0, deadline_s / 8)
        rate_per_s = draw_log(rng, 0.15, 4) / unit_s
    workload = replace(
        scenario.workload,
        rate_per_s=rate_per_s,
        burst_rate_per_s=rate_per_s * burst_factor,
        calm_s=deadline_s * draw_log(rng, 2, 20),
        burst_s=deadline_s * draw_log(rng, 1, 8),
        arrivals=_find_even_arrivals() if is_even else "",
    )

    mean_per_s = compute_mean_rate_per_s(workload)
    is_slow = bool(list_event_driven_features(scenario))
    max_steps = MAX_STEPS_SLOW if is_slow else min(MAX_STEPS, 400 * num_devices)
    usual_requests = (
        max_steps / 2 / num_devices if is_slow else max(120 / math.sqrt(num_devices), 24)
    )
    num_requests = int(max(usual_requests, MIN_DEADLINES * mean_per_s * deadline_s))
    if mean_per_s > MAX_LOAD * capacity_per_s or num_requests * num_devices > max_steps:
        return None
    return replace(workload, num_requests=num_requests)


@cache
def _find_even_arrivals() -> str:
    return load_scenario("camera").workload.arrivals


def estimate_capacity_per_s(problem: SampledScenario) -> float:
    """Roughly how many requests per second a device gets on time, at its best mix of actions."""
    topology = problem.scenario.topology
    costs = build_cost_model(problem.profile, problem.scenario, problem.decisions)
    device_s, edge_s, cloud_s = (costs.mean(f"{tier}_s") for tier in ("device", "edge", "cloud"))
    uplink_bytes_per_s = compute_median_rate(topology.uplink, problem.profile.uplink, "uplink")
    link_s = costs.mean("uplink_bytes") / uplink_bytes_per_s
    is_on_time = device_s + edge_s + cloud_s + link_s < 0.7 * costs.deadline_s
    if not is_on_time.any():
        return 0.0

    shared_s = topology.num_devices * np.array([edge_s / (topology.edge.cores or 1), cloud_s])
    by_resource_s = np.array([device_s / (topology.device.cores or 1), link_s, *shared_s])
    occupied_s = by_resource_s[:, is_on_time]
    best = linprog(-np.ones(occupied_s.shape[1]), A_ub=occupied_s, b_ub=np.ones(len(occupied_s)))
    return float(-best.fun)


def _draw_speeds(deadline_s: float, rng: np.random.Generator) -> SpeedTrace:
    """Draw service times with noise and with longer phases.

    The noise changes eight times in a deadline, and a phase lasts eight deadlines.
    """
    noise, phases = (
        rng.normal(0, max(0.0, rng.uniform(-0.1, 0.25)), (num, 3)) for num in (1024, 16)
    )
    factors = np.exp(noise + phases.repeat(64, axis=0))
    return SpeedTrace(tuple(map(tuple, (factors / factors.mean(axis=0)).tolist())), deadline_s / 8)
