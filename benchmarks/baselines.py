"""The tables of docs/concepts/results.md: all policies in all scenarios, simulated with the shipped profiles.

    python -m benchmarks.baselines [SCENARIO...]

For each scenario it trains as `drlctl train SCENARIO --seeds 5` does, into OUT/SCENARIO.  Trainings that are there already are continued.
Then all policies run the same episodes, with pictures of the test split.  Constants are tuned and networks are chosen on other episodes.
It prints Markdown, and writes CSV and LaTeX: into OUT with differences to the tuned queue price, into OUT/regret with those to the bound.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Sequence
from pathlib import Path

from drlctl.agents.heuristics import HEURISTICS
from drlctl.agents.heuristics.selection import Static
from drlctl.agents.learned.bundle import load_bundle
from drlctl.agents.tuning.held_out import HeldOut
from drlctl.agents.tuning.queue_factors import with_queue_factors
from drlctl.agents.tuning.rules import TUNED, fixed_costs
from drlctl.console.output import ProgressLine, note
from drlctl.envs.make import resolve
from drlctl.experiments.running.evaluate import for_evaluation
from drlctl.experiments.studies.policies.simulated import (
    FIRST_SEED,
    SPLIT,
    Outcomes,
    SimulatedPolicy,
    SimulatedSummary,
    simulate,
    summarise_simulated,
)
from drlctl.experiments.studies.policies.simulated_table import write_simulated
from drlctl.runtime.progress import Progress
from drlctl.workflows.comparison.simulation import CLAIRVOYANT, SimulatedPart, simulate_part
from drlctl.workflows.spread import Part
from drlctl.workflows.training.policy_training import Training, train_seeds

SCENARIOS = ("calm", "congested", "cellular", "grocery", "grocery-private")
RULE = "queue-price-tuned"


def compare(name: str, num_trainings: int, seeds: range, out: Path, progress: Progress) -> tuple[SimulatedSummary, SimulatedSummary]:
    """Train and simulate in one scenario.  Returns the comparisons with RULE and with the bound."""
    scenario, profile = resolve(name, None)
    scenario = with_queue_factors(scenario, profile)
    trained = train_seeds(Training(scenario=scenario, profile=profile), range(num_trainings), out / scenario.name, "", progress)
    note(f"{scenario.name}: {sum(one.is_rule for one in trained)} of {num_trainings} bundles are the rule")
    part = SimulatedPart(
        scenario=for_evaluation(scenario),
        profile=profile,
        bundles={one.bundle: load_bundle(Path(one.bundle)) for one in trained},
        names=(CLAIRVOYANT, *HEURISTICS, *TUNED),
        first_seed=seeds[0],
        num_episodes=len(seeds),
    )
    found = simulate_part(Part(name, part), progress) | {"best fixed in hindsight": [best_in_hindsight(part, seeds)]}
    return summarise_simulated(part.scenario, seeds, found, RULE), summarise_simulated(part.scenario, seeds, found, CLAIRVOYANT)


def best_in_hindsight(part: SimulatedPart, seeds: range) -> Outcomes:
    """The outcomes of the fixed decision with the least expected cost on these very episodes."""
    held_out = HeldOut(part.scenario, part.profile, None, len(seeds), split=SPLIT, first_seed=seeds[0])
    best = Static("fixed", held_out.cost_model.decisions[int(fixed_costs(held_out).mean(axis=1).argmin())])
    return simulate(part.scenario, part.profile, best, seeds, best)


def markdown(summaries: Sequence[SimulatedSummary], cell: Callable[[SimulatedPolicy], str]) -> str:
    """A row for each policy, in the order of the mean of their costs over the reference's, and a column for each scenario."""
    ratios: dict[str, list[float]] = {}
    for one in summaries:
        for name, policy in one.policies.items():
            ratios.setdefault(name, []).append(policy.cost.mean / one.policies[one.reference].cost.mean)
    rows = [["policy", *(f"`{one.scenario}`" for one in summaries)], ["---"] * (1 + len(summaries))]
    names = sorted(ratios, key=lambda name: sum(ratios[name]) / len(ratios[name]))
    rows += [[name, *(cell(one.policies[name]) if name in one.policies else "not allowed" for one in summaries)] for name in names]
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def _cost(policy: SimulatedPolicy) -> str:
    return f"{policy.cost.mean:.3f} [{policy.cost.low:.3f}, {policy.cost.high:.3f}]"


def _percent(policy: SimulatedPolicy) -> str:
    if policy.difference is None or (share := policy.difference.relative) is None:
        return ""
    return f"{100 * share.mean:+z.1f} [{100 * share.low:z.1f}, {100 * share.high:z.1f}]"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("scenarios", nargs="*", default=SCENARIOS)
    parser.add_argument("--seeds", type=int, default=5, help="number of trainings in each scenario")
    parser.add_argument("--episodes", type=int, default=200)
    parser.add_argument("--out", type=Path, default=Path("runs/baselines"))
    given = parser.parse_args()
    seeds = range(FIRST_SEED, FIRST_SEED + given.episodes)
    with ProgressLine() as progress:
        to_rule, to_bound = zip(*(compare(name, given.seeds, seeds, given.out, progress) for name in given.scenarios), strict=True)
    write_simulated(given.out, to_rule)
    write_simulated(given.out / "regret", to_bound)
    print(f"SIMULATED: {given.episodes} episodes, {given.seeds} trainings, 95 % intervals")
    print(f"\nMean cost of a request\n\n{markdown(to_rule, _cost)}")
    print(f"\nCost compared with {RULE}, %\n\n{markdown(to_rule, _percent)}")
    print(f"\nRegret: cost above the clairvoyant bound, %\n\n{markdown(to_bound, _percent)}")


if __name__ == "__main__":
    main()
