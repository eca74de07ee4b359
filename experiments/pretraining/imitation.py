"""A warm start by behaviour cloning of the queue price.

With it, PPO need not discover what rare scenarios demand.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import numpy as np
import torch

from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.training.scoring import CandidateScorer, ObsTensors
from drlctl.envs.features.encoder import LEAST_RISK, USUAL_COST, Encoder
from drlctl.envs.observation_batch import RawState
from drlctl.envs.simulation.choose import choose_simulator
from drlctl.envs.simulation.supported import list_event_driven_features
from drlctl.experiments.pretraining.networks import NUM_CANDIDATES
from drlctl.experiments.pretraining.scenarios import SampledScenario

NUM_EPISODES, NUM_SAMPLED_STEPS = 12, 40
SHARPNESS = 16.0
"""The logit of a decision is minus this times the root of its relative extra queue price."""
BATCH_SIZE, LEARNING_RATE = 512, 5e-3


def demonstrate(problems: Iterable[SampledScenario], rng: np.random.Generator) -> ObsTensors:
    """Collect observations of a randomised queue price, with its `probabilities` [N, K]."""
    steps = [step for problem in problems for step in _play(problem, rng)]
    return {
        name: torch.tensor(np.concatenate([step[name] for step in steps]), dtype=torch.float32)
        for name in steps[0]
    }


def compute_prior(heuristic: QueuePrice, raw: RawState) -> np.ndarray:
    """The logits [N, K] of the randomised queue price; minus infinity for masked decisions."""
    values = heuristic.values(raw).T
    least = values.min(axis=1, keepdims=True)
    unit = least + LEAST_RISK * heuristic.predictor.price_of_miss
    return -SHARPNESS * np.sqrt(USUAL_COST * (values - least) / unit)


def _play(problem: SampledScenario, rng: np.random.Generator) -> Iterator[dict[str, np.ndarray]]:
    num_episodes = 2 if list_event_driven_features(problem.scenario) else NUM_EPISODES
    sim = choose_simulator(problem.scenario)(
        problem.scenario, problem.profile, num_episodes, decisions=problem.decisions, pool_size=1
    )
    heuristic = QueuePrice(sim.cost_model)
    encoder = Encoder(sim.cost_model)
    padding = [(0, 0), (0, NUM_CANDIDATES - len(problem.decisions))]
    raw = sim.reset(rng.integers(2**31, size=num_episodes))
    for _ in range(sim.num_requests - 1):
        logits = compute_prior(heuristic, raw)
        if rng.random() < NUM_SAMPLED_STEPS / sim.num_requests:
            features = encoder.encode(raw)
            yield {
                "state": features.state,
                "candidates": np.pad(features.candidates, [*padding, (0, 0)]),
                "mask": np.pad(np.isfinite(logits), padding),
                "probabilities": np.pad(
                    np.exp(logits) / np.exp(logits).sum(axis=1, keepdims=True), padding
                ),
            }
        raw = sim.step((logits + rng.gumbel(size=logits.shape)).argmax(axis=1)).raw


def imitate(scorer: CandidateScorer, shown: ObsTensors, num_updates: int) -> None:
    """Train a scorer on the result of `demonstrate`."""
    optimiser = torch.optim.Adam(scorer.parameters())
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimiser, LEARNING_RATE, num_updates)
    for rows in torch.randint(len(shown["mask"]), (num_updates, BATCH_SIZE)):
        batch = {name: values[rows] for name, values in shown.items()}
        optimiser.zero_grad()
        loss = torch.nn.functional.cross_entropy(scorer(batch), batch["probabilities"])
        loss.backward()  # type: ignore[no-untyped-call]  # torch does not type it
        torch.nn.utils.clip_grad_norm_(scorer.parameters(), 1.0)
        optimiser.step()
        schedule.step()
