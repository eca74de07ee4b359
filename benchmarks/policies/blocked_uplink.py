"""PPO and a rule that knows the phase, in the task with a blocked uplink. SIMULATED.

    python -m benchmarks.policies.blocked_uplink [--seeds 5] [--steps 200000]

It prints a table of docs/evaluate/results.md. PPO has the hyperparameters of the other tasks, and
a stack of frames. Its score is that of its last checkpoint, so the test episodes select nothing.
"""

from __future__ import annotations

import argparse
import itertools

import numpy as np
import torch
from stable_baselines3.common.vec_env import VecFrameStack, VecNormalize

import drlctl
from benchmarks.policies.tasks import (
    ALGORITHMS,
    GAMMA,
    NEEDS_MEMORY,
    NUM_ENVS,
    compute_gap_percent,
)
from benchmarks.tables import Recorder, estimate_gap
from drlctl.envs.observation_batch import FloatArray
from drlctl.envs.tasks import TEST_SEEDS
from drlctl.runtime.console.output import ProgressLine
from drlctl.runtime.transport.link_rates import FLOOR_BYTES_PER_S, GRID_S, draw_trace
from drlctl.workflows.environments import load_task
from drlctl.workflows.tasks import score_baselines

TASK_ID = NEEDS_MEMORY
NUM_FRAMES = 32
"""They span two of the longest periods."""
ON_DEVICE, ON_EDGE = 0, 1


def score_phase_rule() -> FloatArray:
    """The episodes' costs for a rule that is told each trace, and offloads between its blocks."""
    scenario, _, _ = load_task(TASK_ID)
    traces = [
        draw_trace(scenario.topology.uplink.rate, seed, "uplink", "up") for seed in TEST_SEEDS
    ]
    frames = itertools.count(1)

    def act(_: FloatArray) -> np.ndarray:
        step = round(next(frames) / scenario.workload.rate_per_s / GRID_S)
        rates = np.array([trace[step % len(trace)] for trace in traces])
        return np.where(rates > FLOOR_BYTES_PER_S, ON_EDGE, ON_DEVICE)

    return drlctl.score_task(TASK_ID, act).episode_costs


def score_ppo(seed: int, num_steps: int) -> FloatArray:
    """Train an agent, and return its cost in each test episode."""
    normalised = VecNormalize(drlctl.make_sb3_vec(TASK_ID, NUM_ENVS), gamma=GAMMA)
    env = VecFrameStack(normalised, NUM_FRAMES)
    agent = ALGORITHMS["ppo"]("MlpPolicy", env, seed=seed * NUM_ENVS, device="cpu").learn(num_steps)

    def act(stacks: FloatArray) -> np.ndarray:
        return agent.predict(stacks, deterministic=True)[0]

    return drlctl.score_task(TASK_ID, act, env).episode_costs


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seeds", type=int, default=5, help="number of trainings")
    parser.add_argument("--steps", type=int, default=200_000, help="of each training")
    given = parser.parse_args()

    recorder = Recorder()
    torch.set_num_threads(1)
    ppo = []
    with ProgressLine() as progress:
        for seed in range(given.seeds):
            progress(f"training PPO, seed {seed}", seed / given.seeds)
            ppo.append(score_ppo(seed, given.steps))
    baselines = score_baselines(TASK_ID)

    table = recorder.start_table(
        "blocked-uplink",
        f"SIMULATED cost of a request in `BlockedUplink-v0`; PPO after {given.steps:,} steps with"
        f" {given.seeds} seeds, with a 95 % interval",
        {"policy": "", "cost": ".3f", "above the tuned heuristic, %": "+.1f"},
    )
    table.add("tuned heuristic", float(baselines.reference.mean()), None)
    for name, costs in (
        ("greedy", baselines.greedy),
        ("best constant", baselines.constant),
        ("rule that knows the phase", score_phase_rule()),
        ("PPO, worst seed", max(ppo, key=np.mean)),
    ):
        table.add(name, float(costs.mean()), compute_gap_percent(costs, baselines))
    table.add("PPO", float(np.mean(ppo)), estimate_gap(ppo, baselines.reference))


if __name__ == "__main__":
    main()
