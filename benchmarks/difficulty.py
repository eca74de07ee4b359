"""Cost of greedy with and without predictions of each exit's error on the current input, in simulation.

    python -m benchmarks.difficulty [MODEL]     # an image classifier; default: digits-cnn

`prediction takes no time` leaves out the time to compute the predictions.  `perfect prediction` is also always right, so that it is an
upper bound on the gain.  Profiles are derived from the model's reference times and the scenario's slowdowns.  Policies use the
statistics of the validation split, and the simulated inputs are those of the test split.  All policies run the same episodes.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Mapping
from pathlib import Path

import msgspec
import numpy as np

from drlctl.agents.heuristics.greedy import Greedy
from drlctl.envs.cost.catalogue import catalogued
from drlctl.envs.make import shipped_profile
from drlctl.envs.scenario import Scenario, load_scenario
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.runtime.artifacts.examples import SPLITS, load_exit_results
from drlctl.runtime.artifacts.manifest import Manifest, load_manifest
from drlctl.runtime.messages import TIERS, Tier
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.profiling.inspection import profile_difficulty
from drlctl.runtime.profiling.profile import DifficultyProfile, Profile, VariantProfile, write_bits

NUM_EPISODES = 128
HEADER_BYTES = 300


def main(model: str = "digits-cnn") -> None:
    directory = ensure_model(model)
    for name in ("congested", "calm"):
        scenario = msgspec.structs.replace(load_scenario(name), model=model)
        profile = modelled_profile(scenario, directory)
        assert profile.difficulty is not None
        free = msgspec.structs.replace(profile, difficulty=msgspec.structs.replace(profile.difficulty, look_s=0.0))
        perfect = msgspec.structs.replace(profile, difficulty=perfect_prediction(profile))
        predicting = msgspec.structs.replace(scenario, techniques=msgspec.structs.replace(scenario.techniques, difficulty=True))
        costs = {
            "off": greedy_costs(scenario, profile),
            "on": greedy_costs(predicting, profile),
            "prediction takes no time": greedy_costs(predicting, free),
            "perfect prediction": greedy_costs(predicting, perfect),
        }
        print(
            f"{model}, {name}: {NUM_EPISODES} episodes of {scenario.workload.num_requests} requests; 95 % intervals of paired differences"
        )
        for label, cost in costs.items():
            difference = cost - costs["off"]
            half = 1.96 * difference.std(ddof=1) / math.sqrt(NUM_EPISODES)
            print(f"  {label:24} cost {cost.mean():.4f}   difference to off {difference.mean():+.4f} +- {half:.4f}")


def perfect_prediction(profile: Profile) -> DifficultyProfile:
    """Predictions that are 1 for every wrong answer and 0 for every correct one, and take no time."""
    targets = tuple((name, exit) for name in profile.variants for exit in range(len(profile.exit_ends)))
    predicted = {
        split: tuple(
            "".join("000" if bit == "1" else "fff" for bit in profile.variants[name].correct[split][exit]) for name, exit in targets
        )
        for split in SPLITS
    }
    return DifficultyProfile(targets=targets, predicted=predicted)


def greedy_costs(scenario: Scenario, profile: Profile) -> np.ndarray:
    """Greedy's mean cost per request in each episode, [episodes]."""
    candidates = catalogued(scenario, profile)
    greedy = Greedy(candidates)
    sim = VectorSim(scenario, profile, NUM_EPISODES, split="test", decisions=candidates.decisions, pool_size=NUM_EPISODES)
    raw, total = sim.reset(np.arange(500_000, 500_000 + NUM_EPISODES)), np.zeros(NUM_EPISODES)
    for _ in range(sim.num_requests):
        step = sim.step(greedy.choose(raw))
        total -= step.reward / sim.num_requests
        raw = step.raw
    return total


def modelled_profile(scenario: Scenario, directory: Path) -> Profile:
    """A profile from the model's reference times, the scenario's slowdowns, and the shipped profile's links and overheads."""
    manifest, shipped = load_manifest(directory), shipped_profile("digits-cnn")
    slowdowns = {tier: scenario.topology.tier(tier).slowdown_for(manifest.full_reference_s) for tier in TIERS}
    difficulty = profile_difficulty(directory, slowdowns["device"])
    assert difficulty is not None
    print(f"the device needs {1e3 * difficulty.look_s:.2f} ms per input to predict the errors of {difficulty.targets}")
    variants = {name: modelled_variant(manifest, directory, name, slowdowns) for name in manifest.variants}
    return msgspec.structs.replace(
        shipped, model=scenario.model, classes=manifest.classes, exit_ends=manifest.exit_ends, variants=variants, difficulty=difficulty
    )


def modelled_variant(manifest: Manifest, directory: Path, name: str, slowdowns: Mapping[Tier, float]) -> VariantProfile:
    info = manifest.variants[name]
    return VariantProfile(
        stage_s={tier: tuple(slowdown * seconds for seconds in info.stage_reference_s) for tier, slowdown in slowdowns.items()},
        head_s={tier: tuple(slowdown * seconds for seconds in info.head_reference_s) for tier, slowdown in slowdowns.items()},
        cut_bytes=tuple(info.cut_bytes(cut) + HEADER_BYTES for cut in range(manifest.num_stages + 1)),
        accuracy=info.accuracy,
        correct={split: write_bits(load_exit_results(directory, split, name).correct) for split in SPLITS},
        leakage=(0.0,) * (manifest.num_stages + 1),
        size_bytes=info.size_bytes,
    )


if __name__ == "__main__":
    main(*sys.argv[1:2])
