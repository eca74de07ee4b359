"""Convert an episode to records: each outcome with its request, its cost and its predicted latency.

A `choice` is the decision that a policy took in this process, with its observation and its
computing time. A request has none if its device decided. The outcome names the decision that was
carried out, which is another one if the choice came too late.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.objective import TRAINING_TERM, JobProgress, compute_cost_terms, price_job
from drlctl.envs.scenario import Scenario
from drlctl.envs.workload import DrawnRequests, draw_all_requests
from drlctl.experiments.results.records import Record, SystemKind
from drlctl.experiments.running.rollout import PlayedEpisode, TimedDecision
from drlctl.experiments.running.sim_to_live import Replayer, replay_episode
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
        """`scenario` must come from `adapt_for_evaluation`, because its workload determines the
        arrivals.
        """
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
        requests: DrawnRequests,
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

        terms = compute_cost_terms(self._scenario.objective, outcome)
        # Spread over the requests, so that their costs sum to minus the episode's rewards.
        if episode.job is not None:
            terms[TRAINING_TERM] = price_job(
                self._scenario.objective, JobProgress(episode.job.loss_drop)
            ) / len(requests.arrival_s)

        simulated_latency_s = None
        if simulated is not None and simulated.status in ANSWERED:
            simulated_latency_s = simulated.latency_s

        exit_ends = self._sources.exit_ends
        return build_record(
            outcome,
            terms,
            run=self._run,
            scenario=self._scenario.name,
            system=self._system,
            policy=episode.policy,
            seed=episode.seed,
            device=outcome.request_id // self._scenario.workload.num_requests,
            arrival_s=float(requests.arrival_s[outcome.request_id]),
            example=int(requests.example[outcome.request_id])
            if self._sources.num_examples
            else None,
            decision=decision,
            decision_label=decision.label() if decision is not None else "",
            placement=describe_placement(decision, exit_ends)
            if decision is not None and exit_ends is not None
            else "",
            decided_by="fallback" if choice is not None and choice.fallback else outcome.decided_by,
            is_replaced=choice is not None and choice.is_replaced,
            decision_s=self._get_decision_s(outcome, choice),
            thinking_s=choice.decision_s if choice is not None else None,
            predicted_latency_s=self._forecast(choice, decision)
            if outcome.reused == "no"
            else None,
            simulated_latency_s=simulated_latency_s,
            simulated_status=simulated.status if simulated is not None else None,
            job=episode.job,
        )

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
