"""The explanation of one decision: its candidates with their predictions, the policy's preference, and the outcome."""

from __future__ import annotations

import msgspec
import numpy as np

from drlctl.agents.heuristics.generalist import Generalist
from drlctl.agents.learned.network import MASKED_LOGIT
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.observation_batch import FloatArray, RawState
from drlctl.runtime.messages import PATH, Decision, DecisionOrigin, Observation
from drlctl.serving.controller.history import DecisionBasis, Request
from drlctl.serving.controller.page.snapshot import DecisionText, RequestRow, choice_of, decider_of, row_of

NUM_BEST = 4


class Candidate(msgspec.Struct, frozen=True, kw_only=True):
    """Predictions for one decision."""

    choice: DecisionText
    is_chosen: bool
    parts_s: list[float]
    """On device, uplink, edge, wan and cloud."""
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
    """Measured.  A request without an answer has only those that the device knows."""
    observation: Observation | None
    candidates: list[Candidate]
    """The best ones, the best of each tier, and the chosen one."""


def explain(request: Request, cost_model: CostModel) -> Explanation:
    """Compute again what the policy computed for this request.  Any thread may call it."""
    origin = request.origin
    candidates = []
    if origin is not None and request.basis is not None and origin.reason in ("policy", "drift"):
        with np.errstate(all="ignore"):
            candidates = _candidates(origin, request.basis, request.ended.decision)
    return Explanation(
        request=row_of(request, cost_model),
        decider=decider_of(request),
        deadline_s=request.ended.deadline_s,
        parts_s=request.ended.parts_s,
        observation=origin.observation if origin is not None else None,
        candidates=candidates,
    )


def _learned_scores(observation: Observation, basis: DecisionBasis, raw: RawState) -> FloatArray | None:
    """Scores of the cost model's decisions; None for a policy without any.  The policy is made anew, because another thread uses it."""
    if basis.loaded.bundle is not None:
        bundle = basis.loaded.bundle
        return BundlePolicy(bundle if basis.cost_model.speeds is None else bundle.fitted(basis.cost_model)).scores(observation)
    policy = getattr(basis.loaded.policy, "inner", None)
    if not isinstance(policy, Generalist):
        return None
    scores = np.full(basis.cost_model.num_decisions, MASKED_LOGIT)
    scores[[basis.cost_model.find(decision) for decision in policy.decisions]] = -Generalist(policy.cost_model).values(raw)[:, 0]
    return scores


def _candidates(origin: DecisionOrigin, basis: DecisionBasis, taken: Decision | None) -> list[Candidate]:
    model = basis.cost_model
    raw = RawState.from_observation(origin.observation)
    predictor = Predictor(model)
    predicted = predictor.predict(raw)
    with_queues = predictor.cost_with_queues(predictor.run(raw))[:, 0]
    scores = -with_queues
    preferences = None
    if origin.reason == "policy" and (learned := _learned_scores(origin.observation, basis, raw)) is not None:
        scores = learned
        preferences = np.exp(scores - scores.max()) / np.exp(scores - scores.max()).sum()
    ranked = [index for index in np.lexsort((with_queues, -scores)).tolist() if predicted.allowed[0, index]]
    best_of = {choice_of(model.decisions[index], model).place: index for index in reversed(ranked)}
    chosen = model.find(taken) if taken is not None and taken.candidate() in model else None
    shown = {*ranked[:NUM_BEST], *map(best_of.get, ("device", "edge", "cloud")), chosen}
    errors = model.mean("expected_error")
    return [
        Candidate(
            choice=choice_of(model.decisions[index], model),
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
