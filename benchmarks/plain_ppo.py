"""Unmodified PPO of Stable-Baselines3 on `gymnasium.make`, against the tuned queue price.  SIMULATED.

    python -m benchmarks.plain_ppo [SCENARIO] [--seed 0] [--defaults]

The agent is SB3's own MLP on the whole observation, and may choose masked actions.  The episodes are those of benchmarks.learning.
"""

from __future__ import annotations

import argparse
from functools import partial
from typing import Any

import gymnasium
from scipy import stats
from stable_baselines3 import PPO
from stable_baselines3.common.env_util import make_vec_env

from benchmarks.learning import FIRST_EPISODE, NUM_EPISODES
from drlctl.agents.tuning.held_out import HeldOut
from drlctl.agents.tuning.rules import tune_queue_price
from drlctl.envs.scenario import load_scenario
from drlctl.workflows.profiles.profiling import ensure_pair

NUM_ENVS = 64
HYPERPARAMETERS: dict[str, Any] = {
    "n_steps": 32,
    "batch_size": 256,
    "n_epochs": 4,
    "learning_rate": 1e-3,
    "gamma": 0.9,
    "gae_lambda": 0.6,
    "ent_coef": 0.01,
}
"""Those of examples/train_sb3.py."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("scenario", nargs="?", default="congested")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--timesteps", type=int, default=100_000)
    parser.add_argument("--defaults", action="store_true", help="use one environment and SB3's default hyperparameters")
    given = parser.parse_args()
    scenario, profile = ensure_pair(load_scenario(given.scenario))
    make = partial(gymnasium.make, "drlctl/OffloadSim-v1", scenario=scenario)
    env = make_vec_env(make, 1 if given.defaults else NUM_ENVS)
    agent = PPO("MultiInputPolicy", env, seed=given.seed, device="cpu", **({} if given.defaults else HYPERPARAMETERS))
    agent.learn(given.timesteps)

    episodes = HeldOut(scenario, profile, env.get_attr("cost_model")[0].decisions, NUM_EPISODES, first_seed=FIRST_EPISODE)
    tuned = episodes.evaluate_policy(tune_queue_price(scenario, profile, episodes.cost_model))
    learned = episodes.costs(lambda features: agent.predict(features.as_dict(), deterministic=True)[0])
    percents = 100 * (learned - tuned) / tuned.mean()
    print(f"Cost against the tuned heuristic after {agent.num_timesteps:,} steps: {percents.mean():+.1f} ±{2 * stats.sem(percents):.1f} %")


if __name__ == "__main__":
    main()
