"""Unmodified PPO, DQN and A2C of Stable-Baselines3 on the benchmark's tasks. SIMULATED.

    python -m benchmarks.policies.tasks [TASK...] [--algos ppo dqn a2c] [--seeds 5] [--ray ADDRESS]

It saves a table of docs/evaluate/results.md, with a picture of the learning curves. OUT/costs.json
has the cost of every test episode. An algorithm has the same hyperparameters in all tasks. Its
score is that of its last checkpoint, so the test episodes select nothing. A stopped run goes on
if its command and the committed code are the same. Ray's workers need this repository.
"""

from __future__ import annotations

import argparse
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from matplotlib.figure import Figure
from stable_baselines3 import A2C, DQN, PPO
from stable_baselines3.common.base_class import BaseAlgorithm
from stable_baselines3.common.callbacks import BaseCallback
from stable_baselines3.common.vec_env import VecNormalize

import drlctl
from benchmarks.tables import Cell, Journal, Recorder, estimate_gap
from drlctl.envs.tasks import TASKS
from drlctl.experiments.spread import Part, spread
from drlctl.runtime.console.output import ProgressLine
from drlctl.runtime.host.progress import Progress
from drlctl.workflows.tasks import TaskBaselines, score_baselines

NEEDS_MEMORY = "drlctl/BlockedUplink-v0"
"""The task that blocked_uplink.py measures, because its agents need a stack of frames."""
NUM_ENVS = 64
GAMMA = 0.9
ALGORITHMS: dict[str, Callable[..., BaseAlgorithm]] = {
    "ppo": partial(
        PPO,
        gamma=GAMMA,
        learning_rate=3e-3,
        n_steps=32,
        batch_size=512,
        n_epochs=4,
        gae_lambda=0.6,
        ent_coef=0.01,
    ),
    "dqn": partial(
        DQN,
        gamma=GAMMA,
        learning_rate=1e-3,
        buffer_size=50_000,
        batch_size=256,
        train_freq=1,
        target_update_interval=4000,
    ),
    "a2c": partial(A2C, gamma=GAMMA),
}
"""All other hyperparameters are the library's defaults."""
CHECKPOINT_SHARES = (0.0, 0.125, 0.25, 0.5)
"""The shares of a training after which the agent is scored, besides its end."""
NUM_COLUMNS = 3

Curve = list[dict[str, Any]]
"""For each checkpoint: its `steps`, and the `costs` of the test episodes."""


class ScoreCheckpoints(BaseCallback):
    """Records the learning curve of a training."""

    def __init__(self, task_id: str, num_steps: int, progress: Progress) -> None:
        super().__init__()
        self.curve: Curve = []
        self._task_id = task_id
        self._num_steps = num_steps
        self._progress = progress
        self._due = [share * num_steps for share in CHECKPOINT_SHARES]

    def _on_step(self) -> bool:
        return True

    def _on_rollout_start(self) -> None:
        if self._due and self.num_timesteps >= self._due[0]:
            del self._due[0]
            self._score()

    def _on_training_end(self) -> None:
        self._score()

    def _score(self) -> None:
        normaliser = self.model.get_vec_normalize_env()
        assert normaliser is not None

        def act(observations: np.ndarray) -> np.ndarray:
            return self.model.predict(normaliser.normalize_obs(observations), deterministic=True)[0]

        score = drlctl.score_task(self._task_id, act)
        self.curve.append({"steps": self.num_timesteps, "costs": score.episode_costs.tolist()})
        self._progress(
            f"{score.gap_percent:+.1f} %", min(1.0, self.num_timesteps / self._num_steps)
        )


def train_agent(part: Part, progress: Progress) -> Curve:
    """Train with one algorithm and seed."""
    task_id, algo, seed, num_steps = part.argument
    torch.set_num_threads(1)
    env = VecNormalize(drlctl.make_sb3_vec(task_id, NUM_ENVS), gamma=GAMMA)
    checkpoints = ScoreCheckpoints(task_id, num_steps, progress)

    # Environment i gets the seed + i, so seeds that are far apart share no episode.
    ALGORITHMS[algo]("MlpPolicy", env, seed=seed * NUM_ENVS, device="cpu").learn(
        num_steps, checkpoints
    )
    return checkpoints.curve


def run_trainings(given: argparse.Namespace, journal: Journal) -> dict[str, dict[str, list[Curve]]]:
    """Task -> algorithm -> the curve of each seed."""
    runs = [
        (task_id, algo, seed, given.steps)
        for task_id in given.tasks
        for algo in given.algos
        for seed in range(given.seeds)
    ]
    parts = [Part("{}, {}, seed {}".format(*run), run) for run in runs]
    missing = [part for part in parts if part.name not in journal.results]
    with ProgressLine() as progress:
        for part, curve in spread(train_agent, missing, ray=given.ray, progress=progress):
            journal.add(part.name, curve)

    curves: dict[str, dict[str, list[Curve]]] = {
        task_id: defaultdict(list) for task_id in given.tasks
    }
    for part in parts:
        task_id, algo, *_ = part.argument
        curves[task_id][algo].append(journal.results[part.name])
    return curves


def compute_gap_percent(costs: Any, baselines: TaskBaselines) -> float:
    return float(100 * (np.mean(costs) / baselines.reference.mean() - 1))


def make_row(curves: dict[str, list[Curve]], baselines: TaskBaselines) -> dict[str, Cell]:
    """The cells of a task, by their headings."""
    first_algo, first_curves = next(iter(curves.items()))
    untrained = [curve[0]["costs"] for curve in first_curves]
    cells: dict[str, Cell] = {
        "greedy": compute_gap_percent(baselines.greedy, baselines),
        "best constant": compute_gap_percent(baselines.constant, baselines),
        f"untrained {first_algo.upper()}": compute_gap_percent(untrained, baselines),
    }
    for algo, of_seeds in curves.items():
        last_costs = [curve[-1]["costs"] for curve in of_seeds]
        cells[algo.upper()] = estimate_gap(last_costs, baselines.reference)
    return cells


def draw_curves(
    curves: dict[str, dict[str, list[Curve]]], baselines: dict[str, TaskBaselines]
) -> Figure:
    """A plot for each task, with the mean of each algorithm, and the range of its seeds."""
    num_rows = len(curves) // NUM_COLUMNS + 1  # the legend takes a further place
    figure = Figure((3.6 * NUM_COLUMNS, 2.8 * num_rows), layout="constrained")
    for number, (task_id, by_algo) in enumerate(curves.items(), start=1):
        plot = figure.add_subplot(num_rows, NUM_COLUMNS, number)
        rivals = baselines[task_id]
        for algo, of_seeds in by_algo.items():
            thousands = [point["steps"] / 1000 for point in of_seeds[0]]
            gaps = np.array(
                [
                    [compute_gap_percent(point["costs"], rivals) for point in curve]
                    for curve in of_seeds
                ]
            )
            (line,) = plot.plot(thousands, gaps.mean(axis=0), marker=".", label=algo.upper())
            plot.fill_between(
                thousands,
                gaps.min(axis=0),
                gaps.max(axis=0),
                color=line.get_color(),
                alpha=0.15,
                linewidth=0,
            )

        plot.axhline(0, color="black", label="tuned heuristic")
        plot.axhline(
            compute_gap_percent(rivals.greedy, rivals), color="grey", linestyle="--", label="greedy"
        )
        plot.axhline(
            compute_gap_percent(rivals.constant, rivals),
            color="grey",
            linestyle=":",
            label="best constant",
        )
        plot.set_yscale("symlog", linthresh=10)
        plot.set_yticks(
            [0, 5, 10, 20, 50, 100, 200], labels=["0", "5", "10", "20", "50", "100", "200"]
        )
        plot.set_ylim(-3, 350)
        plot.set(
            title=task_id.removeprefix("drlctl/"),
            xlabel="thousand steps",
            ylabel="cost above the heuristic's, %",
        )

    legend = figure.add_subplot(num_rows, NUM_COLUMNS, len(curves) + 1)
    legend.axis("off")
    legend.legend(*plot.get_legend_handles_labels(), loc="center", frameon=False, title="SIMULATED")
    return figure


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    by_default = [task_id for task_id in TASKS if task_id != NEEDS_MEMORY]
    parser.add_argument("tasks", nargs="*", default=by_default, help=", ".join(TASKS))
    parser.add_argument("--algos", nargs="+", choices=ALGORITHMS, default=list(ALGORITHMS))
    parser.add_argument(
        "--seeds", type=int, default=5, help="number of trainings of each algorithm in each task"
    )
    parser.add_argument("--steps", type=int, default=200_000, help="of each training")
    parser.add_argument("--ray", default="", help="address of a Ray cluster")
    parser.add_argument("--out", type=Path, default=Path("runs/tasks"))
    given = parser.parse_args()
    if unknown := [task_id for task_id in given.tasks if task_id not in TASKS]:
        parser.error(f"expected tasks among {', '.join(TASKS)}, got {unknown[0]}")

    recorder = Recorder()
    given.out.mkdir(parents=True, exist_ok=True)
    curves = run_trainings(given, Journal(given.out / "costs.json", recorder.provenance))
    baselines = {task_id: score_baselines(task_id) for task_id in given.tasks}
    rows = {task_id: make_row(curves[task_id], baselines[task_id]) for task_id in given.tasks}

    table = recorder.start_table(
        "tasks",
        f"SIMULATED cost above that of the tuned heuristic after {given.steps:,} steps with"
        f" {given.seeds} seeds, in percent, with 95 % intervals",
        {"task": ""} | dict.fromkeys(rows[given.tasks[0]], "+.1f"),
    )
    for task_id, cells in rows.items():
        table.add(f"`{task_id.removeprefix('drlctl/')}`", *cells.values())

    draw_curves(curves, baselines).savefig(table.picture_path, dpi=110)


if __name__ == "__main__":
    main()
