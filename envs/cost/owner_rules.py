"""Enforces the owner's rules in episodes.

A forbidden decision is replaced by its substitute, the nearest allowed action.

The rules are a request's limits on privacy and on losses, and the contract of graceful degradation
(rules 2 to 4 in action_mask.py). An unreachable tier breaks none of them, so the device gets such a
decision, and fails over.

The substitute does not depend on any cost. So a policy cannot have a heuristic decide for it by
choosing forbidden decisions.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from drlctl.envs.cost.action_set import build_action_set_costs
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.cost.timeline import BoolArray
from drlctl.envs.observation_batch import RawState
from drlctl.envs.scenario import Scenario
from drlctl.runtime.messages import Decision, Observation
from drlctl.runtime.messages.common import LossLevel
from drlctl.runtime.profiling.profile import Profile

NOT_DEGRADED = -1.0
TECHNIQUES = ("variant", "exit", "early_exit", "codec", "first")
"""The fields of a decision that can change its prediction."""


class OwnerRules:
    """The rules for policies that choose among D decisions.

    Use one instance per thread, because the predictor reuses its buffers.

    Args:
        actions: The K actions. They are the substitutes, and degradation is necessary if none of
            the more accurate ones suffices.
        choices: The D decisions, which include the actions. By default they are only those.
    """

    def __init__(self, actions: CostModel, choices: CostModel | None = None) -> None:
        self.choices = choices = choices or actions
        self._predictor = Predictor(actions)
        self._actions = np.array([choices.find(decision) for decision in actions.decisions])
        """[K] the index of each action among the choices."""
        self._loss_levels = np.array(
            choices.loss_levels or [LossLevel.EXACT] * choices.num_decisions
        )
        self._degradation = np.where(
            self._loss_levels == LossLevel.DEGRADED, choices.mean("expected_error"), NOT_DEGRADED
        )
        """[D] the expected error of each degraded decision, and NOT_DEGRADED for the others."""
        self._ranks = self._rank_substitutes()

    def enforce(
        self, raw: RawState, chosen: NDArray[np.int64], mask: BoolArray | None = None
    ) -> NDArray[np.int64]:
        """Replace each forbidden decision by its substitute.

        If no action is allowed, the decision stays, and the device refuses it.

        Args:
            raw: The observations of N requests.
            chosen: The index of each request's decision, [N].
            mask: Decisions that are known to be allowed, bool [N, D]. It only saves time.

        Returns:
            The indices of the decisions to carry out, [N].
        """
        exceeds_limit = self._find_beyond_limits(raw, chosen)
        degradation = self._degradation[chosen]
        is_suspect = exceeds_limit | (degradation > NOT_DEGRADED)
        if mask is not None:
            is_suspect &= ~mask[np.arange(len(chosen)), chosen]
        if not is_suspect.any():
            return chosen

        allowed = self._predictor.find_allowed(raw)
        allowed_degradation = np.where(allowed, self._degradation[self._actions], NOT_DEGRADED)
        is_needlessly_degraded = degradation > allowed_degradation.max(axis=1)
        is_forbidden = is_suspect & (exceeds_limit | is_needlessly_degraded)

        nearest = np.where(allowed, self._ranks[chosen], np.inf).argmin(axis=1)
        substitutes = self._actions[nearest]
        return np.where(is_forbidden & allowed.any(axis=1), substitutes, chosen)

    def enforce_one(self, observation: Observation, decision: Decision) -> Decision:
        """The decision, or its substitute with the same tau, route and pin.

        Raises InvalidDecision unless it is one of the choices.
        """
        raw = RawState.from_observation(observation)
        (index,) = self.enforce(raw, np.array([self.choices.find(decision)]))
        allowed = self.choices.decisions[index]
        return replace(allowed, tau=decision.tau, route=decision.route, pin=decision.pin)

    def _find_beyond_limits(self, raw: RawState, chosen: NDArray[np.int64]) -> BoolArray:
        """Find the decisions that reveal or lose more than their requests accept, bool [N]."""
        is_beyond = np.zeros(len(chosen), np.bool_)
        if raw.max_similarity is not None:
            is_beyond |= self.choices.known_similarity[chosen] > raw.max_similarity
        if raw.max_loss is not None:
            is_beyond |= self._loss_levels[chosen] > raw.max_loss
        return is_beyond

    def _rank_substitutes(self) -> NDArray[np.int64]:
        """Rank each action as the substitute of each decision, [D, K]. The nearest has rank 0.

        A substitute is no more degraded if possible. It then has the nearest partition points, the
        fewest other techniques, and the nearest error.
        """
        decisions = self.choices.decisions
        ends = np.array([[self.choices.exit_ends[decision.exit]] for decision in decisions])
        cuts = np.array([decision.cuts for decision in decisions])
        # The tier that finishes does so with any exit.
        cuts = np.where(cuts == ends, self.choices.exit_ends[-1], cuts)
        techniques = np.array(
            [[str(getattr(decision, name)) for name in TECHNIQUES] for decision in decisions]
        )
        errors = self.choices.mean("expected_error")

        is_more_degraded = self._degradation[self._actions] > self._degradation[:, None]
        cut_distance = np.abs(cuts[self._actions] - cuts[:, None]).sum(axis=2)
        num_changes = (techniques[self._actions] != techniques[:, None]).sum(axis=2)
        error_distance = np.abs(errors[self._actions] - errors[:, None])

        # The last key counts most.
        order = np.lexsort((error_distance, num_changes, cut_distance, is_more_degraded))
        return order.argsort(axis=1)


def build_owner_rules(
    scenario: Scenario, profile: Profile, decisions: Sequence[Decision] | None = None
) -> OwnerRules:
    """Build the rules on the scenario's action set, for a policy that chooses among `decisions`.

    By default, the policy chooses among all allowed decisions. `choices` of the result begins with
    `decisions`. Raises like `build_cost_model`.
    """
    actions = build_action_set_costs(scenario, profile)
    choices = None
    if decisions is not None:
        other_actions = [each for each in actions.decisions if each not in decisions]
        choices = (*decisions, *other_actions)
    return OwnerRules(actions, build_cost_model(profile, scenario, choices))
