"""The dashboard's explanation of one request: its course, and the predictions for its decision.

A device reports no predictions, so the controller computes them again from two parts of a request:
    origin    the observation, and the reason why the policy or a heuristic decided
    basis     the policy, and the speeds and the drift of the device
Drift means that measured times differ from those that the policy expects. If it is large, the queue
price decides: a heuristic that counts a request's cost and the delay of later ones. A policy
may have a named policy: a heuristic, class or agent that decides in place of its network.

Late work is decided twice. The origin and the predictions belong to the second decision.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec
import numpy as np
from msgspec.structs import replace

from drlctl.agents.device.model_policy import ModelPolicy
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.controller.dashboard.snapshot import RequestRow, make_row
from drlctl.controller.dashboard.steps import Step, find_course, list_steps, measure_wait_s
from drlctl.controller.decision_text import (
    DecisionText,
    describe_choice,
    describe_decider,
    describe_reported,
)
from drlctl.controller.history import DecisionBasis, Request
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.cost.speeds import fit_to_speeds
from drlctl.envs.observation_batch import RawState
from drlctl.runtime.messages import (
    ANSWERED,
    PATH,
    TIERS,
    Decision,
    DecisionOrigin,
    Ended,
    Observation,
    Reason,
)
from drlctl.runtime.messages.feedback import MAX_AMOUNT, Course, DecisionReport
from drlctl.runtime.messages.telemetry import NO_PRICES

NUM_BEST = 4


class Candidate(msgspec.Struct, frozen=True, kw_only=True):
    """Predictions for one decision."""

    choice: DecisionText
    is_chosen: bool
    is_failover: bool
    """Whether the response came from it, in place of the chosen one."""
    is_masked: bool
    """Whether it needs an unreachable server or breaks a limit, which voids its predictions."""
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
    release: int
    """The number of its release; 0 if that is unknown."""
    decider: str
    """Who has taken its last decision, before any failover."""
    chosen: DecisionText | None
    """That decision; None if it had none."""
    steps: list[Step]
    parts_s: list[float]
    """Measured seconds before its last attempt, and on device, uplink, edge, wan and cloud."""
    observation: Observation | None
    candidates: list[Candidate]
    """The best ones, the best of each tier, and those that were taken, by rising `total`."""


def explain(request: Request, policies: Mapping[str, ModelPolicy]) -> Explanation:
    """Describe a request, and compute again what its policy computed. Any thread may call it."""
    origin = request.origin
    course = find_course(request)
    decider = "nobody"
    chosen = None
    candidates = []
    if course.decisions:
        taken = course.decisions[-1]
        policy_name = request.find_policy_name(taken.decision.model)
        decider = describe_decider(taken.decided_by, taken.reason, policy_name)
        chosen = describe_reported(
            taken.decision, policies, is_on_neighbour=request.has_seen_neighbour
        )
        if origin is not None and request.basis is not None:
            with np.errstate(all="ignore"):
                candidates = _list_candidates(
                    origin,
                    request.basis,
                    taken,
                    _find_failover(course),
                    is_on_neighbour=request.has_seen_neighbour,
                )

    return Explanation(
        request=make_row(request, policies),
        release=request.ended.release,
        decider=decider,
        chosen=chosen,
        steps=list_steps(request, policies),
        parts_s=_divide_latency(request.ended),
        observation=origin.observation if origin else None,
        candidates=candidates,
    )


def _find_failover(course: Course) -> Decision | None:
    """The decision of the failover that has answered, if one has."""
    answered = (each for each in course.attempts if each.is_failover and each.is_delivered)
    return next((each.decision for each in answered), None)


def _divide_latency(ended: Ended) -> list[float]:
    """The wait before the attempt that has answered, and that attempt's parts along the path."""
    if ended.status not in ANSWERED:
        return [ended.latency_s, *(0.0 for _ in PATH)]
    return [measure_wait_s(ended), ended.busy_s[0], *ended.parts_s[1:]]


def _fit_cost_model(basis: DecisionBasis, reason: Reason, taken: Sequence[Decision]) -> CostModel:
    """The cost model of the candidates, with the device's speeds.

    Decisions that were taken outside of the action set are added, if the policy knows their costs.
    """
    model = basis.policy.bundle.manifest.cost_model
    added = [each for each in taken if each not in model and each in basis.policy.cost_model]
    if added:
        model = basis.policy.cost_model.restrict([*model.decisions, *dict.fromkeys(added)])

    model = fit_to_speeds(model, basis.speeds)
    if reason != "drift":
        return model

    ratios = {drift.part: drift.ratio for drift in basis.drift if drift.model == model.model}
    return model.slowed({tier: ratios.get(tier, 1.0) for tier in TIERS})


def _list_candidates(
    origin: DecisionOrigin,
    basis: DecisionBasis,
    taken: DecisionReport,
    failover: Decision | None,
    *,
    is_on_neighbour: bool,
) -> list[Candidate]:
    if is_on_neighbour:  # the basis has that neighbour's own speed
        device, edge, cloud = origin.observation.nodes
        nodes = device, replace(edge, time_factor=1.0), cloud
        origin = replace(origin, observation=replace(origin.observation, nodes=nodes))

    chosen = taken.decision.to_candidate()
    failover = None if failover is None else failover.to_candidate()
    used = [chosen] if failover is None else [chosen, failover]
    model = _fit_cost_model(basis, taken.reason, used)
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
    if taken.reason == "policy" and not basis.policy.policy_spec:
        scores = BundlePolicy(basis.policy.bundle.replace_cost_model(model)).compute_scores(
            origin.observation
        )
        weights = np.exp(scores - scores.max())
        preferences = weights / weights.sum()

    ranked = totals.argsort().tolist()
    allowed = [index for index in ranked if predicted.allowed[0, index]]
    # Place, such as "edge" -> its best candidate. Better ones come later and overwrite the others.
    best_of = {
        describe_choice(model.decisions[index], model).place: index for index in reversed(allowed)
    }
    shown = {
        *allowed[:NUM_BEST],
        *map(best_of.get, TIERS),
        *(model.find(each) for each in used if each in model),
    }
    return [
        Candidate(
            choice=describe_choice(model.decisions[index], model, is_on_neighbour=is_on_neighbour),
            is_chosen=model.decisions[index] == chosen,
            is_failover=model.decisions[index] == failover,
            is_masked=not predicted.allowed[0, index],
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
