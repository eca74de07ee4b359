"""Trains the pretrained network for tau (agents/learned/default_tau.py) on MODELLED jobs.

A job has a random convergence model, overhead per round, and time. The model gives its final loss
with every tau, so the network imitates no rule: it minimises its expected regret directly. The
ranges of the models enclose the two that were fitted to real jobs (envs/profiles/).
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import torch

from drlctl.agents.learned.default_tau import (
    MAX_OVERHEAD_STEPS,
    SITE_TAUS,
    TAU_FEATURES,
    encode_taus,
)
from drlctl.agents.learned.network import NetworkShape
from drlctl.agents.training.scoring import CandidateScorer, standardise
from drlctl.experiments.pretraining.distillation import compute_expected_regret
from drlctl.experiments.pretraining.networks import draw_log
from drlctl.runtime.training.profile.convergence import REFERENCE_TAU, ConvergenceModel

TAU_SHAPE = NetworkShape(
    state_size=len(TAU_FEATURES.state), candidate_size=len(TAU_FEATURES.candidates), hidden_size=16
)
NUM_JOBS = 20_000
NUM_UPDATES, BATCH_SIZE, LEARNING_RATE = 1500, 512, 1e-2
ENTROPY_COEFFICIENT = 0.003
"""It keeps the second-best tau likely enough to get a gradient."""
OVERHEAD_PRICE = 0.05
"""What a job that only sends costs the requests on its uplink, in units of the log loss."""
MEASURING_ERROR = 0.3
"""The standard deviation of the logarithm of a round's measured overhead."""


class ModelledJobs(NamedTuple):
    """N random jobs."""

    overhead_steps: np.ndarray
    """[N] as a device has measured it."""
    regrets: np.ndarray
    """[N, SITE_TAUS] the logarithm of the final loss with its price, above that of the best tau."""


def draw_jobs(num: int, rng: np.random.Generator) -> ModelledJobs:
    """Draw jobs, each of which has the time for 5 to 100 rounds of epochs."""
    taus = np.array(SITE_TAUS, np.float64)
    overheads, costs = [], []
    for _ in range(num):
        model = _draw_convergence(rng)
        overhead_steps = draw_log(rng, 0.5, MAX_OVERHEAD_STEPS)
        total_steps = draw_log(rng, 5, 100) * (draw_log(rng, 5, 1000) + overhead_steps)
        num_rounds = np.floor(total_steps / (taus + overhead_steps))

        useful_steps, _ = model.apply_round(np.zeros(1), np.zeros(1), taus)
        floor = model.excess * (taus / REFERENCE_TAU) ** model.excess_power
        excess = floor * -np.expm1(-num_rounds * taus / model.excess_steps)
        loss = model.predict_loss(num_rounds * useful_steps, excess)
        costs.append(np.log(loss) + OVERHEAD_PRICE * overhead_steps / (overhead_steps + taus))
        overheads.append(overhead_steps * rng.lognormal(0, MEASURING_ERROR))
    return ModelledJobs(np.array(overheads), costs - np.min(costs, axis=1, keepdims=True))


def _draw_convergence(rng: np.random.Generator) -> ConvergenceModel:
    half_tau = draw_log(rng, 0.3, 500)
    return ConvergenceModel(
        initial_loss=1.0,
        least_loss=draw_log(rng, 0.01, 0.3),
        knee_steps=draw_log(rng, 3, 30) * max(1.0, half_tau) ** 0.4,
        sharpness=rng.uniform(1, 2),
        decay=rng.uniform(0.4, 1),
        half_tau=half_tau,
        saturation=rng.uniform(0.5, 1),
        excess=draw_log(rng, 0.003, 0.15),
        excess_power=rng.uniform(0.2, 0.6),
        excess_steps=draw_log(rng, 20, 200),
    )


def train_tau_network(seed: int, num_jobs: int = NUM_JOBS) -> CandidateScorer:
    """Train the network from nothing, in some seconds."""
    torch.manual_seed(seed)
    jobs = draw_jobs(num_jobs, np.random.default_rng(seed))
    state, candidates = map(torch.from_numpy, encode_taus(jobs.overhead_steps, SITE_TAUS))
    regrets = torch.from_numpy(jobs.regrets).float()
    seen = {"state": state, "candidates": candidates, "mask": torch.ones_like(regrets)}

    scorer = CandidateScorer(TAU_SHAPE)
    standardise(scorer, seen)
    optimiser = torch.optim.Adam(scorer.parameters())
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimiser, LEARNING_RATE, NUM_UPDATES)
    for rows in torch.randint(num_jobs, (NUM_UPDATES, BATCH_SIZE)):
        scores = scorer({name: each[rows] for name, each in seen.items()})
        loss = compute_expected_regret(scores, regrets[rows], ENTROPY_COEFFICIENT)
        optimiser.zero_grad()
        loss.backward()  # type: ignore[no-untyped-call]  # torch does not type it
        optimiser.step()
        schedule.step()
    return scorer
