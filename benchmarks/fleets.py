"""Benchmark of rules and learned policies for many devices that share servers.  SIMULATED.

    python -m benchmarks.fleets [--devices 16 --devices 64] [--train] [--traces KNOWN OTHERS]

The other devices take the place of the scenario's background load.  With --traces, which have lines with the direction `up`, rules are
tuned and policies are trained on the first file, and all are judged on the second.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from pathlib import Path

from msgspec.structs import replace

from drlctl.agents.heuristics.generalist import Generalist
from drlctl.agents.heuristics.greedy import Greedy
from drlctl.agents.heuristics.queue_price import QueuePrice, untuned
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.policy import Policy
from drlctl.agents.training.train import train
from drlctl.agents.tuning.queue_factors import with_queue_factors
from drlctl.envs.cost.catalogue import catalogued
from drlctl.envs.make import resolve
from drlctl.envs.scenario import FleetFactors, Scenario, load_scenario
from drlctl.envs.workload import BackgroundConfig
from drlctl.experiments.results.difference import difference
from drlctl.experiments.results.metrics import worst_device_cost
from drlctl.experiments.running.evaluate import for_evaluation
from drlctl.experiments.studies.policies.simulated import FIRST_SEED, simulate
from drlctl.runtime.transport.link_rates import TraceRate

TUNED = "tuned queue price"


def on_traces(scenario: Scenario, traces: Path | None) -> Scenario:
    if traces is None:
        return scenario
    uplink = replace(scenario.topology.uplink, rate=TraceRate(path=str(traces), direction="up"))
    return replace(scenario, topology=replace(scenario.topology, uplink=uplink))


def compare(name: str, num_devices: int, given: argparse.Namespace) -> None:
    fleet = load_scenario(name, settings=[f"topology.num_devices={num_devices}", f"topology.num_edges={given.edges}"])
    scenario, profile = resolve(replace(fleet, background=BackgroundConfig()), None)
    began_at_s = time.process_time()
    known = with_queue_factors(on_traces(scenario, given.traces[0]), profile)
    model = catalogued(known, profile)
    policies: dict[str, Policy] = {
        "greedy": Greedy(model),
        "queue price without contention": QueuePrice(replace(untuned(model), fleet_factors=FleetFactors(edge=0.0, wan=0.0, cloud=0.0))),
        "queue price": QueuePrice(untuned(model)),
        "generalist": Generalist(model),
        TUNED: QueuePrice(model),
    }
    if given.train:
        with tempfile.TemporaryDirectory() as folder:
            policies["learned"] = BundlePolicy(train(known, profile, out_dir=Path(folder)).bundle)
    preparing_s = time.process_time() - began_at_s
    judged = for_evaluation(on_traces(scenario, given.traces[1]))
    seeds = range(FIRST_SEED, FIRST_SEED + (given.episodes or scenario.episodes_like(200)))
    results = simulate(judged, profile, {label: [policy] for label, policy in policies.items()}, seeds, policies[TUNED]).results
    print(f"\n{name}, {num_devices} devices, {len(seeds)} episodes; tuning and training took {preparing_s:.0f} s of a core")
    print("| policy | cost | against the tuned rule | 95 % interval | worst device |\n|---|---|---|---|---|")
    for label, arm in results.items():
        found = difference(arm, results[TUNED]) if label != TUNED else None
        against = f"{found.text} | {found.interval}" if found is not None else " | "
        print(f"| {label} | {arm.mean('cost'):.3f} | {against} | {worst_device_cost(arm) or arm.mean('cost'):.3f} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("scenario", nargs="?", default="grocery")
    parser.add_argument("--devices", type=int, action="append", help="may be repeated; by default 16 and 64")
    parser.add_argument("--edges", type=int, default=1)
    parser.add_argument("--episodes", type=int, help="by default 200 over the root of the number of devices")
    parser.add_argument("--train", action="store_true", help="also train a policy, as `drlctl train` does")
    parser.add_argument("--traces", type=Path, nargs=2, default=(None, None), metavar=("KNOWN", "OTHERS"))
    given = parser.parse_args()
    for num_devices in given.devices or (16, 64):
        compare(given.scenario, num_devices, given)


if __name__ == "__main__":
    main()
