"""Benchmark of goals: 24 cameras on measured links that worsen. SIMULATED.

    python -m benchmarks.policies.goals TRACES

TRACES is a folder of trace files. Each camera plays whole traces: of the best third, then of the
middle one, then of the worst. The goals are 99 % in time, within a fixed budget of traffic or
energy. `possible` counts the cameras on which any of these policies, or any of 12 sets of fixed
weights, meets the goals. `best weights` is the set that does so on most cameras, chosen in
hindsight.
"""

from __future__ import annotations

import argparse
import itertools
import json
import tempfile
from pathlib import Path

import numpy as np
from msgspec.structs import replace

from benchmarks.tables import Cell, Recorder, TableWriter
from drlctl.agents.heuristics.pretrained import make_pretrained_policy
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.policy import BatchPolicy
from drlctl.agents.tuning.goal_prices import GoalRun, run_goals
from drlctl.agents.tuning.queue_factors import add_queue_factors
from drlctl.envs.cost.action_set import build_action_set_costs
from drlctl.envs.make import resolve
from drlctl.envs.observation_batch import RawState
from drlctl.envs.pairing import ProfiledScenario
from drlctl.envs.scenario import load_scenario, override_settings
from drlctl.envs.workload import compute_mean_rate_per_s
from drlctl.experiments.pretraining.scenarios import read_uplinks
from drlctl.runtime.messages.goals import Goals
from drlctl.runtime.transport.link_rates import TraceRate

NUM_REQUESTS, NUM_DRIVES, FIRST_SEED = 5400, 96, 70_000
BUDGETS = {
    "congested": {"traffic_bytes": 1350, "energy_joules": 0.0494},
    "grocery": {"traffic_bytes": 7900, "energy_joules": 0.248},
}
"""Per request. They are fixed, so that a policy cannot change its own budget."""
DETAILS = {
    "scenario": "",
    "budget": "",
    "policy": "",
    "on time": ".2%",
    "ms": ".0f",
    "most used": ".0%",
    "meet": "",
    "possible": "",
    "say violated": "",
}
SUMMARISED = ("pretrained", "pretrained without prices", "tuned heuristic")


def load_scenarios() -> dict[str, ProfiledScenario]:
    """The scenarios of the two shipped models, with the heartbeats of a site."""
    settings = ["topology.telemetry_period_s=0.2"]
    return {
        name: ProfiledScenario(*resolve(load_scenario(name, settings=settings), None))
        for name in BUDGETS
    }


def write_drives(traces: list[dict[str, list[float]]], duration_s: float, path: Path) -> TraceRate:
    rng = np.random.default_rng(0)
    with path.open("w") as file:
        for _ in range(NUM_DRIVES):
            times_s, rates = [0.0], []
            while times_s[-1] < 1.3 * duration_s:
                third = min(int(3 * times_s[-1] / duration_s), 2)
                trace = traces[int((third + rng.random()) * len(traces) / 3)]
                times_s += (times_s[-1] + np.cumsum(np.diff(trace["t"]))).tolist()
                rates += trace["mbps"][:-1]
            print(json.dumps({"t": times_s[:-1], "mbps": rates}), file=file)
    return TraceRate(path=str(path), from_start=True)


def on_uplink(profiled: ProfiledScenario, rate: TraceRate) -> ProfiledScenario:
    topology = profiled.scenario.topology
    return ProfiledScenario(
        replace(
            profiled.scenario,
            topology=replace(topology, uplink=replace(topology.uplink, rate=rate)),
        ),
        profiled.profile,
    )


def hide_prices(policy: BatchPolicy) -> BatchPolicy:
    """Make a policy blind to the prices of goals.

    Its device still stops when a budget is used up.
    """
    choose = policy.choose

    def choose_blindly(raw: RawState) -> np.ndarray:
        raw.prices = None
        return choose(raw)

    policy.choose = choose_blindly  # type: ignore[method-assign]
    return policy


def find_meeting(run: GoalRun) -> np.ndarray:
    return np.array(
        [time.value >= time.limit and budget.value <= budget.limit for time, budget in run.devices]
    )


def compare(name: str, profiled: ProfiledScenario, budget: str, details: TableWriter) -> list[Cell]:
    """Add a row for each policy to the details, and return the row of the summary."""
    short, profile = profiled
    period_s = NUM_REQUESTS / compute_mean_rate_per_s(short.workload)

    def run(goals: Goals, policy: BatchPolicy) -> GoalRun:
        scenario = replace(
            short, goals=goals, workload=replace(short.workload, num_requests=NUM_REQUESTS)
        )
        return run_goals(scenario, profile, policy, FIRST_SEED)

    today = run(
        replace(Goals(period_s=period_s), **{budget: 1e15}),
        make_pretrained_policy(build_action_set_costs(short, profile)),
    )
    limit = NUM_REQUESTS * BUDGETS[name][budget]
    goals = replace(Goals(in_time=0.99, period_s=period_s), **{budget: limit})
    assert isinstance(short.topology.uplink.rate, TraceRate)
    anywhere = on_uplink(profiled, replace(short.topology.uplink.rate, from_start=False)).scenario
    action_set = build_action_set_costs(
        add_queue_factors(replace(anywhere, goals=goals), profile), profile
    )
    runs = {
        "pretrained": run(goals, make_pretrained_policy(action_set)),
        "tuned heuristic": run(goals, QueuePrice(action_set)),
    }
    runs["pretrained without prices"] = run(goals, hide_prices(make_pretrained_policy(action_set)))
    fixed = []
    weight = "uplink_per_byte" if budget == "traffic_bytes" else "energy_per_joule"
    for miss, cost in itertools.product((30.0, 300.0, 3000.0), (0.1, 1.0, 10.0, 100.0)):
        objective = replace(
            action_set.objective, miss=miss, **{weight: cost * NUM_REQUESTS / limit}
        )
        fixed.append(run(goals, hide_prices(QueuePrice(replace(action_set, objective=objective)))))
    possible = np.any([find_meeting(each) for each in (*runs.values(), *fixed)], axis=0)
    runs["best weights"] = max(fixed, key=lambda each: find_meeting(each).sum())
    num_possible = int(possible.sum())
    num_meeting = {policy: int(find_meeting(found).sum()) for policy, found in runs.items()}

    details.add(name, "none", "pretrained", today.in_time, 1e3 * today.latency_s, *[None] * 4)
    for policy, found in runs.items():
        used = [view.value / view.limit for _, view in found.devices]
        missed = [
            time.state
            for (time, _), meets in zip(found.devices, find_meeting(found), strict=True)
            if not meets
        ]
        figures = (found.in_time, 1e3 * found.latency_s, max(used))
        counts = (num_meeting[policy], num_possible, missed.count("violated"))
        details.add(name, budget, policy, *figures, *counts)

    resource = budget.partition("_")[0]
    return [name, resource, *(num_meeting[policy] for policy in SUMMARISED), num_possible]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("traces", type=Path)
    given = parser.parse_args()

    recorder = Recorder()
    details = recorder.start_table("goals-details", "SIMULATED cameras, by policy", DETAILS)
    summary = []
    with tempfile.TemporaryDirectory() as folder:
        for name, (scenario, profile) in load_scenarios().items():
            rate = write_drives(
                read_uplinks(given.traces),
                NUM_REQUESTS / compute_mean_rate_per_s(scenario.workload),
                Path(folder, name),
            )
            scenario_with_errors = override_settings(scenario, ["objective.error=20"])
            profiled = on_uplink(ProfiledScenario(scenario_with_errors, profile), rate)
            summary += [compare(name, profiled, budget, details) for budget in BUDGETS[name]]

    table = recorder.start_table(
        "goals",
        "Number of SIMULATED cameras that met both their SLO and their budget",
        dict.fromkeys(("scenario", "budget", *SUMMARISED, "any of 15 policies"), ""),
    )
    for row in summary:
        table.add(*row)


if __name__ == "__main__":
    main()
