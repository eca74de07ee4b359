"""Train the generalist (agents/heuristics/generalist.py): python -m benchmarks.train_generalist [--traces FOLDER] [--steps N]

After imitating the queue price, PPO learns in many random worlds at once.
Rewards are relative to what the queue price costs in each world, so that no world dominates.
The last weights are written into the package.  Other random worlds only show the progress, since one rare miss can dominate their mean.
The shipped weights come from three runs, each with --start from the last: 5, 4 and 3.5 million steps in 300, 400 and 220 worlds.
The first had no noisy service times, and only the third had servers that are slower than the device.
"""

from __future__ import annotations

import argparse
import itertools
import logging
import tempfile
import time
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from gymnasium.wrappers.vector import TransformReward
from safetensors.numpy import load_file, save_file
from stable_baselines3 import PPO
from stable_baselines3.common.callbacks import BaseCallback
from stable_baselines3.common.logger import Logger

from benchmarks.train_generalist.imitation import demonstrate, imitate
from benchmarks.train_generalist.mixed_env import MixedEnv
from benchmarks.train_generalist.worlds import NUM_CANDIDATES, World, draw_world, write_uplinks
from drlctl.agents.heuristics.generalist import WEIGHTS
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.learned.network import ScoringNetwork
from drlctl.agents.training.algorithms import PairedPPO, get_scorer, make_ppo
from drlctl.agents.training.configs import NetworkConfig, PPOConfig
from drlctl.agents.training.eval_callback import make_network_chooser
from drlctl.agents.training.scoring import standardise
from drlctl.agents.tuning.held_out import HeldOut
from drlctl.agents.wrappers.vecenv import SB3VecEnv
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.features.encoder import LEAST_RISK, STATE, STATE_FIELDS, USUAL_COST, Features
from drlctl.envs.features.view import AllFeatures
from drlctl.envs.make import list_shipped_profiles, load_shipped_profile
from drlctl.envs.objective import price_miss
from drlctl.envs.observation_batch import RawState
from drlctl.envs.offload import FeatureDict
from drlctl.envs.vector_env import OffloadVectorEnv, OffloadWrapper, VectorStep
from drlctl.runtime.errors import InvalidConfig, InvalidInput
from drlctl.runtime.profiling.profile import Profile, load_profile
from drlctl.runtime.transport.link_rates import TraceRate

log = logging.getLogger(__name__)

SETTINGS = PPOConfig(
    network=NetworkConfig(value_size=128),
    batch_size=1024,
    n_epochs=1,
    n_steps=48,
    gamma=0.99,
    gae_lambda=0.95,
    learning_rate=5e-4,
    entropy_coefficient=0.003,
)
NUM_AT_ONCE = 24
"""Worlds that are simulated together."""
NUM_ENVS = 64
"""Environments of each world."""
NUM_EPISODES = 16
"""Episodes of each world in which the queue price and the weights are evaluated."""
UPDATES_PER_WORLD = 20
LARGE_FLEET = 5
FIRST_WORLD = 100_000
"""Seed of the first world for training.  Those for evaluation begin at 0."""
IGNORED = (
    "uplink_log_rate", "wan_log_rate", "uplink_age", "wan_queue", "wan_delay", "cloud_backlog", "cloud_age",
    "cloud_reachable",
)  # fmt: skip
"""State features that get no weight.  Their units are absolute, or real systems leave the range that they have in the random worlds."""
_FOR_VALUES = STATE["cloud_age"]
"""An ignored feature.  In its place the value network gets the cost of the queue price, on which the size of the rewards depends."""


class Judged(NamedTuple):
    """A world, and what the queue price costs in some of its episodes."""

    world: World
    held_out: HeldOut
    rule_cost: float


def draw_worlds(profiles: Sequence[Profile], first_seed: int, measured: TraceRate | None = None) -> Iterator[Judged]:
    """Endless random worlds with these profiles in turn, without those that leave no choice or in which most requests are missed."""
    for seed in itertools.count(first_seed):
        try:
            world = draw_world(profiles[seed % len(profiles)], np.random.default_rng(seed), measured)
        except (InvalidConfig, InvalidInput):
            continue
        if len(world.decisions) > 1:
            held_out = HeldOut(*world, NUM_EPISODES)
            rule_cost = float(held_out.evaluate_policy(QueuePrice(held_out.cost_model)).mean())
            if 0 < rule_cost < 0.5 * price_miss(world.scenario.objective, world.scenario.workload.deadline_s):
                yield Judged(world, held_out, rule_cost)


class WithRuleCost(AllFeatures):
    """All features, and the cost of the queue price for the value network."""

    def __init__(self, rule_cost: float, cost_model: CostModel) -> None:
        super().__init__(cost_model)
        self._rule_cost = rule_cost / price_miss(cost_model.objective, cost_model.deadline_s)

    def __call__(self, raw: RawState, features: Features) -> FeatureDict:
        """See View."""
        features.state[:, _FOR_VALUES] = np.sqrt(self._rule_cost)
        return features.as_dict()


class FleetRewards(OffloadWrapper):
    """In a large fleet, the next steps are mostly those of other devices, and tell little about a decision.

    So a decision there is judged alone, by its true cost and its queue price.  It is `truncated`, which MixedEnv turns into an end.
    """

    def __init__(self, env: OffloadVectorEnv) -> None:
        super().__init__(env)
        self._world = env
        self._predictor = Predictor(env.cost_model, np.float32)

    def step(self, actions: np.ndarray) -> VectorStep:
        if self._world.scenario.topology.num_devices < LARGE_FLEET:
            return super().step(actions)
        timeline = self._predictor.run(self._world.raw)
        price = (self._predictor.compute_queue_cost(timeline) - timeline.cost)[actions, np.arange(self.num_envs)]
        features, rewards, terminated, truncated, info = super().step(actions)
        return features, rewards - np.minimum(price, self._predictor.price_of_miss), terminated, ~truncated, info


def training_env(world: World, rule_cost: float) -> OffloadWrapper:
    """Environments of one world, with rewards that are savings relative to the cost of the queue price."""
    (scenario, profile, decisions), view = world, partial(WithRuleCost, rule_cost)
    env = OffloadVectorEnv(scenario, profile, NUM_ENVS, decisions=decisions, autoreset_mode="SameStep", pool_size=NUM_ENVS, view=view)
    scale = USUAL_COST / (rule_cost + 3 * LEAST_RISK * price_miss(scenario.objective, scenario.workload.deadline_s))
    return TransformReward(FleetRewards(env), lambda rewards: (rule_cost + rewards) * scale)


class Checkpoints(BaseCallback):
    """Evaluates the policy at intervals, and writes its weights to a file."""

    def __init__(self, judged: Sequence[Judged], interval: int, path: Path) -> None:
        super().__init__()
        self._judged = judged
        self._interval = interval
        self._path = path
        self._due = 0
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
        scorer = get_scorer(self.model)
        arrays = scorer.arrays()
        choose = make_network_chooser(ScoringNetwork(scorer.shape, arrays))
        changes = np.array([each.held_out.costs(choose).mean() / each.rule_cost - 1 for each in self._judged])
        minutes = (time.perf_counter() - self._started_at_s) / 60
        log.info(
            "%d decisions, %.1f min: cost against the queue price %+.2f%% on average, %+.1f%% to %+.1f%% in 80%% of worlds",
            self.num_timesteps,
            minutes,
            *(100 * each for each in (changes.mean(), *np.quantile(changes, (0.1, 0.9)))),
        )
        save_file(arrays, self._path)


def train_generalist(
    profiles: Sequence[Profile],
    *,
    num_steps: int,
    num_worlds: int,
    num_judged: int,
    seed: int,
    path: Path,
    measured: TraceRate | None = None,
    start: Path | None = None,
) -> PPO:
    """Train in random worlds, and write the weights to `path`.  `start`: weights that replace the imitation.  Raises OSError."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # the gradients of unlikely candidates are denormal, which is slow
    drawn = list(itertools.islice(draw_worlds(profiles, FIRST_WORLD * (1 + seed), measured), num_worlds))
    envs = itertools.starmap(training_env, itertools.cycle((each.world, each.rule_cost) for each in drawn))
    agent = make_ppo(SB3VecEnv(MixedEnv(envs, min(NUM_AT_ONCE, num_worlds), NUM_CANDIDATES)), SETTINGS, seed, PairedPPO)
    shown = demonstrate([each.world for each in (drawn[::10] if start else drawn)], np.random.default_rng(seed))
    standardise(agent.policy, shown)
    if start:
        get_scorer(agent).load(load_file(start))
    get_scorer(agent).of_state.gain[[field.name in IGNORED for field in STATE_FIELDS]] = 0.0
    if not start:
        imitate(get_scorer(agent), shown, UPDATES_PER_WORLD * num_worlds)
    agent.set_logger(Logger(None, []))  # the default logger leaves a temporary folder behind
    judged = list(itertools.islice(draw_worlds(profiles, 0, measured), num_judged))
    agent.learn(num_steps, callback=Checkpoints(judged, num_steps // 6, path))
    return agent


def main() -> None:
    """Run the training from the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=6_000_000, help="number of decisions")
    parser.add_argument("--worlds", type=int, default=300, help="number of worlds to learn in")
    parser.add_argument("--judged", type=int, default=64, help="number of other worlds that show the progress")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--profile", type=Path, action="append", default=[], help="further profiles, besides the installed ones")
    parser.add_argument("--traces", type=Path, help="folder of measured traces, whose uplinks half of the worlds replay")
    parser.add_argument("--start", type=Path, help="weights to go on from; give another --seed for new worlds")
    parser.add_argument("--out", type=Path, default=WEIGHTS, help="file for the weights")
    given = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="%(message)s")
    profiles = [*map(load_shipped_profile, list_shipped_profiles()), *map(load_profile, given.profile)]
    with tempfile.TemporaryDirectory() as folder:
        measured = write_uplinks(given.traces, Path(folder, "uplinks")) if given.traces else None
        train_generalist(
            profiles,
            num_steps=given.steps,
            num_worlds=given.worlds,
            num_judged=given.judged,
            seed=given.seed,
            path=given.out,
            measured=measured,
            start=given.start,
        )


if __name__ == "__main__":
    main()
