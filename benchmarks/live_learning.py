"""Plain PPO and DQN of Stable-Baselines3 on the live environment, and the cost of a pause of the agent.

The scenario is `congested`, so links and speeds are EMULATED.  The agents never see a simulator.  Each one plays the same held-out
episodes before and after its training.  A part takes a few minutes, because requests arrive in real time.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from typing import Any, NamedTuple, cast

import gymnasium
import numpy as np
from stable_baselines3 import DQN, PPO
from stable_baselines3.common.monitor import Monitor

import drlctl  # noqa: F401  # registers the environments
from drlctl.envs.features.encoder import CANDIDATE
from drlctl.envs.offload import OffloadEnv

LIVE = "drlctl/OffloadLive-v1"
SCENARIO = "congested"
HELD_OUT = (1001, 1002, 1003)
PAUSE_S, PAUSE_STEP = 3.0, 100
SETTINGS: dict[str, tuple[Any, dict[str, Any]]] = {
    "ppo": (PPO, {"n_steps": 256, "learning_rate": 1e-3, "gamma": 0.9}),
    "dqn": (DQN, {"learning_rate": 1e-3, "gamma": 0.9, "buffer_size": 20_000, "train_freq": 256, "gradient_steps": 128,
                  "target_update_interval": 256, "exploration_fraction": 0.5}),
}  # fmt: skip

Choose = Callable[[dict[str, np.ndarray]], Any]


class Played(NamedTuple):
    """Means over the held-out episodes."""

    cost: float
    """Per request, without the penalty for a slow agent."""
    fallback_share: float
    waited_s: float


def choose_cheapest(observation: dict[str, np.ndarray]) -> int:
    """The greedy baseline."""
    return int(np.where(observation["mask"], observation["candidates"][:, CANDIDATE["extra_cost"]], np.inf).argmin())


def play(env: gymnasium.Env[Any, Any], choose: Choose, pause_s: float = 0.0) -> Played:
    """Play the held-out episodes.  In each, the agent does nothing for `pause_s` before one decision."""
    cost = waited_s = 0.0
    deciders: list[str] = []
    for seed in HELD_OUT:
        observation, _ = env.reset(seed=seed)
        num_steps = 0
        is_over = False
        while not is_over:
            num_steps += 1
            time.sleep(pause_s if num_steps == PAUSE_STEP else 0.0)
            observation, reward, is_over, is_truncated, info = env.step(choose(observation))
            if is_truncated:
                raise SystemExit(info["error"])
            cost -= float(reward) - info["reward_terms"]["slow_agent"]
            waited_s += info["waited_s"]
            deciders += [outcome.decided_by for outcome in cast(OffloadEnv, env.unwrapped).outcomes]
    return Played(cost / len(deciders), deciders.count("fallback") / len(deciders), waited_s / len(HELD_OUT))


def show(name: str, played: Played) -> None:
    print(f"{name:44} {played.cost:7.3f} {played.fallback_share:9.1%} {played.waited_s:9.2f}", flush=True)


def pauses() -> None:
    """Greedy with and without a pause, on a workload that waits and on one that does not."""
    for waits in (True, False):
        with gymnasium.make(LIVE, scenario=SCENARIO, waits=waits) as env:
            for pause_s in (0.0, PAUSE_S):
                show(f"greedy, waits={waits}, pause of {pause_s:g} s", play(env, choose_cheapest, pause_s))


def learning(name: str, timesteps: int, seed: int) -> None:
    """One algorithm before and after its training.  Random actions stand for the untrained agent."""
    algorithm, settings = SETTINGS[name]
    with gymnasium.make(LIVE, scenario=SCENARIO) as env:
        monitor = Monitor(env)
        agent = algorithm("MultiInputPolicy", monitor, seed=seed, device="cpu", **settings)
        show(f"{name}, random actions", play(env, lambda _: env.action_space.sample()))
        began_s = time.perf_counter()
        agent.learn(timesteps)
        label = f"{name}, after {agent.num_timesteps} steps in {time.perf_counter() - began_s:.0f} s"
        show(label, play(env, lambda observation: agent.predict(observation, deterministic=True)[0]))
    costs = -np.array(monitor.get_episode_rewards()) / monitor.get_episode_lengths()
    print("  cost in each fifth of the training:", ", ".join(f"{part.mean():.2f}" for part in np.array_split(costs, 5) if part.size))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=("pause", *SETTINGS), help="run one part")
    parser.add_argument("--timesteps", type=int, default=9_000)
    parser.add_argument("--seed", type=int, default=0)
    arguments = parser.parse_args()
    print(f"{'':44} {'cost':>7} {'fallback':>9} {'waited s':>9}")
    if arguments.only in (None, "pause"):
        pauses()
    for name in SETTINGS:
        if arguments.only in (None, name):
            learning(name, arguments.timesteps, arguments.seed)


if __name__ == "__main__":
    main()
