"""Train PPO with several seeds, and compare it with a baseline at several loads.

The agent sees its observations through VecNormalize and VecFrameStack.
"""

import argparse
from pathlib import Path

from stable_baselines3 import PPO
from stable_baselines3.common.vec_env import VecFrameStack, VecNormalize

import drlctl

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--timesteps", type=int, default=200_000)
parser.add_argument("--num-envs", type=int, default=64)
parser.add_argument("--episodes", type=int, default=20)
parser.add_argument("--out", type=Path, default=Path("runs"))
arguments = parser.parse_args()


def train(seed: int):
    """A policy that sees its observations through the same wrappers as in its training."""
    env = VecFrameStack(
        VecNormalize(drlctl.make_sb3_vec("congested", arguments.num_envs, view=())), n_stack=2
    )
    agent = PPO(
        "MlpPolicy",
        env,
        n_steps=32,
        batch_size=4 * arguments.num_envs,
        n_epochs=4,
        gamma=0.9,
        seed=seed,
        device="cpu",
    )
    agent.learn(arguments.timesteps)
    return drlctl.as_policy(
        lambda observations: agent.predict(observations, deterministic=True)[0], env, batched=True
    )


own = {"ppo": [train(seed) for seed in range(3)]}
summaries = drlctl.sweep(
    "congested",
    "workload.rate_per_s",
    [10, 20],
    ["greedy"],
    own=own,
    episodes=arguments.episodes,
    out=arguments.out,
)
for rate, summary in summaries.items():
    print(f"{rate} requests/s: ppo against greedy: {summary.policies['ppo'].difference.phrase}")
