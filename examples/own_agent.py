"""Your own agent of Stable-Baselines3 as a policy, for `drlctl evaluate --policy examples.own_agent:OwnAgent`.

As a script, it runs one simulated episode.
"""

import argparse
from pathlib import Path

import numpy as np
import torch
from stable_baselines3 import PPO

from drlctl.envs.cost.catalogue import catalogued
from drlctl.envs.cost.model import CostModel, build_cost_model
from drlctl.envs.features.encoder import Encoder
from drlctl.envs.make import resolve
from drlctl.envs.objective import cost
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.experiments.running.rollout import run_episode
from drlctl.runtime.messages import Decision, Observation

AGENT = Path("runs/own-agent.zip")
"""The file that examples/train_sb3.py writes."""
SCENARIO, PROFILE = "congested", None
"""The arguments of the environment in which the agent was trained.  They determine the decision of each action."""


class OwnAgent:
    """Encodes an observation as the environment does, and takes the agent's action."""

    name = "own-agent"

    def __init__(self, decisions: CostModel, catalogue: CostModel, path: Path = AGENT) -> None:
        """`decisions`: all valid decisions of the evaluation; `catalogue` is not used, because the agent has its own."""
        torch.set_num_threads(1)  # the nodes need the other processors
        self.agent = PPO.load(path, device="cpu")
        self.candidates = decisions.restrict(catalogued(*resolve(SCENARIO, PROFILE)).decisions)
        self.encoder = Encoder(self.candidates)

    def reset(self, seed: int) -> None:
        """Start an episode.  The agent draws no random numbers."""

    def decide(self, observation: Observation) -> Decision:
        """The agent's decision for one request."""
        features = {name: array[0] for name, array in self.encoder.encode_one(observation).as_dict().items()}
        action, _ = self.agent.predict(features, deterministic=True)
        return self.candidates.decisions[int(action)]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("agent", type=Path, nargs="?", default=AGENT)
    arguments = parser.parse_args()
    scenario, profile = resolve(SCENARIO, PROFILE)
    policy = OwnAgent(build_cost_model(profile, scenario), catalogued(scenario, profile), arguments.agent)
    outcomes = run_episode(EventSystem(scenario, profile, split="test"), policy, seed=1).outcomes
    print(f"{len(outcomes)} requests, mean cost {np.mean([cost(scenario.objective, outcome) for outcome in outcomes]):.3f}")
