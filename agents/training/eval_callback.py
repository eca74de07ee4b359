"""A callback that evaluates the policy, logs the learning curve and saves the best network.

The queue price is the reference in the curve. The saved result is a bundle: weights and a manifest.
If the scenario has a federated training job, the bundle has a second network, which chooses that
job's local steps per round (tau).
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray
from stable_baselines3.common.callbacks import BaseCallback

from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.learned.bundle import VARIED, Bundle, BundleManifest, load_bundle, save_bundle
from drlctl.agents.learned.network import Float32, ScoringNetwork, Weights
from drlctl.agents.training.algorithms import get_scorer
from drlctl.agents.training.checkpoints import save_agent
from drlctl.agents.training.folder import CHECKPOINT_NAME, CurvePoint, TrainingFolder
from drlctl.agents.tuning.held_out import ActionSelector, HeldOut
from drlctl.envs.features.encoder import Features
from drlctl.runtime.host.progress import Progress


class TrainingPhase(NamedTuple):
    """The training of one of a bundle's two networks: that for requests, or that for tau."""

    prefix: str
    """Prefix of this network's tensors in the bundle."""
    others: dict[str, Float32]
    """The tensors of the bundle's other network."""
    num_steps: int
    checkpoint: str = CHECKPOINT_NAME
    first_step: int = 0
    """Steps of the run before this phase."""


class _Episodes(NamedTuple):
    """Held-out episodes of one kind: the scenario's, or varied ones with other links and loads."""

    suffix: str
    """Suffix of the names of the scores on these episodes."""
    held_out: HeldOut
    share: float
    """Share of this kind among the episodes of the training."""


class EvalCallback(BaseCallback):
    """A stable-baselines3 callback. `best` is the cheapest bundle so far.

    Episodes of the scenario and varied ones are weighted as in training, each relative to the queue
    price's cost.
    """

    def __init__(
        self,
        held_out: HeldOut,
        manifest: BundleManifest,
        folder: TrainingFolder,
        phase: TrainingPhase,
        *,
        num_evaluations: int,
        progress: Progress,
    ) -> None:
        """`manifest.scores` holds the scores of the reference policies."""
        super().__init__()
        self._manifest = manifest
        self.features = manifest.features
        self._folder = folder
        self._progress = progress
        self._num_evaluations = num_evaluations
        share = held_out.scenario.training.varied_share
        self._episodes = [_Episodes("", held_out, 1 - share)]
        if share:
            self._episodes.append(_Episodes(VARIED, held_out.make_varied(), share))
        self._heuristic_costs = [
            each.held_out.evaluate_policy(QueuePrice(held_out.cost_model))
            for each in self._episodes
        ]

        self.curve: list[CurvePoint] = []
        self.best: Bundle | None = None
        self.seconds = 0.0
        self._started_at_s = 0.0
        self.begin(phase)

    def begin(self, phase: TrainingPhase) -> None:
        """Start another phase. `best` stays until a bundle has less cost."""
        self.phase = phase
        steps = np.linspace(0, phase.num_steps, self._num_evaluations + 1)
        self._due = [int(step) for step in steps if step >= 1]
        """Steps of this phase at which an evaluation is still due."""
        if phase.prefix:  # the phase for tau: its first update imitates a rule, and may be its best
            self._due.insert(0, 1)

    def resume(self, timesteps: int) -> None:
        """Continue from the run folder, whose checkpoint has done `timesteps` of this phase.

        Raises InvalidBundle when the folder's bundle is corrupt or was trained for another action
        set or version of the model.
        """
        self.load()
        self.curve = self._folder.rewind_curve(self.phase.first_step + timesteps)
        self.seconds = self.curve[-1].seconds if self.curve else 0.0
        self._due = [due for due in self._due if due > timesteps]

    def load(self) -> Bundle:
        """Load the run folder's bundle as `best`.

        Raises InvalidBundle if it is corrupt, or for another action set, version or taus.
        """
        self.best = load_bundle(self._folder.bundle_path)
        self.best.check_version(self._manifest.cost_model.model_version)
        self.best.check_action_set(self._manifest.action_set_digest)
        self.best.check_taus(self._manifest.cost_model.job)
        return self.best

    def compute_relative_cost(self, weights: Weights) -> float:
        """The cost of a network for requests, in the measure by which the best bundle is chosen."""
        choose = make_action_selector(ScoringNetwork(*weights))
        return self._weight_costs([each.held_out.costs(choose) for each in self._episodes])

    def _on_training_start(self) -> None:
        if not self.curve:
            self._show(self._evaluate())
        self._started_at_s = time.perf_counter()

    def _on_step(self) -> bool:
        return True

    def _on_rollout_start(self) -> None:
        # By now the network has been updated with all steps so far.
        if self._due and self.num_timesteps >= self._due[0]:
            self._evaluate_and_save()

    def _on_training_end(self) -> None:
        if self._due:
            self._evaluate_and_save()

    def _evaluate_and_save(self) -> None:
        self.seconds += time.perf_counter() - self._started_at_s
        self._due = [due for due in self._due if due > self.num_timesteps]
        point = self._evaluate()
        with self._folder.replace_checkpoint(self.phase.checkpoint) as path:
            save_agent(self.model, self.features, path)
        self._show(point)
        self._started_at_s = time.perf_counter()

    def _show(self, point: CurvePoint) -> None:
        self.logger.record("evaluation/learned_cost", point.learned_cost)
        self.logger.record("evaluation/heuristic_cost", point.heuristic_cost)
        self.logger.dump(point.timesteps)

        text = (
            f"{point.timesteps} decisions: cost {point.learned_cost:.4f}, queue price"
            f" {point.heuristic_cost:.4f}"
        )
        share = min(1.0, point.timesteps / self._manifest.provenance.timesteps)
        if 0 < share < 1:
            text += f"; about {self.seconds * (1 / share - 1):.0f} s of learning left"
        self._progress(text, share)

    def _evaluate(self) -> CurvePoint:
        """Evaluate the present network, save it if it is the best, and extend the curve."""
        learned = {
            self.phase.prefix + name: array
            for name, array in get_scorer(self.model).arrays().items()
        }
        bundle = Bundle(manifest=self._manifest, arrays=learned | self.phase.others)
        choose = make_action_selector(bundle.build_network(), bundle.build_tau_network())
        costs = [each.held_out.costs(choose) for each in self._episodes]

        is_best = self._beats_best(costs)
        if is_best:
            self.best = self._save(bundle, costs)

        point = CurvePoint(
            timesteps=self.phase.first_step + self.num_timesteps,
            seconds=round(self.seconds, 3),
            learned_cost=float(costs[0].mean()),
            heuristic_cost=self._manifest.scores["queue-price"],
            is_best=is_best,
        )
        self.curve.append(point)
        self._folder.append(point)
        return point

    def _beats_best(self, costs: Sequence[NDArray[np.float64]]) -> bool:
        if self.best is None:
            return True
        scores = self.best.manifest.scores
        best_costs = [scores.get(f"learned{each.suffix}", 0.0) for each in self._episodes]
        return self._weight_costs(costs) < self._weight_costs(best_costs)

    def _weight_costs(self, costs: Sequence[Any]) -> float:
        """Sum the costs on each kind of episodes by its share, relative to the queue price's."""
        total = 0.0
        for cost, each, heuristic in zip(costs, self._episodes, self._heuristic_costs, strict=True):
            unit = abs(heuristic.mean()) or 1.0  # avoids a division by zero
            total += np.mean(cost) * each.share / unit
        return float(total)

    def _save(self, bundle: Bundle, costs: Sequence[NDArray[np.float64]]) -> Bundle:
        """Save the bundle with its scores, and those of the queue price on the same episodes."""
        scores = dict(self._manifest.scores)
        for cost, each, heuristic in zip(costs, self._episodes, self._heuristic_costs, strict=True):
            scores[f"queue-price{each.suffix}"] = float(heuristic.mean())
            scores[f"learned{each.suffix}"] = float(cost.mean())

        scored = Bundle(manifest=replace(self._manifest, scores=scores), arrays=bundle.arrays)
        return save_bundle(scored, self._folder.bundle_path)


def make_action_selector(
    network: ScoringNetwork, tau_network: ScoringNetwork | None = None
) -> ActionSelector:
    """Make a function that picks the best-scoring decisions, and with `tau_network` also taus."""

    def choose(features: Features) -> NDArray[Any]:
        logits = network.compute_logits(features.state, features.candidates, features.mask)
        decisions: NDArray[Any] = logits.argmax(axis=1)
        if tau_network is None or features.taus is None or features.tau_mask is None:
            return decisions

        tau_logits = tau_network.compute_logits(features.state, features.taus, features.tau_mask)
        return np.stack([decisions, tau_logits.argmax(axis=1)], axis=1)

    return choose
