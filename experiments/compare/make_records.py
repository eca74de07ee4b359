"""Convert an episode to records: each outcome with its request, its cost and its predicted latency.

A `choice` is the decision that a policy took in this process, with its observation and its
computing time. A request has none if its device decided. The outcome names the decision that was
carried out, which is another one if the choice came too late.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from drlctl.agents.rollout import PlayedEpisode, TimedDecision
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.objective import (
    TRAINING_TERM,
    JobProgress,
    OutcomeQuantities,
    OwnPrice,
    compute_cost_terms,
    price_job,
)
from drlctl.envs.scenario import Scenario
from drlctl.envs.workload import SampledRequests, draw_all_requests
from drlctl.experiments.compare.sim_to_live import Replayer, replay_episode
from drlctl.experiments.results.records import Record, SystemKind
from drlctl.runtime.core.placement import describe_placement
from drlctl.runtime.errors import InvalidDecision, SystemFailure
from drlctl.runtime.messages import ANSWERED, Decision, Observation, Outcome

Forecast = Callable[[Observation, Decision], float | None]
"""Predicted latency of a decision in an observed state, seconds; None for an unknown decision."""


class RecordSources(msgspec.Struct, frozen=True, kw_only=True):
    """Data for the columns that outcomes do not have. A column without data stays empty."""

    exit_ends: tuple[int, ...] | None = None
    """Number of stages up to each exit of the model, for the tiers that a decision used."""
    num_examples: int | None = None
    """Number of images in the held-out split, for the image of each request."""
    forecast: Forecast | None = None
    replayer: Replayer | None = None
    """A simulator of the same scenario that replays live decisions."""
    own_price: OwnPrice | None = None
    """The price of a request in place of the scenario's objective."""


_OF_OUTCOME = tuple(name for name in Outcome.__struct_fields__ if name in Record.__struct_fields__)


def build_record(outcome: Outcome, terms: dict[str, float], **fields: Any) -> Record:
    """Make a record from the cost terms and `fields`.

    Other fields are copied from the outcome's fields of the same name.
    """
    copied = {name: getattr(outcome, name) for name in _OF_OUTCOME}
    return Record(cost=sum(terms.values()), cost_terms=terms, **(copied | fields))


class Annotator:
    """Converts the episodes of one run to records."""

    def __init__(
        self, run: str, scenario: Scenario, system: SystemKind, sources: RecordSources
    ) -> None:
        """`scenario` must come from `adapt_for_evaluation`, since it determines the arrivals."""
        self._run = run
        self._scenario = scenario
        self._system = system
        self._sources = sources

    def make_records(self, episode: PlayedEpisode) -> list[Record]:
        """One record per outcome, in the order of request ids.

        Raises SystemFailure for an outcome of an unknown request.
        """
        scenario = self._scenario
        requests = draw_all_requests(
            scenario.workload,
            episode.seed,
            self._sources.num_examples or 1,
            scenario.topology.num_devices,
        )
        replayer = self._sources.replayer
        simulated = replay_episode(replayer, episode) if replayer is not None else {}
        outcomes = sorted(episode.outcomes, key=lambda outcome: outcome.request_id)
        return [
            self._record(episode, requests, outcome, simulated.get(outcome.request_id))
            for outcome in outcomes
        ]

    def _record(
        self,
        episode: PlayedEpisode,
        requests: SampledRequests,
        outcome: Outcome,
        simulated: Outcome | None,
    ) -> Record:
        if not 0 <= outcome.request_id < len(requests.arrival_s):
            raise SystemFailure(
                f"got an outcome for request {outcome.request_id}, but the episode has"
                f" {len(requests.arrival_s)} requests"
            )

        choice = episode.choices.get(outcome.request_id)
        decision = outcome.decision
        if decision is None and choice is not None:
            decision = choice.decision

        example = None
        if self._sources.num_examples:
            example = int(requests.example[outcome.request_id])

        is_reused = outcome.reused != "no"
        has_fallback_decided = choice is not None and choice.fallback
        return build_record(
            outcome,
            self._compute_terms(outcome, episode, len(requests.arrival_s)),
            run=self._run,
            scenario=self._scenario.name,
            system=self._system,
            policy=episode.policy,
            seed=episode.seed,
            device=outcome.request_id // self._scenario.workload.num_requests,
            arrival_s=float(requests.arrival_s[outcome.request_id]),
            example=example,
            decision=decision,
            decision_label=decision.label() if decision is not None else "",
            placement=self._describe_placement(decision, outcome),
            decided_by="fallback" if has_fallback_decided else outcome.decided_by,
            is_replaced=choice is not None and choice.is_replaced,
            decision_s=self._get_decision_s(outcome, choice),
            thinking_s=choice.decision_s if choice is not None else None,
            predicted_latency_s=None if is_reused else self._forecast(choice, decision),
            simulated_latency_s=_get_response_latency_s(simulated),
            simulated_status=simulated.status if simulated is not None else None,
            job=episode.job,
        )

    def _compute_terms(
        self, outcome: Outcome, episode: PlayedEpisode, num_requests: int
    ) -> dict[str, float]:
        """The terms of a request's cost, with its share of the cost of the episode's training job.

        That is spread over the requests, so that their costs sum to minus the episode's rewards.
        """
        objective = self._scenario.objective
        if (own_price := self._sources.own_price) is not None:
            terms = dict(own_price(OutcomeQuantities(outcome)))
        else:
            terms = compute_cost_terms(objective, outcome)
        if episode.job is not None:
            job_cost = price_job(objective, JobProgress(episode.job.loss_drop))
            terms[TRAINING_TERM] = job_cost / num_requests
        return terms

    def _describe_placement(self, decision: Decision | None, outcome: Outcome) -> str:
        """The tiers that a decision uses; empty without a decision, or if the exits are unknown."""
        exit_ends = self._sources.exit_ends
        if decision is None or exit_ends is None:
            return ""
        return describe_placement(decision, exit_ends, is_on_neighbour=outcome.is_on_neighbour)

    def _forecast(self, choice: TimedDecision | None, decision: Decision | None) -> float | None:
        """The prediction for the policy's choice.

        The result is None if another decision was carried out, because the choice came too late.
        """
        if choice is None or choice.decision != decision or self._sources.forecast is None:
            return None
        return self._sources.forecast(choice.observation, choice.decision)

    def _get_decision_s(self, outcome: Outcome, choice: TimedDecision | None) -> float | None:
        """The time until the device had the decision.

        Simulated: only the policy's computing time, which is `thinking_s`.
        """
        if self._system == "simulated":
            if choice is None:
                return None
            return choice.decision_s
        if outcome.decision is None:
            return None
        return outcome.breakdown.decision_s


def _get_response_latency_s(outcome: Outcome | None) -> float | None:
    """The latency of a request; None without an outcome, or if the request got no response."""
    if outcome is None or outcome.status not in ANSWERED:
        return None
    return outcome.latency_s


def make_latency_forecast(cost_model: CostModel) -> Forecast:
    """Make a function that predicts latencies with the cost model.

    It returns None for a decision that the cost model lacks.
    """
    predictor = Predictor(cost_model)

    def forecast(observation: Observation, decision: Decision) -> float | None:
        try:
            index = cost_model.find(decision)
        except InvalidDecision:
            return None
        return float(predictor.predict_one(observation).latency_s[index])

    return forecast
