"""The dashboard's explanation of one decision: the candidates, their predictions and the outcome.

A device reports no predictions, so the controller computes them again from two parts of a request:
    origin    the observation, and the reason why the policy or a heuristic decided
    basis     the policy, and the speeds and the drift of the device
Drift means that measured times differ from those that the policy expects. If it is large, the queue
price decides: a heuristic that counts a request's cost and the delay of later ones. Only the
reasons "policy" and "drift" get candidates. A policy may have a named policy: a heuristic, class or
agent that decides in place of its network.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
import numpy as np
from msgspec.structs import replace

from drlctl.agents.learned.policy import BundlePolicy
from drlctl.controller.dashboard.snapshot import RequestRow, describe_decider, make_row
from drlctl.controller.decision_text import DecisionText, describe_choice
from drlctl.controller.history import DecisionBasis, Request
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.cost.speeds import fit_to_speeds
from drlctl.envs.observation_batch import RawState
from drlctl.policy.model_policy import ModelPolicy
from drlctl.runtime.messages import PATH, TIERS, Decision, DecisionOrigin, Observation
from drlctl.runtime.messages.feedback import MAX_AMOUNT
from drlctl.runtime.messages.telemetry import NO_PRICES

NUM_BEST = 4


class Candidate(msgspec.Struct, frozen=True, kw_only=True):
    """Predictions for one decision."""

    choice: DecisionText
    is_chosen: bool
    parts_s: list[float]
    """Predicted seconds on device, uplink, edge, wan and cloud."""
    latency_s: float
    accuracy: float
    has_labels: bool
    """False if the profile's reference is the full model, and `accuracy` the agreement with it."""
    cost: float
    """The cost of a response with this latency, which compares with a measured cost."""
    total: float
    """What the queue price minimises.

    It includes penalties for the risk of a miss, for SLO and budgets, and for delaying others.
    """
    preference: float | None
    """Softmax of the network's scores; None if no network answered."""


class Explanation(msgspec.Struct, frozen=True, kw_only=True):
    """One request in full."""

    request: RequestRow
    decider: str
    observation: Observation | None
    candidates: list[Candidate]
    """The best ones, the best of each tier, and the chosen one, by rising `total`."""


def explain(request: Request, policies: Mapping[str, ModelPolicy]) -> Explanation:
    """Compute again what the policy computed for this request. Any thread may call it."""
    origin = request.origin
    candidates = []
    if origin is not None and request.basis is not None and origin.reason in ("policy", "drift"):
        with np.errstate(all="ignore"):
            candidates = _list_candidates(origin, request.basis, request.ended.decision)

    return Explanation(
        request=make_row(request, policies),
        decider=describe_decider(request),
        observation=origin.observation if origin else None,
        candidates=candidates,
    )


def _fit_cost_model(
    origin: DecisionOrigin, basis: DecisionBasis, taken: Decision | None
) -> CostModel:
    """The cost model of the candidates, with the device's speeds.

    If a named policy took a decision outside of it, that one is added.
    """
    model = basis.policy.bundle.manifest.cost_model
    if (
        taken is not None
        and taken.to_candidate() not in model
        and taken.to_candidate() in basis.policy.cost_model
    ):
        model = basis.policy.cost_model.restrict([*model.decisions, taken.to_candidate()])

    model = fit_to_speeds(model, basis.speeds)
    if origin.reason != "drift":
        return model

    ratios = {drift.part: drift.ratio for drift in basis.drift if drift.model == model.model}
    return model.slowed({tier: ratios.get(tier, 1.0) for tier in TIERS})


def _list_candidates(
    origin: DecisionOrigin, basis: DecisionBasis, taken: Decision | None
) -> list[Candidate]:
    model = _fit_cost_model(origin, basis, taken)
    raw = RawState.from_observation(origin.observation)
    predictor = Predictor(model)
    predicted = predictor.predict(raw)
    totals = predictor.compute_queue_cost(predictor.run(raw))[:, 0]
    errors = model.mean("expected_error")

    # Policies treat a miss as a lost response that ends at the deadline, but a site delivers late
    # responses.
    relaxed = replace(origin.observation, prices=NO_PRICES, deadline_s=MAX_AMOUNT)
    costs = predictor.predict_one(relaxed).cost + model.objective.miss * predicted.miss[0]
    preferences = None
    if origin.reason == "policy" and not basis.policy.policy_spec:
        scores = BundlePolicy(basis.policy.bundle.replace_cost_model(model)).compute_scores(
            origin.observation
        )
        weights = np.exp(scores - scores.max())
        preferences = weights / weights.sum()

    ranked = [index for index in totals.argsort().tolist() if predicted.allowed[0, index]]
    # Place, such as "edge" -> its best candidate. Better ones come later and overwrite the others.
    best_of = {
        describe_choice(model.decisions[index], model).place: index for index in reversed(ranked)
    }
    chosen = model.find(taken) if taken is not None and taken.to_candidate() in model else None
    shown = {*ranked[:NUM_BEST], *map(best_of.get, ("device", "edge", "cloud")), chosen}
    return [
        Candidate(
            choice=describe_choice(model.decisions[index], model),
            is_chosen=index == chosen,
            parts_s=[float(getattr(predicted, f"{part}_s")[0, index]) for part in PATH],
            latency_s=float(predicted.latency_s[0, index]),
            accuracy=1 - float(errors[index]),
            has_labels=all(errors),
            cost=float(costs[index]),
            total=float(totals[index]),
            preference=float(preferences[index]) if preferences is not None else None,
        )
        for index in ranked
        if index in shown
    ]
