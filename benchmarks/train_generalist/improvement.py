"""PPO's clipped update of the scorer, on the experience of many worlds at once.

Source: Schulman et al., "Proximal policy optimization algorithms", arXiv 1707.06347.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence

import numpy as np
import torch
from msgspec.structs import replace

from benchmarks.train_generalist.experience import (
    GROUP_SIZE,
    NUM_CRITIC_INPUTS,
    Experience,
    centre_groups,
    compete_with_rule,
    sample_actions,
    vary_prices,
)
from benchmarks.train_generalist.worlds import World
from drlctl.agents.learned.network import ScoringNetwork
from drlctl.agents.training.scoring import CandidateScorer, ObsTensors, StateValue
from drlctl.envs.simulation.supported import list_event_driven_features

WORLDS_PER_ROUND, NUM_KEPT = 12, 48
"""Each round plays so many new worlds, and learns from the latest NUM_KEPT."""
NUM_UPDATES, BATCH_SIZE = 40, 2048
LEARNING_RATE, CRITIC_LEARNING_RATE = 1e-3, 2e-3
CLIP_RANGE, MAX_RATIO = 0.3, 4.0
"""MAX_RATIO also limits the loss of a bad candidate that has become likely. Source: Ye et al., dual-clip PPO, AAAI 2020."""
ENTROPY_COEFFICIENT = 0.01
LARGE_FLEET = 4
"""In a fleet of at least this size, actions are not sampled."""
VARIED_FLEET_SHARE, VARIED_SHARE = 0.7, 0.15
"""The shares of those fleets, and of the other worlds, that are explored with varied prices."""
SLOW_SHARE = 0.3
"""The share of the event-driven worlds that are played. Each takes as long as ten others."""


class Improver:
    """Improves a scorer in place."""

    def __init__(self, scorer: CandidateScorer, rng: np.random.Generator) -> None:
        self._scorer = scorer
        self._rng = rng
        self.critic = StateValue(replace(scorer.shape, state_size=scorer.shape.state_size + NUM_CRITIC_INPUTS), hidden_size=96)
        self.critic.of_candidate = scorer.of_candidate
        self._optimiser = torch.optim.Adam(scorer.parameters(), fused=True)
        self._critic_optimiser = torch.optim.Adam(self.critic.parameters(), CRITIC_LEARNING_RATE, fused=True)
        self._recent: deque[Experience] = deque(maxlen=NUM_KEPT)
        self.num_steps = 0

    def play_round(self, worlds: Iterator[World], progress: float) -> None:
        """Collect new experience, and learn. `progress` rises from 0 to 1 in a training."""
        network = ScoringNetwork(self._scorer.shape, self._scorer.arrays())
        for _ in range(WORLDS_PER_ROUND):
            for experience in filter(None, self._explore(next(worlds), network)):
                self._recent.append(experience)
                self.num_steps += experience.num_steps

        for batch in _draw_batches([each.returns for each in self._recent if each.returns is not None], GROUP_SIZE):
            errors = centre_groups(self.critic(batch)[:, 0]) - batch["target"]
            _descend(self._critic_optimiser, errors.square().mean())

        warmth = len(self._recent) / NUM_KEPT
        self._optimiser.param_groups[0]["lr"] = LEARNING_RATE * warmth * (1.02 - progress)
        for batch in _draw_batches([each.decisions for each in self._recent], 1):
            _descend(self._optimiser, self._compute_loss(batch, ENTROPY_COEFFICIENT * (1 - 0.7 * progress)))

    def _explore(self, world: World, network: ScoringNetwork) -> Iterator[Experience | None]:
        rng = self._rng
        if list_event_driven_features(world.scenario):
            if rng.random() < SLOW_SHARE:
                yield vary_prices(world, network, rng)
            return

        if world.scenario.topology.num_devices >= LARGE_FLEET:
            yield vary_prices(world, network, rng) if rng.random() < VARIED_FLEET_SHARE else compete_with_rule(world, network, rng)
            return
        yield compete_with_rule(world, network, rng)
        yield vary_prices(world, network, rng) if rng.random() < VARIED_SHARE else sample_actions(world, network, self.critic, rng)

    def _compute_loss(self, batch: ObsTensors, entropy_coefficient: float) -> torch.Tensor:
        log_probabilities = self._scorer(batch).log_softmax(dim=1)
        ratios = (log_probabilities - batch["log_probabilities"]).clamp(max=np.log(MAX_RATIO)).exp() * batch["mask"]
        clipped = ratios.clamp(1 / (1 + CLIP_RANGE), 1 + CLIP_RANGE)
        gain = torch.minimum(ratios * batch["weights"], clipped * batch["weights"]).sum(dim=1)

        entropy = -(log_probabilities.exp() * log_probabilities).sum(dim=1)
        loss: torch.Tensor = -(gain + entropy_coefficient * entropy).mean()
        return loss


def _draw_batches(parts: Sequence[ObsTensors], group_size: int) -> Iterator[ObsTensors]:
    """NUM_UPDATES random batches, in which groups of adjacent rows stay together."""
    joined = {name: torch.cat([part[name] for part in parts]) for name in parts[0]} if parts else {}
    if not joined or not len(joined["state"]):
        return
    for groups in torch.randint(len(joined["state"]) // group_size, (NUM_UPDATES, BATCH_SIZE // group_size, 1)):
        rows = (group_size * groups + torch.arange(group_size)).flatten()
        yield {name: values[rows] for name, values in joined.items()}


def _descend(optimiser: torch.optim.Optimizer, loss: torch.Tensor) -> None:
    optimiser.zero_grad()
    loss.backward()  # type: ignore[no-untyped-call]  # torch does not type it
    torch.nn.utils.clip_grad_norm_(optimiser.param_groups[0]["params"], 1.0)
    optimiser.step()
