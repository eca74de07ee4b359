"""Learned policies against the tuned queue price in the built-in scenarios. SIMULATED.

PPO and DQN start from random weights, with the default hyperparameters.

    python -m benchmarks.policies.learning [SCENARIO...] [--seeds 5] [--ray ADDRESS]

It prints a table, and draws the learning curves into OUT/curves.png. Trainings that OUT has already
are continued. The table's episodes have served neither to tune the heuristic nor to select a
checkpoint. Under goals, its costs include their prices. Beside a training job, it has the cost of
the requests at the job's first tau; benchmarks.policies.tau compares the taus.
"""

from __future__ import annotations

import argparse
import math
from pathlib import Path

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.tables import Cell, Recorder, estimate_gap
from drlctl.agents.heuristics.pretrained import make_pretrained_policy
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.learned.bundle import load_bundle
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.policy import BatchPolicy
from drlctl.agents.training.configs import CONFIGS
from drlctl.agents.training.folder import CURVE_NAME, read_curve
from drlctl.agents.tuning.goal_prices import fix_prices
from drlctl.agents.tuning.held_out import HeldOut
from drlctl.agents.tuning.rules import tune_queue_price
from drlctl.envs.cost.action_set import build_action_set_costs
from drlctl.envs.scenario import SCENARIO_DIR, load_scenario
from drlctl.experiments.profiles.profiling import ensure_pair
from drlctl.runtime.console.output import ProgressLine
from drlctl.workflows.policy_training import Training, train_seeds

SCENARIOS = sorted(path.stem for path in SCENARIO_DIR.glob("*.toml"))
NUM_EPISODES, FIRST_EPISODE = 400, 5000
NUM_COLUMNS = 3


def compare(name: str, given: argparse.Namespace, plot: Axes) -> list[Cell]:
    """Train and plot in one scenario.

    Returns the gaps of the untuned heuristic, of the pretrained policy, and of each algorithm.
    """
    scenario, profile = ensure_pair(load_scenario(name))
    decisions = build_action_set_costs(scenario, profile).decisions
    episodes = HeldOut(
        fix_prices(scenario, profile), profile, decisions, given.episodes, first_seed=FIRST_EPISODE
    )

    def play(policy: BatchPolicy) -> np.ndarray:
        return episodes.evaluate_policy(policy, with_job=False)

    tuned = play(tune_queue_price(scenario, profile, episodes.cost_model))
    untrained = (QueuePrice(episodes.cost_model), make_pretrained_policy(episodes.cost_model))
    cells: list[Cell] = [estimate_gap([play(policy)], tuned) for policy in untrained]
    for index, algo in enumerate(given.algos):
        training = Training(
            scenario=scenario, profile=profile, algo=algo, timesteps=given.timesteps
        )
        with ProgressLine() as progress:
            results = train_seeds(
                training, range(given.seeds), given.out / scenario.name / algo, given.ray, progress
            )

        bundles = [Path(trained.bundle) for trained in results]
        costs = [play(BundlePolicy(load_bundle(bundle))) for bundle in bundles]
        cells.append(estimate_gap(costs, tuned))

        for bundle in bundles:
            curve = read_curve(bundle.parent / CURVE_NAME)
            plot.plot(
                [point.timesteps / 1000 for point in curve],
                [point.learned_cost for point in curve],
                color=f"C{index}",
                alpha=0.7,
                label=algo.upper() if bundle == bundles[0] else None,
            )

    plot.axhline(
        curve[0].heuristic_cost, color="black", linestyle="--", label="queue price, not tuned"
    )
    plot.set(title=scenario.name, xlabel="thousand steps", ylabel="cost per request")
    return cells


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("scenarios", nargs="*", default=SCENARIOS)
    parser.add_argument("--algos", nargs="+", choices=CONFIGS, default=list(CONFIGS))
    parser.add_argument(
        "--seeds",
        type=int,
        default=5,
        help="number of trainings of each algorithm in each scenario",
    )
    parser.add_argument("--timesteps", type=int, help="[default: the scenario's]")
    parser.add_argument("--episodes", type=int, default=NUM_EPISODES)
    parser.add_argument("--ray", default="", help="address of a Ray cluster")
    parser.add_argument("--out", type=Path, default=Path("runs/learning"))
    given = parser.parse_args()
    num_rows = math.ceil(len(given.scenarios) / NUM_COLUMNS)
    figure = Figure((4 * NUM_COLUMNS, 3 * num_rows), layout="constrained")
    headings = ["`queue-price`", "pretrained", *map(str.upper, given.algos)]
    table = Recorder().start_table(
        "learning",
        f"SIMULATED cost above that of `queue-price-tuned` in {given.episodes} episodes, with"
        f" {given.seeds} trainings of each algorithm, in percent, with 95 % intervals",
        {"scenario": ""} | dict.fromkeys(headings, "+.1f"),
    )
    for number, name in enumerate(given.scenarios, start=1):
        cells = compare(name, given, figure.add_subplot(num_rows, NUM_COLUMNS, number))
        table.add(name, *cells)
        if number == 1:
            figure.legend(loc="outside lower center", ncols=len(given.algos) + 1, frameon=False)
        figure.savefig(given.out / "curves.png")


if __name__ == "__main__":
    main()
