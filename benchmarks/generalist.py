"""Benchmark of the generalist on measured tables and traces, which its training did not use.  SIMULATED.

    python -m benchmarks.generalist TABLE TRACES --model resnet50 --model vgg16 ...

TABLE is for `drlctl profile --from`, and TRACES has lines with the direction `up`.  Each model runs under the loads of three scenarios.
"""

from __future__ import annotations

import argparse
import itertools
from pathlib import Path

import numpy as np
from msgspec.structs import replace

from drlctl.agents.heuristics.generalist import make_generalist
from drlctl.agents.heuristics.greedy import Greedy
from drlctl.agents.heuristics.queue_price import QueuePrice, untuned
from drlctl.agents.tuning.held_out import HeldOut
from drlctl.agents.tuning.queue_factors import with_queue_factors
from drlctl.envs.pairing import Pair, pair
from drlctl.envs.scenario import load_scenario
from drlctl.experiments.results.stats import saving_interval
from drlctl.runtime.profiling.tables.assemble import profile_from_tables
from drlctl.runtime.profiling.tables.config import load_tables
from drlctl.runtime.transport.link_rates import TraceRate

SCENARIOS = ("calm", "cellular", "congested")
NUM_EPISODES = 200


def measured_world(table: Path, model: str, traces: Path, name: str) -> Pair:
    scenario, profile = pair(load_scenario(name), profile_from_tables(load_tables(table, model)))
    uplink = replace(scenario.topology.uplink, rate=TraceRate(path=str(traces), direction="up"))
    return Pair(replace(scenario, topology=replace(scenario.topology, uplink=uplink)), profile)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("table", type=Path)
    parser.add_argument("traces", type=Path)
    parser.add_argument("--model", action="append", help="a model in the table; may be repeated")
    given = parser.parse_args()
    print("| model | load | cost | against greedy, % | against queue-price, % | against queue-price-tuned, % |\n" + "|---" * 6 + "|")
    changes = []
    for model, name in itertools.product(given.model or [""], SCENARIOS):
        scenario, profile = measured_world(given.table, model, given.traces, name)
        held_out = HeldOut(with_queue_factors(scenario, profile), profile, None, NUM_EPISODES)
        tuned = held_out.cost_model
        own = held_out.costs_of(make_generalist(tuned))
        rules = list(map(held_out.costs_of, (Greedy(tuned), QueuePrice(untuned(tuned)), QueuePrice(tuned))))
        row = [-saving for costs in rules if (saving := saving_interval(list(own[:, None]), list(costs[:, None]))) is not None]
        cells = [f"{100 * each.mean:+z.1f} [{100 * each.low:z.1f}, {100 * each.high:z.1f}]" for each in row]
        print(f"| {profile.model} | `{name}` | {own.mean():.3f} | {' | '.join(cells)} |", flush=True)
        changes.append([100 * each.mean for each in row])
    print(f"| mean | | | {' | '.join(f'{mean:+z.1f}' for mean in np.mean(changes, axis=0))} |")


if __name__ == "__main__":
    main()
