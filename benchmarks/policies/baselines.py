"""Benchmark of all policies in all scenarios, simulated with the shipped profiles.

    python -m benchmarks.policies.baselines [SCENARIO...]

For each scenario it trains as `drlctl train SCENARIO --seeds 5` does, but with the scenario's own
kind of SLO, into OUT/SCENARIO. Trainings that are there already are continued. Then all policies
run the same episodes, with images of the test split. Constants are tuned and networks are chosen on
other episodes. The bandits learn from outcomes, so they and the tuned queue price are a second
comparison, in the event-driven simulator.
It prints tables, and writes a run folder with CSV and LaTeX for each comparison into OUT/rule,
OUT/regret and OUT/bandits.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Sequence
from pathlib import Path

from benchmarks.tables import Cell, Interval, Recorder, express_in_percent
from drlctl.agents.heuristics.selection import Static
from drlctl.agents.tuning.held_out import HeldOut
from drlctl.agents.tuning.queue_factors import add_queue_factors
from drlctl.agents.tuning.rules import simulate_fixed_costs
from drlctl.envs.make import resolve
from drlctl.experiments.compare.comparison import Comparison, Contenders, RunTarget, load_bundles
from drlctl.experiments.compare.evaluate import adapt_for_evaluation
from drlctl.experiments.compare.policies import get_default_simulated_names
from drlctl.experiments.compare.report.summarise import summarise
from drlctl.experiments.compare.report.summary import CLAIRVOYANT, PolicySummary, Summary
from drlctl.experiments.compare.simulated_episodes import FIRST_SEED, SPLIT, Simulated, simulate
from drlctl.experiments.compare.simulation import SimulatorRunner
from drlctl.experiments.results.columns import Results
from drlctl.experiments.studies.reports import write_report
from drlctl.runtime.console.output import ProgressLine
from drlctl.runtime.host.progress import Progress
from drlctl.runtime.storage.files import write_json
from drlctl.workflows.policy_training import Training, train_seeds

SCENARIOS = ("calm", "congested", "cellular", "grocery", "grocery-private")
RULE = "queue-price-tuned"
BANDITS = ("linucb", "mu-linucb")


def compare(
    name: str, num_trainings: int, seeds: range, out: Path, progress: Progress
) -> tuple[Summary, Summary, Summary]:
    """Train and simulate in one scenario.

    Returns the comparisons with RULE, with the bound, and of the bandits.
    """
    scenario, profile = resolve(name, None)
    scenario = add_queue_factors(scenario, profile)
    trained = train_seeds(
        Training(scenario=scenario, profile=profile),
        range(num_trainings),
        out / scenario.name,
        "",
        progress,
    )
    names = (CLAIRVOYANT, *get_default_simulated_names(scenario))
    contenders = Contenders(names, load_bundles(one.bundle for one in trained))
    scenario = adapt_for_evaluation(scenario)
    comparison = Comparison(scenario, profile, contenders)
    runner = SimulatorRunner(len(seeds), first_seed=seeds[0])
    found = runner.simulate(comparison, progress)
    found.results["best fixed in hindsight"] = best_in_hindsight(comparison, seeds, found)
    bandits = runner.simulate(Comparison(scenario, profile, Contenders((RULE, *BANDITS))), progress)
    return (
        keep(comparison, seeds, found, RULE, out / "rule"),
        keep(comparison, seeds, found, CLAIRVOYANT, out / "regret"),
        keep(comparison, seeds, bandits, RULE, out / "bandits"),
    )


def keep(
    comparison: Comparison, seeds: range, found: Simulated, reference: str, root: Path
) -> Summary:
    """Summarise a comparison in a new run folder."""
    folder = comparison.change_contenders(found.results, reference).create_run(
        RunTarget(root), seeds
    )
    summary = summarise(
        folder.load_info(), comparison.scenario, found.results, simulator=found.simulator
    )
    write_json(folder.summary, summary)
    write_report(folder, html=False)
    return summary


def best_in_hindsight(comparison: Comparison, seeds: range, others: Simulated) -> Results:
    """The results of the fixed decision with the least expected cost on these very episodes.

    They come from the same simulator as those of the `others`.
    """
    held_out = HeldOut(
        comparison.scenario, comparison.profile, None, len(seeds), split=SPLIT, first_seed=seeds[0]
    )
    best = Static(
        "fixed",
        held_out.cost_model.decisions[int(simulate_fixed_costs(held_out).mean(axis=1).argmin())],
    )
    event_driven = others.simulator == "event-driven"
    return simulate(
        comparison.scenario,
        comparison.profile,
        {"fixed": [best]},
        seeds,
        best,
        event_driven=event_driven,
    ).results["fixed"]


def tabulate(
    summaries: Sequence[Summary], cell: Callable[[PolicySummary], Cell]
) -> list[list[Cell]]:
    """A row for each policy, with a cell for each scenario.

    The rows are sorted by the mean of their costs over the reference's.
    """
    ratios: dict[str, list[float]] = {}
    for one in summaries:
        for name, policy in one.policies.items():
            ratios.setdefault(name, []).append(
                policy.cost_mean / one.policies[str(one.reference)].cost_mean
            )

    names = sorted(ratios, key=lambda name: sum(ratios[name]) / len(ratios[name]))
    return [
        [
            name,
            *(
                cell(one.policies[name]) if name in one.policies else "not allowed"
                for one in summaries
            ),
        ]
        for name in names
    ]


def _cost(policy: PolicySummary) -> Cell:
    return Interval(policy.cost_mean, *policy.cost_ci95)


def _percent(policy: PolicySummary) -> Cell:
    return express_in_percent(policy.difference)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("scenarios", nargs="*", default=SCENARIOS)
    parser.add_argument("--seeds", type=int, default=5, help="number of trainings in each scenario")
    parser.add_argument("--episodes", type=int, default=200)
    parser.add_argument("--out", type=Path, default=Path("runs/baselines"))
    given = parser.parse_args()
    recorder = Recorder()
    seeds = range(FIRST_SEED, FIRST_SEED + given.episodes)
    with ProgressLine() as progress:
        comparisons = [
            compare(name, given.seeds, seeds, given.out, progress) for name in given.scenarios
        ]

    to_rule, to_bound, bandits = zip(*comparisons, strict=True)
    sample = f"{given.episodes} episodes, {given.seeds} trainings, 95 % intervals"
    for name, title, summaries, cell, spec in (
        ("cost", "mean cost of a request", to_rule, _cost, ".3f"),
        ("gap", f"cost above that of {RULE}, in percent", to_rule, _percent, "+.1f"),
        ("regret", "cost above the clairvoyant bound, in percent", to_bound, _percent, "+.1f"),
        ("bandits", f"event-driven cost above {RULE}'s, in percent", bandits, _percent, "+.1f"),
    ):
        columns = {"policy": ""} | {f"`{one.scenario}`": spec for one in summaries}
        table = recorder.start_table(f"baselines-{name}", f"SIMULATED {title} ({sample})", columns)
        for row in tabulate(summaries, cell):
            table.add(*row)


if __name__ == "__main__":
    main()
