"""Live benchmark of the rules that choose a route, while one edge is killed and another joins.  Machines and links are EMULATED.

    python -m benchmarks.routes examples/warehouse.toml --model products [--kill desktop] [--set KEY=VALUE ...]

The edge is killed after a third of each episode.  After half, an equal one starts, whose address the devices have from the beginning.
The simulator runs the same episodes without a failure.  The generalist decides everything but the route.
"""

from __future__ import annotations

import argparse
import contextlib
import signal
import threading
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from msgspec.structs import replace

from drlctl.agents.heuristics.generalist import make_generalist
from drlctl.envs.cost.catalogue import build_catalogue_costs
from drlctl.envs.live.system import LiveSystem
from drlctl.envs.objective import compute_cost
from drlctl.envs.scenario import Scenario, load_scenario
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.envs.workload import compute_mean_rate_per_s
from drlctl.experiments.running.rollout import run_episode, run_on_all_devices
from drlctl.runtime.artifacts.examples import load_sample
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.core.routes import ROUTINGS
from drlctl.runtime.messages import Outcome
from drlctl.runtime.models.build import ensure_models
from drlctl.runtime.node.launch import launch_nodes
from drlctl.runtime.profiling.profile import Profile
from drlctl.workflows.profiles.profiling import ensure_pair

SPARE = "spare"


def live_episode(scenario: Scenario, profile: Profile, killed: str, seed: int) -> list[Outcome]:
    topology = scenario.topology
    with_spare = replace(topology, edges={**topology.edges, SPARE: replace(topology.edges[killed], count=1)}, num_edges=1)
    folders = ensure_models(scenario.models)
    manifest = load_manifest(folders[0])
    examples = load_sample(folders[0], "test")
    duration_s = scenario.workload.num_requests / compute_mean_rate_per_s(scenario.workload)
    with launch_nodes(with_spare, *folders, num_devices=topology.num_devices) as nodes, contextlib.ExitStack() as stack:
        nodes.processes[SPARE].stop()
        systems = [
            stack.enter_context(LiveSystem(scenario, nodes.addresses[name], "", manifest, examples, profile=profile, index=index))
            for index, name in enumerate(topology.list_names("device"))
        ]
        systems[0].other_devices = tuple(systems[1:])
        kill = threading.Timer(duration_s / 3, nodes.processes[killed].signal, [signal.SIGKILL])
        for timer in (kill, threading.Timer(duration_s / 2, nodes.restart, [SPARE])):
            timer.start()
            stack.callback(timer.join)
        policy = make_generalist(build_catalogue_costs(scenario, profile))
        return list(run_on_all_devices(systems[0], policy, seed, num_requests=scenario.num_requests).outcomes)


def figures(scenario: Scenario, outcomes: Sequence[Outcome]) -> tuple[float, float]:
    """The mean cost, and the share of the requests that are answered in time."""
    in_time = [outcome.status == "ok" and outcome.latency_s <= outcome.deadline_s for outcome in outcomes]
    return float(np.mean([compute_cost(scenario.objective, outcome) for outcome in outcomes])), float(np.mean(in_time))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("scenario", help="one that names its edges")
    parser.add_argument("--model", default="", help="by default the scenario's")
    parser.add_argument("--profile", type=Path, help="by default the saved one, or a new measurement")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE")
    parser.add_argument("--kill", help="the edge to kill; by default the first")
    parser.add_argument("--routing", action="append", choices=ROUTINGS, help="by default price, round-robin and least-outstanding")
    parser.add_argument("--seeds", type=int, default=1, help="number of episodes")
    given = parser.parse_args()
    base, profile = ensure_pair(load_scenario(given.scenario, settings=given.set), given.model, given.profile)
    seeds = range(1001, 1001 + given.seeds)
    titles = ("rule", "requests", "in time", "simulated", "live cost", "simulated", "by route", "by variant and exit", "failures")
    print(f"| {' | '.join(titles)} |\n{'|---' * len(titles)}|")
    for routing in given.routing or ("price", "round-robin", "least-outstanding"):
        scenario = replace(base, topology=replace(base.topology, routing=routing))
        killed = given.kill or next(iter(scenario.topology.edges))
        live = [outcome for seed in seeds for outcome in live_episode(scenario, profile, killed, seed)]
        system = EventSystem(scenario, profile, split="test")
        simulated = [
            outcome
            for seed in seeds
            for outcome in run_episode(system, make_generalist(build_catalogue_costs(scenario, profile)), seed).outcomes
        ]
        live_cost, in_time = figures(scenario, live)
        simulated_cost, simulated_in_time = figures(scenario, simulated)
        routes = Counter(outcome.route or "device" for outcome in live)
        variants = Counter(
            f"{outcome.decision.variant} x{outcome.exit}" for outcome in live if outcome.decision and outcome.exit is not None
        )
        failures = Counter(f"{outcome.status} on {outcome.route or 'device'}" for outcome in live if outcome.status != "ok")
        counts = [", ".join(f"{name} {number}" for name, number in each.most_common()) for each in (routes, variants, failures)]
        against = f"{simulated_cost:.3f} ({simulated_cost / live_cost - 1:+.1%})"
        cells = (routing, str(len(live)), f"{in_time:.1%}", f"{simulated_in_time:.1%}", f"{live_cost:.3f}", against, *counts)
        print(f"| {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
