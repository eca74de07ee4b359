"""Fits the prices of a trained network to one scenario, as the first step of fine-tuning.

The network puts a price on each feature of a candidate (agents/learned/network.py). The search
multiplies each price by one factor, and judges a set of factors by the cost of whole episodes.
That cost includes the effect on all other devices. PPO, which varies single decisions, loses this
effect in the noise of a large fleet.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial

import numpy as np

from drlctl.agents.learned.network import ScoringNetwork, Weights
from drlctl.agents.tuning.cross_entropy import Effort, search_factors
from drlctl.envs.features.encoder import Encoder
from drlctl.envs.observation_batch import FloatArray
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.choose import choose_simulator
from drlctl.runtime.host.progress import Progress
from drlctl.runtime.messages import Decision
from drlctl.runtime.profiling.profile import Profile

NUM_ROUNDS = 4
NUM_FACTORS = 32
"""Number of sets of factors in each round.

In six scenarios, among them a fleet of 64, most of the saving came within three rounds of this
size.
"""
FIRST_SPREAD = 1.0
"""The standard deviation of the first round's logarithms."""


def tune_prices(
    weights: Weights,
    scenario: Scenario,
    profile: Profile,
    decisions: Sequence[Decision],
    *,
    num_steps: int,
    progress: Progress,
) -> Weights | None:
    """Return the network with prices that are fitted to the scenario.

    The caller should compare it with the given one on new episodes.

    The search simulates about `num_steps` requests, but in a fleet at least one episode for each
    set of factors. The result is None if that number is too small even for the episodes of one
    device.
    """
    steps_per_set = num_steps / (NUM_ROUNDS * NUM_FACTORS)
    if steps_per_set < scenario.workload.num_requests:
        progress(
            f"{num_steps:,} steps for requests are too few to fit the pretrained policy's prices"
            " first",
            0.0,
        )
        return None

    progress("fitting the pretrained policy's prices", 0.0)
    num_episodes = math.ceil(steps_per_set / scenario.num_requests)
    effort = Effort(NUM_ROUNDS, NUM_FACTORS, num_episodes)
    simulate = partial(
        _simulate_mean_costs,
        network=ScoringNetwork(*weights),
        scenario=scenario,
        profile=profile,
        decisions=decisions,
    )
    unchanged = [1.0] * weights.shape.candidate_size
    factors, _ = search_factors(simulate, unchanged, FIRST_SPREAD, effort)

    log_prices = weights.arrays["output_bias"] + np.log(factors).astype(np.float32)
    return Weights(weights.shape, {**weights.arrays, "output_bias": log_prices})


def _simulate_mean_costs(
    factors: FloatArray,
    seeds: range,
    *,
    network: ScoringNetwork,
    scenario: Scenario,
    profile: Profile,
    decisions: Sequence[Decision],
) -> FloatArray:
    """The mean cost per request [C] with each row of `factors` [C, F].

    The reward of a training job is left out.
    """
    sim = choose_simulator(scenario)(
        scenario,
        profile,
        len(factors) * len(seeds),
        decisions=decisions,
        expected_error=True,
        pool_size=1,
    )
    encoder = Encoder(sim.cost_model)
    factors_by_env = np.repeat(factors, len(seeds), axis=0).astype(np.float32)

    raw = sim.reset(np.tile(seeds, len(factors)))
    cost = np.zeros(sim.num_envs)
    for _ in range(sim.num_requests):
        features = encoder.encode(raw)
        allowed = features.mask.nonzero()
        envs = allowed[0]
        terms = network.price_features(features.state, features.candidates, features.mask)
        totals = np.full(features.mask.shape, np.inf)
        totals[allowed] = (terms * factors_by_env[envs]).sum(axis=1)

        step = sim.step(totals.argmin(axis=1))
        cost = cost + step.job_reward - step.reward
        raw = step.raw
    return cost.reshape(len(factors), -1).mean(axis=1) / sim.num_requests
