"""Decisions in words, for the dashboard."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from drlctl.envs.cost.model import CostModel
from drlctl.policy.model_policy import ModelPolicy
from drlctl.runtime.core.placement import describe_placement
from drlctl.runtime.messages import Decision


class DecisionText(msgspec.Struct, frozen=True):
    """A decision in words."""

    place: str
    """The tiers that compute."""
    detail: str


def describe_reported(
    decision: Decision | None, policies: Mapping[str, ModelPolicy]
) -> DecisionText:
    """A reported decision in words, with its model if there are several."""
    if decision is None:
        return DecisionText("no decision", "")
    policy = policies.get(decision.model)
    if policy is None or decision.exit >= len(policy.cost_model.exit_ends):
        return DecisionText(decision.model, decision.label())
    text = describe_choice(decision, policy.cost_model)
    if len(policies) == 1:
        return text
    return DecisionText(text.place, f"{decision.model}: {text.detail}")


def describe_choice(decision: Decision, cost_model: CostModel) -> DecisionText:
    """The tiers that compute, and the rest of the decision."""
    cuts = sorted({cut for cut in decision.cuts if 0 < cut < cost_model.exit_ends[decision.exit]})
    details = [decision.variant, *(f"partition point {cut}" for cut in cuts)]
    if len(cost_model.exit_ends) > 1:
        details.append(f"{'up to ' if decision.early_exit else ''}exit {decision.exit}")
    if decision.codec != "identity":
        details.append(decision.codec)
    if decision.first is not None:
        details.append(f"if {decision.first[0]} at exit {decision.first[1]} is unsure")
    return DecisionText(describe_placement(decision, cost_model.exit_ends), ", ".join(details))
