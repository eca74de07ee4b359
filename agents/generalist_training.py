"""Train the generalist (agents/heuristics/generalist.py): python -m drlctl.agents.generalist_training [--steps N] [--profile FILE ...]

PPO learns in many random worlds at once.  Rewards are relative to what the queue price costs in each world, so that no world dominates.
The weights that save most in other random worlds are written into the package.
"""

from __future__ import annotations

import argparse
import contextlib
import logging
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from gymnasium.wrappers.vector import TransformReward
from safetensors.numpy import save_file
from stable_baselines3 import PPO
from stable_baselines3.common.callbacks import BaseCallback

from drlctl.agents.algorithms import make_ppo, scorer_of
from drlctl.agents.configs import NetworkConfig, PPOConfig
from drlctl.agents.eval_callback import network_chooser
from drlctl.agents.evaluation import HeldOut
from drlctl.agents.heuristics.generalist import WEIGHTS
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.mixed_env import MixedEnv
from drlctl.agents.network import ScoringNetwork
from drlctl.agents.request_env import RequestEnv
from drlctl.agents.shaping import OffloadWrapper, ShapedRewards
from drlctl.agents.vecenv import SB3VecEnv
from drlctl.agents.worlds import draw_world
from drlctl.envs.features.encoder import PRIOR_INDEX
from drlctl.envs.make import shipped_profile, shipped_profiles
from drlctl.envs.pairing import Pair
from drlctl.envs.vector_env import OffloadVectorEnv
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.profiling.profile import Profile, load_profile

log = logging.getLogger(__name__)

SETTINGS = PPOConfig(network=NetworkConfig(hidden_size=32), learning_rate=1e-3, batch_size=2048, gae_lambda=0.8)
NUM_ENVS = 8
"""Environments of each world."""
NUM_EPISODES = 32
"""Episodes of each world in which the weights are evaluated."""
FIRST_WORLD = 1_000
"""Seed of the first world for training.  Those for evaluation begin at 0."""


def draw_worlds(profiles: Sequence[Profile], num: int, first_seed: int) -> list[Pair]:
    """`num` random worlds with these profiles in turn, without those whose deadline no decision can meet."""
    worlds: list[Pair] = []
    seed = first_seed
    while len(worlds) < num:
        with contextlib.suppress(InvalidConfig):
            worlds.append(draw_world(profiles[seed % len(profiles)], np.random.default_rng(seed)))
        seed += 1
    return worlds


def training_env(world: Pair) -> OffloadWrapper:
    """Environments of one world, with rewards 1 - cost / usual cost."""
    env = OffloadVectorEnv(world.scenario, world.profile, NUM_ENVS, expected_error=True, pool_size=4 * NUM_ENVS)
    held_out = HeldOut(world.scenario, world.profile, env.sim.decisions, NUM_EPISODES)
    usual = max(float(held_out.costs_of(QueuePrice(held_out.cost_model)).mean()), 0.05)
    return TransformReward(RequestEnv(ShapedRewards(env), env.cost_model), lambda rewards: 1 + rewards / usual)


class Judged(NamedTuple):
    """A world for evaluation."""

    held_out: HeldOut
    rule_cost: float


class KeepBest(BaseCallback):
    """Evaluates the policy at intervals, and writes the best weights to a file."""

    def __init__(self, worlds: Sequence[Pair], interval: int, path: Path) -> None:
        super().__init__()
        self._judged = []
        for world in worlds:
            held_out = HeldOut(world.scenario, world.profile, None, NUM_EPISODES)
            self._judged.append(Judged(held_out, float(held_out.costs_of(QueuePrice(held_out.cost_model)).mean())))
        self._interval, self._path, self._due, self._best = interval, path, 0, np.inf
        self._started_at_s = time.perf_counter()

    def _on_step(self) -> bool:
        return True

    def _on_rollout_start(self) -> None:
        if self.num_timesteps >= self._due:
            self._due += self._interval
            self._evaluate()

    def _on_training_end(self) -> None:
        self._evaluate()

    def _evaluate(self) -> None:
        scorer = scorer_of(self.model)
        arrays = scorer.arrays()
        choose = network_chooser(ScoringNetwork(scorer.shape, arrays))
        changes = np.array([each.held_out.costs(choose).mean() / each.rule_cost - 1 for each in self._judged])
        minutes = (time.perf_counter() - self._started_at_s) / 60
        log.info(
            "%d decisions, %.1f min: cost against the queue price %+.2f%% on average, %+.1f%% to %+.1f%% in 80%% of worlds",
            self.num_timesteps,
            minutes,
            *(100 * each for each in (changes.mean(), *np.quantile(changes, (0.1, 0.9)))),
        )
        if changes.mean() < self._best:
            self._best = changes.mean()
            save_file(arrays, self._path)


def train_generalist(profiles: Sequence[Profile], *, num_steps: int, num_worlds: int, num_judged: int, seed: int, path: Path) -> PPO:
    """Train in random worlds, and write the best weights to `path`.  Raises OSError."""
    torch.set_num_threads(1)
    worlds = draw_worlds(profiles, num_worlds, FIRST_WORLD * (1 + seed))
    agent = make_ppo(SB3VecEnv(MixedEnv([training_env(world) for world in worlds])), SETTINGS, PRIOR_INDEX, seed)
    agent.learn(num_steps, callback=KeepBest(draw_worlds(profiles, num_judged, 0), num_steps // 12, path))
    return agent


def main() -> None:
    """Run the training from the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=3_000_000, help="number of decisions")
    parser.add_argument("--worlds", type=int, default=64, help="number of worlds to learn in")
    parser.add_argument("--judged", type=int, default=32, help="number of other worlds to choose the best weights in")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--profile", type=Path, action="append", default=[], help="further profiles, besides the installed ones")
    parser.add_argument("--out", type=Path, default=WEIGHTS, help="file for the weights")
    given = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="%(message)s")
    profiles = [*map(shipped_profile, shipped_profiles()), *map(load_profile, given.profile)]
    train_generalist(profiles, num_steps=given.steps, num_worlds=given.worlds, num_judged=given.judged, seed=given.seed, path=given.out)


if __name__ == "__main__":
    main()
