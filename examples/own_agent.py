"""Your own agent of Stable-Baselines3 as a policy, for `drlctl evaluate --policy examples.own_agent:OwnAgent`.

As a script, it runs one simulated episode.
"""

import argparse
from functools import partial
from pathlib import Path

import gymnasium
import numpy as np
import torch
from stable_baselines3 import PPO

import drlctl
from drlctl import CostModel, Decision, Encoder, Observation

AGENT = Path("runs/own-agent.zip")
"""The file that examples/train_sb3.py writes."""
SCENARIO = "congested"
PROFILE = None
"""The arguments of the environment in which the agent was trained.  They determine the decision of each action."""


class OwnAgent:
    """Encodes an observation as the environment does, and takes the agent's action."""

    name = "own-agent"

    def __init__(self, decisions: CostModel, catalogue: CostModel, path: Path = AGENT) -> None:
        """`decisions`: all valid decisions of the evaluation; `catalogue` is not used, because the agent has its own."""
        torch.set_num_threads(1)  # the nodes need the other processors
        self.agent = PPO.load(path, device="cpu")
        trained_in = gymnasium.make("drlctl/OffloadSim-v1", scenario=SCENARIO, profile=PROFILE)
        self.candidates = decisions.restrict(trained_in.unwrapped.cost_model.decisions)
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
    requests = drlctl.simulate(SCENARIO, partial(OwnAgent, path=arguments.agent), seed=1, profile=PROFILE)
    print(f"{len(requests)} requests, mean cost {np.mean([request.cost for request in requests]):.3f}")
