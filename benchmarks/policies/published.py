"""Published offloading methods and the pretrained policy against the tuned heuristic. SIMULATED.

    python -m benchmarks.policies.published [SCENARIO...] [--episodes 200]

The policies and episodes are those of `drlctl evaluate SCENARIO --simulated`. Nothing is trained.
benchmarks.policies.baselines adds trained agents, the other heuristics and a clairvoyant policy.
"""

from __future__ import annotations

import argparse
from collections.abc import Mapping

from benchmarks.tables import Cell, Interval, Recorder, express_in_percent
from drlctl.envs.make import resolve
from drlctl.experiments.compare.comparison import Comparison, Contenders
from drlctl.experiments.compare.evaluate import adapt_for_evaluation
from drlctl.experiments.compare.simulation import SimulatorRunner
from drlctl.experiments.results.columns import Results
from drlctl.experiments.results.difference import compute_difference

SCENARIOS = ("calm", "congested", "cellular", "outages", "grocery", "grocery-private")
TUNED = "queue-price-tuned"
POLICIES = (
    "pretrained",
    "queue-price",
    "edgent-extended",
    "offload-unless-full",
    "neurosurgeon-extended",
    "dads",
    "edgent",
    "neurosurgeon",
    "random",
)


def simulate_policies(name: str, num_episodes: int) -> Mapping[str, Results]:
    scenario, profile = resolve(name, None)
    contenders = Contenders((TUNED, *POLICIES))
    comparison = Comparison(adapt_for_evaluation(scenario), profile, contenders)
    return SimulatorRunner(num_episodes).simulate(comparison).results


def compute_gap_percent(results: Mapping[str, Results], policy: str) -> Cell:
    """The mean cost above the tuned heuristic's, without its interval."""
    if policy not in results:
        return "not allowed"
    gap = express_in_percent(compute_difference(results[policy], results[TUNED]))
    return gap.mean if isinstance(gap, Interval) else gap


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("scenarios", nargs="*", default=SCENARIOS)
    parser.add_argument("--episodes", type=int, default=200)
    given = parser.parse_args()
    recorder = Recorder()
    by_scenario = {name: simulate_policies(name, given.episodes) for name in given.scenarios}

    table = recorder.start_table(
        "published-methods",
        f"SIMULATED cost above that of `{TUNED}` in {given.episodes} episodes, in percent",
        {"policy": ""} | dict.fromkeys(by_scenario, "+.1f"),
    )
    for policy in POLICIES:
        gaps = [compute_gap_percent(results, policy) for results in by_scenario.values()]
        table.add(f"`{policy}`", *gaps)


if __name__ == "__main__":
    main()
