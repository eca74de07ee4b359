"""Run the queue price, a simple rule, in the Gymnasium environment for one episode."""

import gymnasium
import numpy as np

import drlctl  # noqa: F401  # registers the environments

env = gymnasium.make("drlctl/OffloadSim-v2", scenario="congested")
observation, info = env.reset(seed=1)
rewards: list[float] = []
ended = False
while not ended:
    # One row for each candidate decision; column 0 is its queue price above that of the best one.
    cost = np.where(observation["mask"], observation["candidates"][:, 0], np.inf)
    observation, reward, terminated, truncated, info = env.step(int(cost.argmin()))
    rewards.append(float(reward))
    ended = terminated or truncated
env.close()

print(
    f"{len(rewards)} decisions, mean cost {-np.mean(rewards):.3f}, {info['is_success']:.1%}"
    " answered in time"
)
