"""Benchmark of the generalist and of `drlctl train` against the rule that was tuned for each case.  SIMULATED.

    python -m benchmarks.generalist FIT_TRACES TEST_TRACES [--table CSV] [--seeds 0 1 2 3 4]

Rule and agents are fitted to the uplinks in the first folder, and all are judged on those in the second.
A cell has the change of the cost against the rule in percent, with two standard errors, and then the share of late answers.
"""

from __future__ import annotations

import argparse
import itertools
import json
import tempfile
from pathlib import Path

import numpy as np

from benchmarks.goals import load_worlds, on_uplink, read_uplinks
from drlctl.agents.heuristics.generalist import make_generalist
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.policy import BatchPolicy
from drlctl.agents.training.train import train
from drlctl.agents.tuning.queue_factors import add_queue_factors
from drlctl.envs.cost.catalogue import build_catalogue_costs
from drlctl.envs.cost.model import remove_tuning
from drlctl.envs.pairing import Pair
from drlctl.envs.scenario import override_settings
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.runtime.transport.link_rates import TraceRate

OBJECTIVES = {
    "usual": ["objective.error=2"],
    "site": ["objective.error=20"],
    "strict": ["objective.error=2", "objective.miss=30"],
    "in time": ["objective.error=2", "objective.latency_per_s=0", "objective.energy_per_joule=0"],
}
NUM_CAMERAS = 384


def play(sim: VectorSim, policy: BatchPolicy) -> tuple[np.ndarray, float]:
    """The mean cost of each episode, and the share of late answers."""
    raw = sim.reset(range(5000, 5000 + sim.num_envs))
    costs, num_late = np.zeros(sim.num_envs), 0
    for _ in range(sim.num_requests):
        step = sim.step(policy.choose(raw))
        costs -= step.reward / sim.num_requests
        num_late += (~step.ended.answered).sum()
        raw = step.raw
    return costs, num_late / (sim.num_envs * sim.num_requests)


def describe(sim: VectorSim, policy: BatchPolicy, rule_costs: np.ndarray) -> str:
    costs, late = play(sim, policy)
    change = 100 * (costs - rule_costs) / rule_costs.mean()
    return f"{change.mean():+z.1f} ± {2 * change.std() / len(change) ** 0.5:.1f}; {late:.2%}"


def write_uplinks(folder: Path, path: Path) -> TraceRate:
    path.write_text("".join(json.dumps(line) + "\n" for line in read_uplinks(folder)))
    return TraceRate(path=str(path))


def make_case(world: Pair, objective: str, num_devices: int) -> Pair:
    settings = [*OBJECTIVES[objective], f"topology.num_devices={num_devices}", f"workload.num_requests={300 if num_devices == 1 else 100}"]
    return Pair(override_settings(world.scenario, settings), world.profile)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("fit", type=Path)
    parser.add_argument("test", type=Path)
    parser.add_argument("--table", type=Path, help="a further model, as for `drlctl profile --from`")
    parser.add_argument("--seeds", type=int, nargs="*", default=[], help="a training for each")
    parser.add_argument("--algo", choices=("ppo", "dqn"), default="ppo")
    parser.add_argument("--worlds", nargs="+", help="names of the worlds; by default all")
    parser.add_argument("--objectives", choices=OBJECTIVES, nargs="+", default=list(OBJECTIVES))
    parser.add_argument("--devices", type=int, nargs="+", default=[1, 16])
    given = parser.parse_args()
    header = ["world", "objective", "devices", "tuned rule", "untuned rule", "generalist", *(f"seed {seed}" for seed in given.seeds)]
    print(f"| {' | '.join(header)} |\n" + "|---" * len(header) + "|")
    with tempfile.TemporaryDirectory() as folder:
        rates = [write_uplinks(getattr(given, part), Path(folder, part)) for part in ("fit", "test")]
        worlds = load_worlds(given.table)
        for num_devices, name, objective in itertools.product(given.devices, given.worlds or worlds, given.objectives):
            fit, test = (on_uplink(make_case(worlds[name], objective, num_devices), rate) for rate in rates)
            tuned = add_queue_factors(*fit)
            catalogue = build_catalogue_costs(tuned, fit.profile)
            sim = VectorSim(*test, NUM_CAMERAS // num_devices, decisions=catalogue.decisions, expected_error=True, pool_size=1)
            costs, late = play(sim, QueuePrice(catalogue))
            bundles = [train(tuned, fit.profile, algo=given.algo, seed=seed, out_dir=Path(folder, "run")).bundle for seed in given.seeds]
            policies: list[BatchPolicy] = [QueuePrice(remove_tuning(catalogue)), make_generalist(catalogue), *map(BundlePolicy, bundles)]
            cells = [describe(sim, policy, costs) for policy in policies]
            print(f"| {name} | {objective} | {num_devices} | {costs.mean():.3f}; {late:.2%} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
