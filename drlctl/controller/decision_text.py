"""Decisions in words, for the dashboard."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from drlctl.agents.device.model_policy import PRETRAINED, TRAINED, ModelPolicy
from drlctl.envs.cost.model import CostModel
from drlctl.runtime.core.placement import describe_placement
from drlctl.runtime.messages import DecidedBy, Decision, Reason

STAND_INS: dict[Reason, str] = {
    "drift": "the queue-price heuristic (drift)",
    "no_decision": "the fallback (the policy failed)",
    "bad_decision": "the fallback (the policy's choice was not allowed)",
    "late_decision": "the fallback (the policy was too slow)",
    "no_policy": "the fallback (no policy)",
    "peer_lost": "failover (server lost)",
    "overdue": "failover (response overdue)",
    "refused": "failover (refused)",
}
"""Who decides in place of a policy, for each reason."""


class DecisionText(msgspec.Struct, frozen=True):
    """A decision in words."""

    place: str
    """The tiers that compute."""
    detail: str


def describe_decider(decided_by: DecidedBy, reason: Reason, policy_name: str) -> str:
    """The policy, heuristic or client that has taken a decision. The name may be unknown."""
    if decided_by in ("client", "controller"):
        return "the client"
    if decided_by == "nobody":
        return "nobody"
    if decided_by == "fallback":
        return STAND_INS.get(reason, "the fallback")

    titles = {PRETRAINED: "the pretrained policy", TRAINED: "the trained agent"}
    return titles.get(policy_name, f"the policy {policy_name}".strip())


def describe_reported(
    decision: Decision | None, policies: Mapping[str, ModelPolicy], *, is_on_neighbour: bool = False
) -> DecisionText:
    """A reported decision in words, with its model if there are several."""
    if decision is None:
        return DecisionText("no decision", "")
    policy = policies.get(decision.model)
    if policy is None or decision.exit >= len(policy.cost_model.exit_ends):
        return DecisionText(decision.model, decision.label())
    text = describe_choice(decision, policy.cost_model, is_on_neighbour=is_on_neighbour)
    if len(policies) == 1:
        return text
    return DecisionText(text.place, f"{decision.model}: {text.detail}")


def describe_choice(
    decision: Decision, cost_model: CostModel, *, is_on_neighbour: bool = False
) -> DecisionText:
    """The tiers that compute, and the rest of the decision."""
    cuts = sorted({cut for cut in decision.cuts if 0 < cut < cost_model.exit_ends[decision.exit]})
    details = [decision.variant, *(f"partition point {cut}" for cut in cuts)]
    if len(cost_model.exit_ends) > 1:
        details.append(f"{'up to ' if decision.early_exit else ''}exit {decision.exit}")
    if decision.codec != "identity":
        details.append(decision.codec)
    if decision.first is not None:
        details.append(f"if {decision.first[0]} at exit {decision.first[1]} is unsure")
    place = describe_placement(decision, cost_model.exit_ends, is_on_neighbour=is_on_neighbour)
    return DecisionText(place, ", ".join(details))
