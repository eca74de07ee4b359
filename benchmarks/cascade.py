"""Benchmark of model selection: the tuned queue price with and without the cascade, for a task.  SIMULATED.

    python -m benchmarks.cascade TASK [--profile FILE] [--set KEY=VALUE]

It uses the machines and links of `grocery`, and three objectives.  The rules know the validation split, and are judged on the test split.
"""

from __future__ import annotations

import argparse
from pathlib import Path

from msgspec.structs import replace

from drlctl.agents.heuristics.one_tier import make_one_tier
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.policy import Policy
from drlctl.agents.tuning.queue_factors import add_queue_factors
from drlctl.envs.cost.catalogue import build_catalogue_costs
from drlctl.envs.scenario import Scenario, load_scenario
from drlctl.experiments.results.difference import compute_difference
from drlctl.experiments.running.evaluate import adapt_for_evaluation
from drlctl.experiments.studies.policies.simulated import FIRST_SEED, simulate
from drlctl.runtime.profiling.profile import Profile
from drlctl.workflows.profiles.profiling import ensure_pair

ONE_MODEL = "one model for each request"
PER_BYTE = 2e-6
"""A picture of 25 kB then costs as much as 2.5 points of accuracy."""


def objectives(scenario: Scenario) -> dict[str, Scenario]:
    deadline = replace(scenario.objective, latency_per_s=scenario.objective.latency_per_s / 10, energy_per_joule=0.0)
    return {
        "the scenario's objective": scenario,
        "mainly the deadline": replace(scenario, objective=deadline),
        "the deadline and bytes": replace(scenario, objective=replace(deadline, uplink_per_byte=PER_BYTE)),
    }


def tuned(scenario: Scenario, profile: Profile, *, cascade: bool) -> QueuePrice:
    chosen = replace(scenario, techniques=replace(scenario.techniques, early_exit=cascade))
    return QueuePrice(build_catalogue_costs(add_queue_factors(chosen, profile), profile))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("task", help="made by `drlctl models combine`")
    parser.add_argument("--profile", type=Path, help="by default the saved one, or a new measurement")
    parser.add_argument("--set", action="append", metavar="KEY=VALUE", help="changes a key of the scenario")
    parser.add_argument("--episodes", type=int, default=100)
    given = parser.parse_args()
    paired, profile = ensure_pair(load_scenario("grocery", settings=given.set), given.task, given.profile)
    for name, scenario in objectives(paired).items():
        rule = tuned(scenario, profile, cascade=False)
        policies: dict[str, list[Policy]] = {
            "the small model on the device": [make_one_tier(rule.cost_model, "device")],
            ONE_MODEL: [rule],
            "the same, or the cascade": [tuned(scenario, profile, cascade=True)],
        }
        results = simulate(adapt_for_evaluation(scenario), profile, policies, range(FIRST_SEED, FIRST_SEED + given.episodes), rule).results
        print(f"\n{name}\n| policy | cost | difference | 95 % interval | right | bytes sent |\n|---|---|---|---|---|---|")
        for label, arm in results.items():
            found = compute_difference(arm, results[ONE_MODEL]) if label != ONE_MODEL else None
            against = f"{found.text} | {found.interval}" if found is not None else " | "
            print(f"| {label} | {arm.mean('cost'):.3f} | {against} | {arm.mean('right'):.1%} | {arm.mean('uplink_bytes'):,.0f} |")


if __name__ == "__main__":
    main()
