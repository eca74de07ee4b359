"""Benchmark of a policy that also sees the recent past: trends of links, of arrivals and of the neighbours' load.

    python -m benchmarks.trends [SCENARIO...]     # default: congested cellular

Two policies are trained with the same seed and settings, from the generalist.  One also gets moving averages of state features.  Their last
weights are compared on the same SIMULATED episodes.  The interval counts episodes, not training seeds.
"""

from __future__ import annotations

import sys

import msgspec
import numpy as np
import torch
from gymnasium import spaces

from drlctl.agents.algorithms import scorer_of
from drlctl.agents.configs import PPOConfig
from drlctl.agents.evaluation import HeldOut
from drlctl.agents.heuristics.generalist import generalist_start
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.network import ScoringNetwork, Weights
from drlctl.agents.queue_factors import with_queue_factors
from drlctl.agents.request_env import RequestEnv
from drlctl.agents.shaping import ShapedRewards
from drlctl.agents.training import make_agent, scaled
from drlctl.envs.cost.model import CostModel
from drlctl.envs.features.encoder import STATE_FIELDS, Encoder, Features
from drlctl.envs.make import resolve
from drlctl.envs.observation_batch import RawState
from drlctl.envs.vector_env import OffloadVectorEnv
from drlctl.experiments.stats import saving_interval
from drlctl.runtime.profiling.profile import Profile

REMEMBERED = ("uplink_log_rate", "uplink_queue", "arrivals", "edge_backlog", "edge_num_waiting", "edge_num_own")
"""The last three tell how much of the edge's work came from neighbours."""
MEMORIES = (4, 32)
"""Numbers of requests over which they are averaged."""
NUM_EPISODES = 400


class WithTrends:
    """A view: all features, and how far those in `names` are from their moving averages in this episode."""

    def __init__(self, cost_model: CostModel, names: tuple[str, ...], num_requests: int) -> None:
        self._columns = [index for index, field in enumerate(STATE_FIELDS) if field.name in names]
        self._num_requests, self._num_seen = num_requests, 0
        self.state_size = len(STATE_FIELDS) + len(MEMORIES) * len(self._columns)
        self.space = spaces.Dict({**Encoder(cost_model).space.spaces, "state": spaces.Box(-np.inf, np.inf, (self.state_size,))})

    def __call__(self, raw: RawState | None, features: Features) -> dict[str, np.ndarray]:
        now = features.state[:, self._columns]
        if self._num_seen % self._num_requests == 0:
            self._means = [now] * len(MEMORIES)
        self._num_seen += 1
        self._means = [mean + (now - mean) / memory for mean, memory in zip(self._means, MEMORIES, strict=True)]
        return features.as_dict() | {"state": np.hstack([features.state, *(now - mean for mean in self._means)])}


def trained_costs(held_out: HeldOut, profile: Profile, names: tuple[str, ...], usual_cost: float) -> np.ndarray:
    """Train with the trends of these features, and return the cost of each held-out episode."""
    scenario, model, config = held_out.scenario, held_out.cost_model, PPOConfig()
    in_training, view = (WithTrends(model, names, scenario.workload.num_requests) for _ in range(2))
    env = OffloadVectorEnv(scenario, profile, scenario.training.num_envs, expected_error=True, view=lambda _: in_training)
    shape, arrays = generalist_start(model)
    wider = np.pad(arrays["state_weight"], ((0, 0), (0, view.state_size - shape.state_size)))
    start = Weights(msgspec.structs.replace(shape, state_size=view.state_size), {**arrays, "state_weight": wider})
    agent = make_agent(scaled(RequestEnv(ShapedRewards(env), model), config.reward_scale, usual_cost), config, 0, start)
    network = ScoringNetwork(start.shape, scorer_of(agent.learn(scenario.training.timesteps)).arrays())
    return held_out.costs(lambda features: network.logits_batch(**view(None, features)).argmax(axis=1))


def main(names: list[str]) -> None:
    torch.set_num_threads(1)
    for name in names or ["congested", "cellular"]:
        scenario, profile = resolve(name, None)
        held_out = HeldOut(with_queue_factors(scenario, profile), profile, None, NUM_EPISODES)
        rule = float(held_out.costs_of(QueuePrice(held_out.cost_model)).mean())
        plain, trends = (trained_costs(held_out, profile, seen, rule) for seen in ((), REMEMBERED))
        saving = saving_interval(list(trends[:, None]), list(plain[:, None]))
        assert saving is not None, "costs are positive"
        print(f"{name}: tuned queue price {rule:.4f}, learned {plain.mean():.4f}, with trends {trends.mean():.4f}")
        print(f"  trends save {saving.mean:.1%} (95 % interval {saving.low:.1%} to {saving.high:.1%})", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
