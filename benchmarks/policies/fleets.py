"""Benchmark of heuristics and learned policies for many devices that share servers. SIMULATED.

    python -m benchmarks.policies.fleets [SCENARIO] [--devices 1 16 64] [--edges 1 4]
        [--loads 0.5 1 2] [--trainings 5] [--traces KNOWN OTHERS]

The same with a measured table, which has no codecs:
    python -m benchmarks.policies.fleets congested --table FILE MODEL

Compare the rules that choose a route, each with the pretrained policy:
    python -m benchmarks.policies.fleets --routings

There is a row for each fleet and policy. In a fleet, the other devices take the place of the
scenario's background load. With --traces, which have lines with the direction `up`, heuristics are
tuned and policies are trained on the first file, and all are judged on the second.
"""

from __future__ import annotations

import argparse
import copy
import itertools
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from msgspec.structs import replace

from benchmarks.tables import Recorder, express_in_percent
from drlctl.agents.heuristics.greedy import Greedy
from drlctl.agents.heuristics.pretrained import make_pretrained_policy
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.policy import Policy
from drlctl.agents.training.train import train
from drlctl.agents.tuning.queue_factors import extend_heuristic, tune_plain_heuristic
from drlctl.envs.cost.action_set import build_action_set_costs
from drlctl.envs.make import resolve
from drlctl.envs.observation_batch import FloatArray, RawState
from drlctl.envs.pairing import ProfiledScenario
from drlctl.envs.scenario import USUAL_QUEUE_FACTORS, Scenario
from drlctl.envs.workload import BackgroundConfig
from drlctl.experiments.compare.evaluate import adapt_for_evaluation
from drlctl.experiments.compare.simulated_episodes import FIRST_SEED, simulate
from drlctl.experiments.results.columns import Results
from drlctl.experiments.results.difference import compute_difference
from drlctl.experiments.results.metrics import find_worst_device_cost
from drlctl.runtime.core.routes import ROUTINGS
from drlctl.runtime.core.topology import EdgeGroup
from drlctl.runtime.profiling.profile import Profile
from drlctl.runtime.profiling.tables.assemble import build_table_profile
from drlctl.runtime.profiling.tables.config import load_tables
from drlctl.runtime.transport.link_rates import TraceRate

UNEQUAL = {
    "rack": EdgeGroup(cores=2),
    "desktop": EdgeGroup(),
    "box": EdgeGroup(time_factor=2.0),
    "board": EdgeGroup(time_factor=5.0),
}
"""Together they can do 3.7 times as much as the usual edge."""


class IgnoresOthers(QueuePrice):
    """The queue price of a device that believes itself alone."""

    def values(self, raw: RawState) -> FloatArray:
        alone = copy.copy(raw)
        alone.contention = None
        return super().values(alone)


def fleet(base: Scenario, num_devices: int, num_edges: int, load: float) -> Scenario:
    workload = base.workload
    return replace(
        base,
        topology=replace(
            base.topology,
            num_devices=num_devices,
            edges=dict(list(UNEQUAL.items())[:num_edges]) if num_edges > 1 else {},
        ),
        workload=replace(
            workload,
            rate_per_s=load * workload.rate_per_s,
            burst_rate_per_s=load * workload.burst_rate_per_s,
        ),
        background=base.background
        if num_devices == 1
        else BackgroundConfig(variant=base.background.variant),
    )


def on_traces(scenario: Scenario, traces: Path | None) -> Scenario:
    if traces is None:
        return scenario
    uplink = replace(scenario.topology.uplink, rate=TraceRate(path=str(traces), direction="up"))
    return replace(scenario, topology=replace(scenario.topology, uplink=uplink))


def policies_for(
    scenario: Scenario, profile: Profile, num_trainings: int, *, fine_tune: bool
) -> dict[str, Sequence[Policy]]:
    """The reference comes first. The plain rule is the tuned queue price without its extension."""
    decisions = build_action_set_costs(scenario, profile).decisions
    known = tune_plain_heuristic(scenario, profile, decisions)
    extended = extend_heuristic(known, profile, decisions)
    model = build_action_set_costs(known, profile)
    policies: dict[str, Sequence[Policy]] = {
        "queue-price-tuned": [QueuePrice(build_action_set_costs(extended, profile))],
        "its plain rule": [QueuePrice(model)],
        "greedy": [Greedy(model)],
        "ignores the others": [IgnoresOthers(replace(model, queue_factors=USUAL_QUEUE_FACTORS))],
        "pretrained": [make_pretrained_policy(model)],
    }
    if num_trainings:
        with tempfile.TemporaryDirectory() as folder:
            trained = (
                train(
                    known, profile, out_dir=Path(folder) / str(seed), seed=seed, fine_tune=fine_tune
                )
                for seed in range(num_trainings)
            )
            name = "fine-tuned" if fine_tune else "learned"
            policies[name] = [BundlePolicy(each.bundle) for each in trained]
    return policies


def compare(profiled: ProfiledScenario, given: argparse.Namespace) -> Mapping[str, Results]:
    """The episodes of each policy, or of each rule for routes. The reference comes first."""
    scenario, profile = profiled
    judged = adapt_for_evaluation(on_traces(scenario, given.traces[1]))
    seeds = range(FIRST_SEED, FIRST_SEED + (given.episodes or scenario.scale_episodes(200)))
    if given.routings:
        policy = make_pretrained_policy(build_action_set_costs(scenario, profile))
        routed = {
            rule: replace(judged, topology=replace(judged.topology, routing=rule))
            for rule in reversed(ROUTINGS)
        }
        return {
            rule: simulate(each, profile, {rule: [policy]}, seeds, policy).results[rule]
            for rule, each in routed.items()
        }

    known = on_traces(scenario, given.traces[0])
    policies = policies_for(known, profile, given.trainings, fine_tune=given.fine_tune)
    return simulate(judged, profile, policies, seeds, policies["greedy"][0]).results


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("scenario", nargs="?", default="grocery")
    parser.add_argument("--devices", type=int, nargs="+", default=[16, 64])
    parser.add_argument(
        "--edges",
        type=int,
        nargs="+",
        choices=range(1, 5),
        help="unequal ones; by default 1, or 4 with --routings",
    )
    parser.add_argument(
        "--loads", type=float, nargs="+", default=[1.0], help="factors on the rate of requests"
    )
    parser.add_argument(
        "--episodes", type=int, help="by default 200 over the root of the number of devices"
    )
    parser.add_argument(
        "--trainings", type=int, default=0, help="train so many policies with the defaults"
    )
    parser.add_argument(
        "--fine-tune", action="store_true", help="start these trainings from the pretrained policy"
    )
    parser.add_argument(
        "--routings",
        action="store_true",
        help="compare the rules for routes instead of the policies",
    )
    parser.add_argument(
        "--traces", type=Path, nargs=2, default=(None, None), metavar=("KNOWN", "OTHERS")
    )
    parser.add_argument(
        "--table",
        nargs=2,
        metavar=("FILE", "MODEL"),
        help="a measured table in place of the scenario's profile",
    )
    given = parser.parse_args()
    recorder = Recorder()
    base, profile = resolve(
        given.scenario,
        given.table and build_table_profile(load_tables(Path(given.table[0]), given.table[1])),
    )
    table = recorder.start_table(
        "fleets",
        "SIMULATED cost of a request, with 95 % intervals",
        {"devices": "", "edges": "", "load": "g", "policy": "", "cost": ".3f"}
        | {"on the worst device": ".3f", "above the first policy, %": "+.1f"},
    )
    edges = given.edges or [4 if given.routings else 1]
    for size in itertools.product(given.devices, edges, given.loads):
        by_policy = compare(ProfiledScenario(fleet(base, *size), profile), given)
        reference = next(iter(by_policy.values()))
        for name, results in by_policy.items():
            above = None if results is reference else compute_difference(results, reference)
            costs = results.mean("cost"), find_worst_device_cost(results)
            table.add(*size, name, *costs, express_in_percent(above))


if __name__ == "__main__":
    main()
