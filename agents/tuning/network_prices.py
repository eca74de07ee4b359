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
from numpy.typing import NDArray

from drlctl.agents.learned.network import ScoringNetwork, Weights
from drlctl.agents.tuning.cross_entropy import Effort, search_factors
from drlctl.agents.tuning.episodes import FactorTrial
from drlctl.envs.features.encoder import Encoder
from drlctl.envs.observation_batch import FloatArray, RawState
from drlctl.envs.scenario import Scenario
from drlctl.runtime.host.progress import Progress
from drlctl.runtime.messages import Decision
from drlctl.runtime.profiling.profile import Profile

NUM_ROUNDS = 4
NUM_FACTORS = 32
"""Number of sets of factors in each round.

Where the search saves anything, most of that comes within three rounds of this size.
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
    trial = FactorTrial(scenario, profile, decisions, len(factors), seeds)
    encoder = Encoder(trial.cost_model)
    by_env = trial.repeat_by_env(factors)

    def choose_cheapest(raw: RawState) -> NDArray[np.int64]:
        features = encoder.encode(raw)
        allowed = features.mask.nonzero()
        envs = allowed[0]
        terms = network.price_features(features.state, features.candidates, features.mask)
        totals = np.full(features.mask.shape, np.inf)
        totals[allowed] = (terms * by_env[envs]).sum(axis=1)
        return totals.argmin(axis=1)

    return trial.play(choose_cheapest)
