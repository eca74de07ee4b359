"""Evaluates policies during training, all on the same held-out simulated episodes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from drlctl.agents.heuristics.greedy import Greedy
from drlctl.agents.heuristics.pretrained import make_pretrained_policy
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.heuristics.tau_rules import TauControl
from drlctl.agents.policy import BatchPolicy
from drlctl.agents.tuning.episodes import play_episodes
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.owner_rules import OwnerRules
from drlctl.envs.features.encoder import Encoder, Features
from drlctl.envs.observation_batch import RawState
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.choose import choose_simulator
from drlctl.runtime.messages import Decision, TauSpec
from drlctl.runtime.profiling.profile import Profile

ActionSelector = Callable[[Features], NDArray[Any]]
"""A policy on batches: features of N requests -> actions [N].

With a training job, actions are [N, 2]: decision, index of tau.
"""

FIRST_SEED = 900_000
"""Seed of the first held-out episode.

Training may draw the same seeds from all 32-bit numbers, but this is unlikely and harmless.
"""
TIE = 0.0005
"""A smaller relative difference is shown as 0.0%, and counts as none."""


class HeldOut:
    """`num_episodes` simulated episodes, on which any number of policies can be evaluated."""

    def __init__(
        self,
        scenario: Scenario,
        profile: Profile,
        decisions: tuple[Decision, ...] | None,
        num_episodes: int,
        *,
        split: str = "validation",
        first_seed: int = FIRST_SEED,
        varied_share: float = 0.0,
    ) -> None:
        self.scenario = scenario
        self._profile = profile
        self._split = split
        self._sim = choose_simulator(scenario)(
            scenario,
            profile,
            num_episodes,
            split=split,
            decisions=decisions,
            expected_error=True,
            pool_size=num_episodes,
            varied_share=varied_share,
        )
        self.encoder = Encoder(self._sim.cost_model)
        self._rules = OwnerRules(self._sim.cost_model)
        self._seeds = np.arange(first_seed, first_seed + num_episodes)

    @property
    def cost_model(self) -> CostModel:
        """The cost model of the candidates."""
        return self._sim.cost_model

    def costs(self, choose: ActionSelector) -> NDArray[np.float64]:
        """Mean cost per request of each episode, [episodes].

        Wrong predictions count by their measured probability.

        The reward for a training job's progress is subtracted, which can make a cost negative.
        """
        return self._run(lambda raw: choose(self.encoder.encode(raw)), with_job=True)

    def evaluate_policy(
        self, policy: BatchPolicy, *, with_job: bool = True, tau: TauControl | None = None
    ) -> NDArray[np.float64]:
        """Return the policy's mean cost per request in each episode, [episodes].

        Args:
            policy: A policy whose decisions are among those of the simulator.
            with_job: Whether the reward for a training job's progress is subtracted.
            tau: How that job's tau is set. Without it, the job keeps its first tau.

        Raises:
            InvalidDecision: The policy has a decision that the simulator does not.
        """
        actions = np.array([self.cost_model.find(decision) for decision in policy.decisions])
        policy.reset(0)
        spec, rule = (None, None) if tau is None else tau
        if rule is None:
            return self._run(lambda raw: actions[policy.choose(raw)], with_job=with_job, tau=spec)

        rule.reset(0)
        job = self.cost_model.job
        assert job is not None, "a rule for tau needs a training job"

        def act_with_tau(raw: RawState) -> NDArray[Any]:
            chosen = actions[policy.choose(raw)]
            tau_rows = job.find_rows(rule.choose_taus(raw))
            return np.stack([chosen, tau_rows], axis=1)

        return self._run(act_with_tau, with_job=with_job, tau=spec)

    def _run(
        self, act: Callable[[RawState], NDArray[Any]], *, with_job: bool, tau: TauSpec | None = None
    ) -> NDArray[np.float64]:
        """Play all episodes with the actions of `act`, and return their mean costs per request."""

        def act_within_rules(raw: RawState) -> NDArray[Any]:
            chosen, *tau_rows = np.atleast_2d(act(raw).T)
            return np.stack([self._rules.enforce(raw, chosen), *tau_rows])

        return play_episodes(self._sim, self._seeds, act_within_rules, with_job=with_job, tau=tau)

    def make_varied(self) -> HeldOut:
        """As many new episodes, all with other links and loads than the scenario's."""
        first_seed = int(self._seeds[-1]) + 1
        decisions = self.cost_model.decisions
        return HeldOut(
            self.scenario,
            self._profile,
            decisions,
            len(self._seeds),
            split=self._split,
            first_seed=first_seed,
            varied_share=1,
        )

    def replace_first_tau(self, tau: int) -> HeldOut:
        """The same episodes with another initial tau of the training job."""
        fit = self.scenario.fit
        scenario = self.scenario.replace_fit(replace(fit, tau=replace(fit.tau, tau=tau)))
        first_seed = int(self._seeds[0])
        decisions = self.cost_model.decisions
        return HeldOut(
            scenario,
            self._profile,
            decisions,
            len(self._seeds),
            split=self._split,
            first_seed=first_seed,
        )


def is_clearly_less(costs: NDArray[np.float64], others: NDArray[np.float64]) -> bool:
    """Whether `costs` are significantly less than the costs `others` of the same episodes.

    The mean difference must exceed two standard errors, and must not round to 0.0%.
    """
    savings = others - costs
    if len(savings) <= 1:
        return False
    sampling_error = 2 * savings.std(ddof=1) / np.sqrt(len(savings))
    return bool(savings.mean() > max(sampling_error, TIE * abs(others.mean())))


def evaluate_fixed_taus(held_out: HeldOut) -> dict[int, float]:
    """Tau -> mean cost of the queue price if all rounds have it; empty without a training job."""
    job = held_out.cost_model.job
    if job is None:
        return {}

    heuristic = QueuePrice(held_out.cost_model)
    return {
        tau: float(held_out.replace_first_tau(tau).evaluate_policy(heuristic).mean())
        for tau in job.taus
    }


def evaluate_references(held_out: HeldOut) -> dict[str, float]:
    """Mean cost per request on the held-out episodes.

    The policies are greedy, the queue price and the pretrained policy. With a training job, they
    keep its initial tau.
    """
    model = held_out.cost_model
    policies: list[BatchPolicy] = [Greedy(model), QueuePrice(model), make_pretrained_policy(model)]
    return {policy.name: float(held_out.evaluate_policy(policy).mean()) for policy in policies}
