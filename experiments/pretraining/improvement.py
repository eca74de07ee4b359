"""PPO's clipped update of the scorer, on the experience of many scenarios at once.

About one scenario in a hundred traps the network in a local optimum, and one clipped update does
not free it. So each round also screens further scenarios, and replays those in which the queue
price has led most, until the network catches up.

Sources: Schulman et al., "Proximal policy optimization algorithms", arXiv 1707.06347.
Jiang et al., "Prioritized level replay", ICML 2021.
"""

from __future__ import annotations

import pickle
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor
from functools import partial

import numpy as np
import torch
from msgspec.structs import replace

from drlctl.agents.learned.network import ScoringNetwork
from drlctl.agents.training.scoring import CandidateScorer, ObsTensors, StateValue
from drlctl.experiments.pretraining.experience import (
    GROUP_SIZE,
    NUM_CRITIC_INPUTS,
    Experience,
    centre_groups,
    compete_with_heuristic,
    explore,
)
from drlctl.experiments.pretraining.scenarios import SampledScenario

SCENARIOS_PER_ROUND, NUM_EXPLORED, NUM_REPLAYED = 56, 20, 6
"""Each round draws so many new scenarios.

It explores some of them, only screens the others, and replays a few earlier ones.
"""
REPLAY_LEAD = 0.04
"""A scenario is replayed while the queue price leads by more than this share of the cost."""
NUM_KEPT = 64
"""Each round learns from so many of the latest experiences."""
NUM_UPDATES, BATCH_SIZE = 60, 2048
LEARNING_RATE, CRITIC_LEARNING_RATE = 5e-4, 2e-3
CLIP_RANGE, MAX_RATIO = 0.3, 4.0
"""MAX_RATIO also limits the loss of a bad candidate that has become likely.

Source: Ye et al., dual-clip PPO, AAAI 2020.
"""
ENTROPY_COEFFICIENT = 0.01

DrawScenarios = Callable[[int], Iterator[SampledScenario]]
"""Maps a first seed to scenarios."""


class Improver:
    """Improves a scorer in place. The pool plays the scenarios."""

    def __init__(
        self, scorer: CandidateScorer, draw_scenarios: DrawScenarios, pool: Executor
    ) -> None:
        self._scorer = scorer
        self._draw_scenarios = draw_scenarios
        self._pool = pool
        self.critic = StateValue(
            replace(scorer.shape, state_size=scorer.shape.state_size + NUM_CRITIC_INPUTS),
            hidden_size=96,
        )
        self.critic.of_candidate = scorer.of_candidate
        self._optimiser = torch.optim.Adam(scorer.parameters(), fused=True)
        self._critic_optimiser = torch.optim.Adam(
            self.critic.parameters(), CRITIC_LEARNING_RATE, fused=True
        )
        self._recent: deque[Experience] = deque(maxlen=NUM_KEPT)
        self._heuristic_leads: dict[int, float] = {}
        """The seed of each scenario to replay -> the queue price's lead there."""
        self._rng = np.random.default_rng(0)
        self.num_steps = 0

    def play_round(self, first_seed: int, progress: float) -> None:
        """Collect experience in the next SCENARIOS_PER_ROUND scenarios, and learn.

        `progress` rises from 0 to 1 in a training.
        """
        self._collect(first_seed)

        returns = [each.returns for each in self._recent if each.returns is not None]
        for batch in _draw_batches(returns, GROUP_SIZE):
            errors = centre_groups(self.critic(batch)[:, 0]) - batch["target"]
            _descend(self._critic_optimiser, errors.square().mean())

        warmth = len(self._recent) / NUM_KEPT
        self._optimiser.param_groups[0]["lr"] = LEARNING_RATE * warmth * (1.02 - progress)
        entropy_coefficient = ENTROPY_COEFFICIENT * (1 - 0.7 * progress)
        for batch in _draw_batches([each.decisions for each in self._recent], 1):
            _descend(self._optimiser, self._compute_loss(batch, entropy_coefficient))

    def _collect(self, first_seed: int) -> None:
        seeds = [*range(first_seed, first_seed + SCENARIOS_PER_ROUND), *self._draw_replayed()]
        explored = range(first_seed, first_seed + NUM_EXPLORED)
        networks = pickle.dumps(
            (ScoringNetwork(self._scorer.shape, self._scorer.arrays()), self.critic)
        )
        play = partial(_play_scenario, self._draw_scenarios, networks, explored)

        for seed, pickled in zip(seeds, self._pool.map(play, seeds), strict=True):
            experiences = pickle.loads(pickled)  # noqa: S301  # from our own child process
            self._recent.extend(experiences)
            self.num_steps += sum(each.num_steps for each in experiences)

            self._heuristic_leads[seed] = max(
                (each.heuristic_lead for each in experiences), default=0.0
            )
            if self._heuristic_leads[seed] <= REPLAY_LEAD:
                del self._heuristic_leads[seed]

    def _draw_replayed(self) -> list[int]:
        """Draw the seeds of earlier scenarios, in proportion to the queue price's lead there."""
        seeds = list(self._heuristic_leads)
        if len(seeds) <= NUM_REPLAYED:
            return seeds
        leads = np.array(list(self._heuristic_leads.values()))
        chosen = self._rng.choice(seeds, NUM_REPLAYED, replace=False, p=leads / leads.sum())
        return [int(seed) for seed in chosen]

    def _compute_loss(self, batch: ObsTensors, entropy_coefficient: float) -> torch.Tensor:
        log_probabilities = self._scorer(batch).log_softmax(dim=1)
        log_ratios = log_probabilities - batch["log_probabilities"]
        ratios = log_ratios.clamp(max=np.log(MAX_RATIO)).exp() * batch["mask"]
        clipped = ratios.clamp(1 / (1 + CLIP_RANGE), 1 + CLIP_RANGE)
        gain = torch.minimum(ratios * batch["weights"], clipped * batch["weights"]).sum(dim=1)

        entropy = -(log_probabilities.exp() * log_probabilities).sum(dim=1)
        loss: torch.Tensor = -(gain + entropy_coefficient * entropy).mean()
        return loss


def _play_scenario(
    draw_scenarios: DrawScenarios, networks: bytes, explored: range, seed: int
) -> bytes:
    """A scenario's experiences.

    Tensors cross as bytes, because torch would otherwise keep a file open for each.
    """
    network, critic = pickle.loads(networks)  # noqa: S301  # from the parent process
    problem = next(draw_scenarios(seed))
    rng = np.random.default_rng([explored.start, seed])  # a replayed scenario gets new episodes
    experiences = (
        explore(problem, network, critic, rng)
        if seed in explored
        else [compete_with_heuristic(problem, network, rng)]
    )
    return pickle.dumps(list(filter(None, experiences)))


def _draw_batches(parts: Sequence[ObsTensors], group_size: int) -> Iterator[ObsTensors]:
    """NUM_UPDATES random batches, in which groups of adjacent rows stay together."""
    joined = {name: torch.cat([part[name] for part in parts]) for name in parts[0]} if parts else {}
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
