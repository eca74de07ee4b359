"""Train an algorithm of Stable-Baselines3 on many simulated devices.

The agent is saved for `drlctl evaluate --policy`. `--algo maskable` is MaskablePPO, which needs
`pip install sb3-contrib`.
"""

import argparse
from pathlib import Path

import numpy as np
from stable_baselines3 import DQN, PPO
from stable_baselines3.common.evaluation import evaluate_policy
from stable_baselines3.common.vec_env import VecMonitor

import drlctl

ON_POLICY = {
    "n_steps": 32,
    "batch_size": 256,
    "n_epochs": 4,
    "learning_rate": 1e-3,
    "gamma": 0.9,
    "gae_lambda": 0.6,
    "ent_coef": 0.01,
}
OFF_POLICY = {
    "learning_rate": 1e-3,
    "gamma": 0.9,
    "buffer_size": 50_000,
    "learning_starts": 2_000,
    "batch_size": 256,
    "gradient_steps": 2,
    "train_freq": 1,
    "target_update_interval": 4_000,
    "exploration_fraction": 0.3,
    "exploration_final_eps": 0.02,
}

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--algo", choices=("ppo", "maskable", "dqn"), default="ppo")
parser.add_argument("--timesteps", type=int, default=200_000)
parser.add_argument("--num-envs", type=int, default=64)
parser.add_argument("--seed", type=int, default=0)
parser.add_argument("--out", type=Path, default=Path("runs/own-agent.zip"))
arguments = parser.parse_args()

env = drlctl.make_sb3_vec("congested", arguments.num_envs)
if arguments.algo == "dqn":
    agent = DQN("MultiInputPolicy", env, seed=arguments.seed, device="cpu", **OFF_POLICY)
elif arguments.algo == "ppo":
    agent = PPO("MultiInputPolicy", env, seed=arguments.seed, device="cpu", **ON_POLICY)
else:
    from sb3_contrib import MaskablePPO

    agent = MaskablePPO("MultiInputPolicy", env, seed=arguments.seed, device="cpu", **ON_POLICY)
agent.learn(arguments.timesteps)
arguments.out.parent.mkdir(parents=True, exist_ok=True)
agent.save(arguments.out)

# Other episodes than those of the training.
others = VecMonitor(drlctl.make_sb3_vec("congested", 48))
others.seed(1_000_000)
rewards, lengths = evaluate_policy(agent, others, n_eval_episodes=48, return_episode_rewards=True)
print(
    f"{agent.num_timesteps} decisions, mean cost of a request in 48 other episodes"
    f" {-np.sum(rewards) / np.sum(lengths):.3f}"
)
print(f"agent: {arguments.out}")
