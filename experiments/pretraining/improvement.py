"""PPO's clipped update of the scorer, on the experience of many scenarios at once.

The scorer begins with the untuned queue price as its main feature, and leaves that only where
experience says so. That feature lacks the heuristic's pruning (envs/cost/pruning.py).

In most scenarios it soon has little to gain. So each round also replays hard ones: those in which
that price leads, until the network catches up, and for a few times those in which other prices do.

A round depends only on its seed and on `Improver.state_dict`, and not on the number of processes.

Sources: Schulman et al., "Proximal policy optimization algorithms", arXiv 1707.06347.
Jiang et al., "Prioritized level replay", ICML 2021.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor
from functools import partial
from typing import Any

import numpy as np
import torch
from msgspec.structs import replace

from drlctl.agents.learned.network import NetworkShape, ScoringNetwork
from drlctl.agents.training.configs import NetworkConfig
from drlctl.agents.training.scoring import CandidateScorer, ObsTensors, StateValue, standardise
from drlctl.envs.features.encoder import CANDIDATE, CANDIDATE_FIELDS, STATE, STATE_FIELDS
from drlctl.envs.features.names import FeatureNames
from drlctl.envs.simulation.supported import list_event_driven_features
from drlctl.experiments.pretraining.experience import (
    GROUP_SIZE,
    NUM_CRITIC_INPUTS,
    Experience,
    centre_groups,
    explore,
)
from drlctl.experiments.pretraining.scenarios import SampledScenario

FEATURES = FeatureNames(state=tuple(STATE), candidates=tuple(CANDIDATE))
SHAPE = NetworkShape(
    state_size=len(STATE_FIELDS),
    candidate_size=len(CANDIDATE_FIELDS),
    hidden_size=NetworkConfig().hidden_size,
)
IGNORED = (
    "uplink_log_rate", "wan_log_rate", "uplink_age", "wan_queue", "wan_delay", "cloud_backlog",
    "cloud_age", "cloud_reachable",
)  # fmt: skip
"""State features that get no weight.

Their units are absolute, or real systems leave the range that they have in the random scenarios.
"""
FIRST_PRICE, FIRST_REGRET_PRICE = 2.0, 9.0
"""The first price of most features, and that of `queue_regret`.

So the heuristic decides, and a candidate that it finds a tenth dearer is tried once in eight.
"""
NUM_NEW, NUM_REPLAYED = 28, 14
"""Each round draws so many new scenarios, and replays a few earlier ones."""
USUAL_STEPS, USUAL_STEPS_SLOW = 700, 50
"""A scenario with longer episodes is played only with the probability USUAL_STEPS / steps.

Otherwise large fleets and the event-driven simulator would take most of the time.
"""
REPLAY_LEAD = 0.04
"""A scenario is replayed while something leads the network by more than this share of the cost."""
MAX_LEAD, LEAD_DECAY = 0.4, 0.7
"""A larger lead counts as MAX_LEAD. That of varied prices shrinks with each replay."""
NUM_UPDATES, BATCH_SIZE = 64, 2048
LEARNING_RATE, CRITIC_LEARNING_RATE = 7e-4, 2e-3
CLIP_RANGE, CLIP_PROBABILITY, MAX_LOG_RATIO = 0.3, 0.05, 1.5
"""A round may change a probability by the share CLIP_RANGE, plus CLIP_PROBABILITY.

By the share alone, a good candidate that is unlikely would need dozens of rounds.
"""
ENTROPY_COEFFICIENT = 0.01

DrawScenarios = Callable[[int], Iterator[SampledScenario]]
"""Maps a first seed to scenarios."""


class Improver:
    """Trains a scorer from nothing. The pool plays the scenarios."""

    def __init__(self, draw_scenarios: DrawScenarios, pool: Executor) -> None:
        self._draw_scenarios = draw_scenarios
        self._pool = pool
        self.scorer = _make_first_scorer()
        critic_shape = replace(SHAPE, state_size=SHAPE.state_size + NUM_CRITIC_INPUTS)
        self._critic = StateValue(critic_shape, hidden_size=96)
        self._critic.of_candidate = self.scorer.of_candidate
        self._optimiser = torch.optim.Adam(self.scorer.parameters(), fused=True)
        self._critic_optimiser = torch.optim.Adam(
            self._critic.parameters(), CRITIC_LEARNING_RATE, fused=True
        )
        self._parts: dict[str, Any] = {
            "scorer": self.scorer,
            "critic": self._critic,
            "optimiser": self._optimiser,
            "critic_optimiser": self._critic_optimiser,
        }
        self._leads: dict[int, float] = {}
        """The seed of each scenario to replay -> the lead over the network there."""

    def state_dict(self) -> dict[str, Any]:
        """All that the next round depends on, as tensors and numbers."""
        states = {name: part.state_dict() for name, part in self._parts.items()}
        return states | {"leads": self._leads}

    def load_state_dict(self, states: dict[str, Any]) -> None:
        """Go on from a `state_dict`."""
        for name, part in self._parts.items():
            part.load_state_dict(states[name])
        self._leads = states["leads"]

    def standardise(self, first_seed: int) -> None:
        """Fit the scorer's inputs to the scenarios of a round, before the first one."""
        standardise(self.scorer, _join([each.decisions for each in self._collect(first_seed)]))
        self.scorer.of_state.gain[[name in IGNORED for name in STATE]] = 0.0

    def play_round(self, first_seed: int, progress: float) -> None:
        """Collect experience in the next NUM_NEW scenarios, and learn.

        `progress` rises from 0 to 1 in a training.
        """
        experiences = self._collect(first_seed)
        torch.manual_seed(first_seed)

        returns = [each.returns for each in experiences if each.returns is not None]
        for batch in _draw_batches(returns, GROUP_SIZE):
            errors = centre_groups(self._critic(batch)[:, 0]) - batch["target"]
            _descend(self._critic_optimiser, errors.square().mean())

        self._optimiser.param_groups[0]["lr"] = LEARNING_RATE * (1.01 - progress)
        entropy_coefficient = ENTROPY_COEFFICIENT * (1 - 0.7 * progress)
        for batch in _draw_batches([each.decisions for each in experiences], 1):
            _descend(self._optimiser, self._compute_loss(batch, entropy_coefficient))

    def _collect(self, first_seed: int) -> list[Experience]:
        seeds = [*self._draw_replayed(first_seed), *range(first_seed, first_seed + NUM_NEW)]
        networks = pickle.dumps((ScoringNetwork(SHAPE, self.scorer.arrays()), self._critic))
        play = partial(_play_scenario, self._draw_scenarios, networks, first_seed)

        collected = []
        for seed, pickled in zip(seeds, self._pool.map(play, seeds), strict=True):
            experiences = pickle.loads(pickled)  # noqa: S301  # from our own child process
            if experiences is not None:
                collected += experiences
                self._note_lead(seed, experiences)
        return collected

    def _note_lead(self, seed: int, experiences: Sequence[Experience]) -> None:
        before = self._leads.pop(seed, None)
        lead = 0.0
        for each in experiences:
            if before is None:
                of_prices = each.price_lead
            else:  # sampled actions do not measure it again
                of_prices = min(each.price_lead or before, LEAD_DECAY * before)
            lead = max(lead, each.heuristic_lead, of_prices)
        if lead > REPLAY_LEAD:
            self._leads[seed] = min(lead, MAX_LEAD)

    def _draw_replayed(self, first_seed: int) -> list[int]:
        """Draw the seeds of earlier scenarios, in proportion to the lead there."""
        seeds = list(self._leads)
        if len(seeds) <= NUM_REPLAYED:
            return seeds
        leads = np.array(list(self._leads.values()))
        rng = np.random.default_rng(first_seed)
        return rng.choice(seeds, NUM_REPLAYED, replace=False, p=leads / leads.sum()).tolist()

    def _compute_loss(self, batch: ObsTensors, entropy_coefficient: float) -> torch.Tensor:
        log_probabilities = self.scorer(batch).log_softmax(dim=1)
        log_ratios = log_probabilities - batch["log_probabilities"]
        log_ratios = log_ratios * batch["mask"]
        most = (CLIP_RANGE + CLIP_PROBABILITY / batch["log_probabilities"].exp()).log1p()
        most = most.clamp(max=MAX_LOG_RATIO)
        clipped = log_ratios.clamp(-most, most)
        gain = torch.minimum(log_ratios * batch["weights"], clipped * batch["weights"]).sum(dim=1)

        entropy = -(log_probabilities.exp() * log_probabilities).sum(dim=1)
        loss: torch.Tensor = -(gain + entropy_coefficient * entropy).mean()
        return loss


def _make_first_scorer() -> CandidateScorer:
    """A scorer that decides almost like the queue price, whatever its hidden layers say."""
    scorer = CandidateScorer(SHAPE)
    with torch.no_grad():
        scorer.output.weight *= 0.05
        scorer.output.bias[:] = np.log(FIRST_PRICE)
        scorer.output.bias[CANDIDATE["queue_regret"]] = np.log(FIRST_REGRET_PRICE)
    return scorer


def _play_scenario(
    draw_scenarios: DrawScenarios, networks: bytes, first_seed: int, seed: int
) -> bytes:
    """A scenario's experiences in the round whose new scenarios begin at `first_seed`.

    They are None if it is not played. Tensors cross as bytes, because torch would otherwise keep a
    file open for each.
    """
    network, critic = pickle.loads(networks)  # noqa: S301  # from the parent process
    problem = next(draw_scenarios(seed))
    rng = np.random.default_rng([first_seed, seed])  # a replayed scenario gets new episodes

    is_slow = bool(list_event_driven_features(problem.scenario))
    chance = (USUAL_STEPS_SLOW if is_slow else USUAL_STEPS) / problem.scenario.num_requests
    return pickle.dumps(explore(problem, network, critic, rng) if rng.random() < chance else None)


def _join(parts: Sequence[ObsTensors]) -> ObsTensors:
    return {name: torch.cat([part[name] for part in parts]) for name in parts[0]} if parts else {}


def _draw_batches(parts: Sequence[ObsTensors], group_size: int) -> Iterator[ObsTensors]:
    """NUM_UPDATES random batches, in which groups of adjacent rows stay together."""
    joined = _join(parts)
    if not joined or not len(joined["state"]):
        return
    num_groups = len(joined["state"]) // group_size
    for groups in torch.randint(num_groups, (NUM_UPDATES, BATCH_SIZE // group_size, 1)):
        rows = (group_size * groups + torch.arange(group_size)).flatten()
        yield {name: values[rows] for name, values in joined.items()}


def _descend(optimiser: torch.optim.Optimizer, loss: torch.Tensor) -> None:
    optimiser.zero_grad()
    loss.backward()  # type: ignore[no-untyped-call]  # torch does not type it
    torch.nn.utils.clip_grad_norm_(optimiser.param_groups[0]["params"], 1.0)
    optimiser.step()
