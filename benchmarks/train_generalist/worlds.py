"""Random worlds: scenarios with other machines, links, loads and objectives, for policies that must decide anywhere.

Every quantity is drawn relative to others, so that the worlds have something to decide: the device's time for the full model relative to
the deadline, the median rate of the uplink relative to the time for an input, and loads relative to what the tiers can do.
"""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np

from benchmarks.goals import read_uplinks
from drlctl.agents.heuristics.selection import is_plain
from drlctl.envs.cost.catalogue import build_catalogue
from drlctl.envs.cost.model import build_cost_model, list_allowed_decisions
from drlctl.envs.lossy import LossyConfig
from drlctl.envs.objective import Objective
from drlctl.envs.pairing import Pair, pair
from drlctl.envs.scenario import Scenario
from drlctl.envs.workload import BackgroundConfig, WorkloadConfig
from drlctl.runtime.energy.model import RadioPower
from drlctl.runtime.energy.radio_presets import RADIOS
from drlctl.runtime.inference.batching import BatchingConfig
from drlctl.runtime.messages import Decision
from drlctl.runtime.profiling.profile import Overheads, Profile, SpeedTrace, VariantProfile
from drlctl.runtime.topology import LinkConfig, TierConfig, Topology
from drlctl.runtime.transport.link_rates import CellularRate, ConstantRate, RateConfig, TraceRate

NUM_CANDIDATES = 16
"""Largest number of decisions in a world.  Fewer than usual make training faster, and the scorer works for any number."""
USUAL_UPLINK_BYTES_PER_S = 200_000
"""About the median rate of measured mobile uplinks."""
BATCHING_SHARE = 0.01
"""Few worlds have an edge that batches, because they need the slow event-driven simulator."""


class World(NamedTuple):
    """A scenario, a profile that fits it, and the candidates."""

    scenario: Scenario
    profile: Profile
    decisions: tuple[Decision, ...]


def write_uplinks(folder: Path, path: Path) -> TraceRate:
    """Gather the mobile uplinks of a folder of traces in one file."""
    path.write_text("".join(json.dumps(line) + "\n" for line in read_uplinks(folder)))
    return TraceRate(path=str(path))


def draw_world(profile: Profile, rng: np.random.Generator, measured: TraceRate | None = None) -> World:
    """A random world for a network like that of the profile.

    Raises InvalidConfig if no decision can meet its deadline, and InvalidInput if it needs too many candidates.
    Many worlds have one variant and one exit, as a site has by default.  Half have no cloud.
    Half of them replay the `measured` uplinks, at another scale.
    """
    scenario, changed = _draw_scenario(profile, rng, measured)
    decisions: Sequence[Decision] = list_allowed_decisions(changed, scenario)
    if scenario.lossy.under_pressure:
        decisions = [each for each in decisions if each.codec == "identity" and changed.end(each) == changed.num_stages]
    elif rng.random() < 0.45:
        decisions = [each for each in decisions if is_plain(each) and changed.end(each) == changed.num_stages]
    if rng.random() < 0.5:
        decisions = [each for each in decisions if each.cuts[1] == changed.end(each)]
    return World(scenario, changed, build_catalogue(build_cost_model(changed, scenario, decisions), NUM_CANDIDATES, samples=1000).decisions)


def _draw_scenario(profile: Profile, rng: np.random.Generator, measured: TraceRate | None) -> Pair:
    """A random scenario, and the profile with other times of stages, bytes at cuts and machines."""

    def between(low: float, high: float) -> float:
        return float(math.exp(rng.uniform(math.log(low), math.log(high))))

    changed = _other_network(profile, rng)
    device_s = between(0.015, 1.5)
    batches = rng.random() < BATCHING_SHARE
    num_devices = int(between(2, 24)) if rng.random() < 0.25 else 1
    edge_s = device_s / (between(1.5, 20) if rng.random() < 0.7 else between(0.2, 1.5))
    deadline_s = device_s * (between(0.5, 8) if rng.random() < 0.9 else between(8, 200))
    input_bytes = changed.input_bytes
    rate = input_bytes / (device_s * between(0.005, 4))
    fast = ConstantRate(bytes_per_s=max(between(1, 20) * rate, 1e6))
    period_s = deadline_s * between(0.05, 4)
    uplink: RateConfig = CellularRate(
        median_bytes_per_s=rate,
        sigma=max(0.0, rng.uniform(-0.3, 1.6)),
        memory_s=deadline_s * between(2, 300),
        fade_every_s=deadline_s * between(30, 1000),
        fade_s=deadline_s * between(0.5, 40),
        fade_factor=min(1.0, between(1e-4, 200)),
    )
    if measured is not None and rng.random() < 0.5:
        uplink = msgspec.structs.replace(measured, scale=rate / USUAL_UPLINK_BYTES_PER_S)
    trip_s = min(deadline_s, 8 * device_s)
    overheads = Overheads(base_s=trip_s * between(0.001, 0.08), uplink_s=trip_s * between(0.001, 0.05))
    topology = Topology(
        num_devices=num_devices,
        telemetry_period_s=min(max(period_s, 0.005), 2.0),
        radio_power=list(RADIOS.values())[rng.integers(len(RADIOS))] if rng.random() < 0.1 else RadioPower(),
        device=TierConfig(full_model_s=device_s),
        edge=TierConfig(full_model_s=edge_s, cores=int(rng.choice([1, 1, 2, 4])), batching=BatchingConfig(max_batch=8 if batches else 1)),
        cloud=TierConfig(full_model_s=edge_s / between(1, 5)),
        uplink=LinkConfig(delay_s=trip_s * between(0.001, 0.12), jitter_s=trip_s * between(0.001, 0.04), rate=uplink, down_rate=fast),
        wan=LinkConfig(delay_s=trip_s * rng.uniform(0.005, 0.25), jitter_s=trip_s * 0.02, rate=fast, down_rate=fast),
    )
    calm = (between(0.15, 1) if rng.random() < 0.3 else between(1, 8)) / max(device_s, deadline_s / 8)
    burst = calm * between(1, 3)
    others = (rng.random() < 0.5) * rng.triangular(0, 0.7, 0.9) / max(edge_s, deadline_s / 100)
    is_private = bool(profile.variants[profile.full_variant].reconstruction_ssim) and rng.random() < 1 / 3
    return pair(
        Scenario(
            name="random",
            model=profile.model,
            topology=topology,
            lossy=LossyConfig(under_pressure=("all",) if rng.random() < 0.15 else ()),
            workload=WorkloadConfig(
                num_requests=100 // num_devices if batches else int(between(100, 300) / math.sqrt(num_devices)),
                rate_per_s=calm,
                burst_rate_per_s=burst,
                calm_s=deadline_s * between(2, 20),
                burst_s=deadline_s * between(1, 8),
                deadline_s=deadline_s,
                max_similarity=rng.uniform(0.4, 0.8) if is_private else 1.0,
            ),
            background=BackgroundConfig(
                rate_per_s=others,
                burst_rate_per_s=others * between(1, 2),
                calm_s=deadline_s * between(1.5, 12),
                burst_s=deadline_s * between(1, 6),
            ),
            objective=Objective(
                latency_per_s=(rng.random() < 0.85) * between(0.3, 10) / deadline_s,
                miss=between(0.3, 3) if rng.random() < 0.6 else between(3, 300),
                error=between(0.7, 30),
                energy_per_joule=(between(0.0005, 0.04) if rng.random() < 0.8 else between(0.04, 3)) / device_s,
                uplink_per_byte=(rng.random() < 0.3) * between(0.03, 10) / input_bytes,
            ),
        ),
        msgspec.structs.replace(changed, overheads=overheads, speed_trace=_draw_speeds(deadline_s, rng)),
    )


def _draw_speeds(deadline_s: float, rng: np.random.Generator) -> SpeedTrace:
    """Service times with noise, which changes eight times in a deadline, and with phases that last eight deadlines."""
    noise, phases = (rng.normal(0, max(0.0, rng.uniform(-0.1, 0.25)), (num, 3)) for num in (1024, 16))
    factors = np.exp(noise + phases.repeat(64, axis=0))
    return SpeedTrace(tuple(map(tuple, (factors / factors.mean(axis=0)).tolist())), deadline_s / 8)


def _other_network(profile: Profile, rng: np.random.Generator) -> Profile:
    """The profile with random factors on the time of each stage and on the bytes at each cut."""
    stages = np.exp(rng.normal(0, 0.5, profile.num_stages))
    cuts = np.exp(rng.normal(0, 0.8, profile.num_stages + 1))
    variants = {name: _other_variant(info, stages, cuts) for name, info in profile.variants.items()}
    return msgspec.structs.replace(profile, variants=variants)


def _other_variant(info: VariantProfile, stages: np.ndarray, cuts: np.ndarray) -> VariantProfile:
    whole = {tier: sum(seconds) / float(np.dot(seconds, stages)) for tier, seconds in info.stage_s.items()}
    return msgspec.structs.replace(
        info,
        stage_s={
            tier: tuple(float(one * factor * whole[tier]) for one, factor in zip(seconds, stages, strict=True))
            for tier, seconds in info.stage_s.items()
        },
        cut_bytes=tuple(max(1, round(one * factor)) for one, factor in zip(info.cut_bytes, cuts, strict=True)),
        codecs={
            name: msgspec.structs.replace(
                codec, cut_bytes=tuple(max(1, round(one * factor)) for one, factor in zip(codec.cut_bytes, cuts, strict=True))
            )
            for name, codec in info.codecs.items()
        },
    )
