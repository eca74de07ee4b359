"""The explanation of one decision for the live page: the candidate decisions with their predictions, and the outcome.

A device reports no predictions, so the controller computes them again from two parts of a request:
    origin    the observation, and the reason why the policy or a rule decided
    basis     the policy, and the speeds and the drift of the device
Drift means that measured times differ from those that the policy expects.  If it is large, the queue price decides: a rule that counts
a request's cost and the delay of later ones.  Only the reasons "policy" and "drift" get candidates.
A policy may have a chooser: a rule, class or agent that decides in place of its network.  The queue price then ranks the candidates.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
import numpy as np

from drlctl.agents.learned.policy import BundlePolicy
from drlctl.controller.history import DecisionBasis, Request
from drlctl.controller.page.snapshot import DecisionText, RequestRow, describe_choice, describe_decider, make_row
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.cost.speeds import fit_to_speeds
from drlctl.envs.observation_batch import RawState
from drlctl.policy.model_policy import ModelPolicy
from drlctl.runtime.messages import PATH, TIERS, Decision, DecisionOrigin, Observation

NUM_BEST = 4


class Candidate(msgspec.Struct, frozen=True, kw_only=True):
    """Predictions for one decision."""

    choice: DecisionText
    is_chosen: bool
    parts_s: list[float]
    """Predicted seconds on device, uplink, edge, wan and cloud."""
    latency_s: float
    accuracy: float
    cost: float
    later_cost: float
    """Price of the time that later requests wait because of it."""
    preference: float | None
    """Softmax of the network's scores; None if no network answered."""


class Explanation(msgspec.Struct, frozen=True, kw_only=True):
    """One request in full."""

    request: RequestRow
    decider: str
    deadline_s: float
    parts_s: tuple[float, ...]
    """Measured seconds of each part of the path.  A request without an answer has only the parts that the device knows."""
    observation: Observation | None
    candidates: list[Candidate]
    """The best ones, the best of each tier, and the chosen one."""


def explain(request: Request, policies: Mapping[str, ModelPolicy]) -> Explanation:
    """Compute again what the policy computed for this request.  Any thread may call it."""
    origin = request.origin
    candidates = []
    if origin is not None and request.basis is not None and origin.reason in ("policy", "drift"):
        with np.errstate(all="ignore"):
            candidates = _list_candidates(origin, request.basis, request.ended.decision)
    return Explanation(
        request=make_row(request, policies),
        decider=describe_decider(request),
        deadline_s=request.ended.deadline_s,
        parts_s=request.ended.parts_s,
        observation=origin.observation if origin is not None else None,
        candidates=candidates,
    )


def _fit_cost_model(origin: DecisionOrigin, basis: DecisionBasis, taken: Decision | None) -> CostModel:
    """The cost model of the candidates, with the device's speeds.  If a chooser took a decision outside of it, that one is added."""
    model = basis.policy.bundle.manifest.cost_model
    if taken is not None and taken.to_candidate() not in model and taken.to_candidate() in basis.policy.cost_model:
        model = basis.policy.cost_model.restrict([*model.decisions, taken.to_candidate()])
    model = fit_to_speeds(model, basis.speeds)
    if origin.reason != "drift":
        return model
    ratios = {drift.part: drift.ratio for drift in basis.drift if drift.model == model.model}
    return model.slowed({tier: ratios.get(tier, 1.0) for tier in TIERS})


def _list_candidates(origin: DecisionOrigin, basis: DecisionBasis, taken: Decision | None) -> list[Candidate]:
    model = _fit_cost_model(origin, basis, taken)
    raw = RawState.from_observation(origin.observation)
    predictor = Predictor(model)
    predicted = predictor.predict(raw)
    with_queues = predictor.compute_queue_cost(predictor.run(raw))[:, 0]
    # Candidates are ranked by the queue price, unless a network decided: then by its scores.
    scores = -with_queues
    preferences = None
    if origin.reason == "policy" and not basis.policy.chooser:
        scores = BundlePolicy(basis.policy.bundle.replace_cost_model(model)).compute_scores(origin.observation)
        weights = np.exp(scores - scores.max())
        preferences = weights / weights.sum()
    # `lexsort` sorts by its last key first, so the queue price only breaks ties.
    ranked = [index for index in np.lexsort((with_queues, -scores)).tolist() if predicted.allowed[0, index]]
    # Place, such as "edge" -> its best candidate.  Better ones come later and overwrite the others.
    best_of = {describe_choice(model.decisions[index], model).place: index for index in reversed(ranked)}
    chosen = model.find(taken) if taken is not None and taken.to_candidate() in model else None
    shown = {*ranked[:NUM_BEST], *map(best_of.get, ("device", "edge", "cloud")), chosen}
    errors = model.mean("expected_error")
    return [
        Candidate(
            choice=describe_choice(model.decisions[index], model),
            is_chosen=index == chosen,
            parts_s=[float(getattr(predicted, f"{part}_s")[0, index]) for part in PATH],
            latency_s=float(predicted.latency_s[0, index]),
            accuracy=1 - float(errors[index]),
            cost=float(predicted.cost[0, index]),
            later_cost=float(with_queues[index] - predicted.cost[0, index]),
            preference=float(preferences[index]) if preferences is not None else None,
        )
        for index in ranked
        if index in shown
    ]
