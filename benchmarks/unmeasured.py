"""Benchmark of the generalist on machines that nobody has profiled, against the queue price with the same speeds.  SIMULATED.

    python -m benchmarks.unmeasured MODEL_DIR... [--worlds 60]

Each world has random speeds, cores, links and load.  Half have no cloud.  The deadline is that of ordinary clients, 2 s, or in a third of
the worlds a short one that the bundle does not know.  Nodes report their speeds exactly.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.learned.bundle import Bundle
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.tuning.held_out import HeldOut
from drlctl.envs.cost.speeds import TierSpeed, fit_profile_to_speeds, fit_to_speeds
from drlctl.envs.lossy import LossyConfig
from drlctl.envs.scenario import Scenario, load_scenario
from drlctl.envs.simulation.variation import scale_background
from drlctl.envs.workload import WorkloadConfig
from drlctl.policy.generalist import pack_generalist, restrict_to_profile
from drlctl.runtime.artifacts.losses import PICTURE_CODECS
from drlctl.runtime.messages import Speed, Tier
from drlctl.runtime.node.topology import LinkConfig, Topology
from drlctl.runtime.profiling.profile import Profile
from drlctl.runtime.profiling.reference import build_reference_profile
from drlctl.runtime.transport.link_rates import CellularRate, ConstantRate

NUM_EPISODES = 24


class World(NamedTuple):
    scenario: Scenario
    profile: Profile
    speeds: dict[Tier, TierSpeed]
    load: float
    """Requests in the time that the device needs for one."""


def draw_world(reference: Profile, rng: np.random.Generator) -> World:
    def between(low: float, high: float) -> float:
        return math.exp(rng.uniform(math.log(low), math.log(high)))

    def machine(slowdown: float, decoding: float) -> TierSpeed:
        cores = int(rng.choice([1, 2, 4, 8]))
        slowdowns = tuple((name, slowdown * between(0.7, 1.4)) for name in reference.variants)
        return TierSpeed(Speed(slowdowns, decoding, speedup=min(cores, 4) ** rng.uniform(0.3, 0.8)), cores)

    def server() -> TierSpeed:
        slowdown = between(0.3, 3)
        return machine(slowdown * (between(0.03, 0.2) if rng.random() < 0.3 else 1.0), slowdown)  # some have a GPU

    own = between(3, 30) if rng.random() < 0.7 else between(1 / 30, 3)
    speeds: dict[Tier, TierSpeed] = {"device": machine(own, max(own, 0.5)), "edge": server(), "cloud": server()}
    profile = replace(fit_profile_to_speeds(reference, speeds), has_cloud=bool(rng.random() < 0.5))
    device_s = profile.machines["device"].full_model_s
    median = between(1, 200) * 125_000
    rate = CellularRate(median_bytes_per_s=median, sigma=rng.uniform(0.2, 1.2)) if rng.random() < 0.6 else ConstantRate(bytes_per_s=median)
    fast = ConstantRate(bytes_per_s=12.5e6)
    delay_s = between(0.0005, 0.06)
    topology = Topology(
        uplink=LinkConfig(rate=rate, down_rate=fast, delay_s=delay_s, jitter_s=delay_s / 4),
        wan=LinkConfig(rate=fast, down_rate=fast, delay_s=between(0.005, 0.05)),
    )
    per_s = between(0.5, 30)
    deadline_s = 2.0 if rng.random() < 2 / 3 else between(0.15, 0.75)
    workload = WorkloadConfig(num_requests=200, rate_per_s=per_s, burst_rate_per_s=per_s * between(1, 4), deadline_s=deadline_s)
    scenario = restrict_to_profile(
        Scenario(name="random", topology=topology, workload=workload, lossy=LossyConfig(always=("all",))), profile
    )
    others = max(0.0, rng.uniform(-0.9, 0.9))
    return World(replace(scenario, background=scale_background(scenario, profile, others)), profile, speeds, per_s * device_s)


def costs_in(world: World, bundle: Bundle) -> list[float]:
    """Mean costs of the fitted generalist, the fitted queue price, the generalist without the fit, and the device alone."""
    given = bundle.manifest.cost_model
    fitted = fit_to_speeds(given, world.speeds)
    alone = fitted.restrict([each for each in fitted.decisions if each.cuts[0] == fitted.exit_ends[each.exit]])
    held_out = HeldOut(world.scenario, world.profile, given.decisions, NUM_EPISODES)
    policies = (BundlePolicy(bundle.replace_cost_model(fitted)), QueuePrice(fitted), BundlePolicy(bundle), QueuePrice(alone))
    return [float(held_out.evaluate_policy(policy).mean()) for policy in policies]


GROUPS: dict[str, Callable[[World], bool]] = {
    "all": lambda world: True,
    "deadline 2 s": lambda world: world.scenario.workload.deadline_s == 2,
    "short deadline": lambda world: world.scenario.workload.deadline_s < 2,
    "without a cloud": lambda world: not world.profile.has_cloud,
    "device could answer all": lambda world: world.load < 0.5,
    "device too slow for the load": lambda world: world.load >= 0.5,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model_dirs", type=Path, nargs="+")
    parser.add_argument("--worlds", type=int, default=60, help="for each model")
    parser.add_argument("--seed", type=int, default=0)
    given = parser.parse_args()
    rng = np.random.default_rng(given.seed)
    worlds, rows = [], []
    for model_dir in given.model_dirs:
        reference = build_reference_profile(model_dir, PICTURE_CODECS)
        bundle = pack_generalist(reference, load_scenario("local", settings=['lossy.always=["all"]']))
        for _ in range(given.worlds):
            worlds.append(draw_world(reference, rng))
            rows.append(costs_in(worlds[-1], bundle))
    logs = np.log(rows)
    print("Cost of the fitted generalist against others, in %: geometric mean over the worlds, and its 95 % interval")
    print(
        "| worlds | number | fitted queue price | best and worst world | generalist without the fit | device alone |\n" + "|---" * 6 + "|"
    )
    for name, belongs in GROUPS.items():
        chosen = logs[[belongs(world) for world in worlds]]
        rule, unfitted, alone = (chosen[:, :1] - chosen[:, 1:]).T
        extremes = f"{_percent(rule.min())}, {_percent(rule.max())}"
        print(f"| {name} | {len(chosen)} | {_mean(rule)} | {extremes} | {_mean(unfitted)} | {_mean(alone)} |")


def _percent(log_ratio: float) -> str:
    return f"{100 * math.expm1(log_ratio):+z.1f}"


def _mean(log_ratios: np.ndarray) -> str:
    mean, error = log_ratios.mean(), 1.96 * log_ratios.std(ddof=1) / math.sqrt(len(log_ratios))
    return f"{_percent(mean)} [{_percent(mean - error)}, {_percent(mean + error)}]"


if __name__ == "__main__":
    main()
