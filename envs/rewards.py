"""The rewards of an environment: what it charges for each request, and when.

A step decides one request, but that request ends several steps later. Reward shaping moves its cost
to its decision:

    shaped reward = reward + phi(next state) - phi(state)
    phi = -(expected cost of the unfinished requests)

So a decision pays its predicted cost at once, and the end of the request corrects that. phi is 0
before and after an episode, so the return does not change. `Rewards` does that for a single
environment, and `Prepayments` for a vector of them.

Unlike the source, phi(next state) is not discounted. A request would otherwise count less the more
steps it takes to end.
Source: after Ng, Harada, Russell, "Policy invariance under reward transformations", ICML 1999.

A live agent that is too slow would profit: the fallback decides for it, or the workload pauses
while the queues drain. Dropping the affected requests would free the machines as well. So each of
them costs a further miss, and a pause earns no job reward.
"""

from __future__ import annotations

from collections import defaultdict
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.objective import (
    CONSTRAINED,
    TERMS,
    TRAINING_TERM,
    JobProgress,
    OutcomeQuantities,
    OwnPrice,
    price_job,
    price_terms,
    sum_terms,
)
from drlctl.envs.observation_batch import FloatArray, RawState
from drlctl.envs.system import SystemStep
from drlctl.runtime.artifacts.losses import CASCADE
from drlctl.runtime.messages import Decision, Outcome


class Rewards:
    """Prices the requests of one episode after another.

    `all_decisions` has the expected errors of the decisions that a failover takes, which need not
    be actions.
    """

    def __init__(
        self,
        cost_model: CostModel,
        own_price: OwnPrice | None,
        *,
        expected_error: bool,
        all_decisions: CostModel | None = None,
    ) -> None:
        self._predictor = Predictor(cost_model)
        self._price: OwnPrice = own_price or partial(price_terms, cost_model.objective)

        missed = Outcome(request_id=0, status="overload", deadline_s=cost_model.deadline_s)
        miss_terms = self._price(OutcomeQuantities(missed))
        self._miss_cost = float(sum(miss_terms.values()))
        self._terms = dict.fromkeys(miss_terms if own_price else TERMS, 0.0)
        """The terms that every step reports, each with the value 0."""

        errors = _map_errors(all_decisions or cost_model) | _map_errors(cost_model)
        self._errors = errors if expected_error else {}
        """The expected error of each decision and exit. Where there is none, the label counts."""
        self._first_step_errors = cost_model.first_step_errors if expected_error else {}
        self.prepaid: dict[int, float] = {}
        """What each decided or ended request of the episode has paid in advance."""

    def predict_costs(self, raw: RawState, actions: NDArray[np.int64]) -> FloatArray:
        """Predict the costs [N] of the actions [N] of N requests.

        The latency includes the time that the requests have already waited.
        """
        expected = self._predictor.compute_quantities(self._predictor.run_exit_paths(raw))
        expected = expected._replace(latency_s=expected.latency_s + raw.waited_s)
        path_costs = sum_terms(self._price(expected), expected)
        costs: FloatArray = (self._predictor.cost_model.mixture[actions] * path_costs.T).sum(axis=1)
        return costs

    def charge(
        self, predicted: dict[int, float], step: SystemStep
    ) -> tuple[dict[int, float], dict[str, Any]]:
        """Charge the requests of one step.

        Args:
            predicted: What requests pay in advance, by their ids.
            step: The step, with the requests that have ended.

        Returns:
            What each request pays in this step, by its id, and the entries of the step's info about
            the reward.
        """
        # A live request may be decided twice, or may have ended before its decision arrived.
        predicted = {key: cost for key, cost in predicted.items() if key not in self.prepaid}
        self.prepaid |= predicted
        charges = defaultdict(float, predicted)
        terms = defaultdict(
            float,
            self._terms,
            shaping=-sum(predicted.values()),
            slow_agent=-self._miss_cost * step.num_late,
        )

        # A request that ends pays its real cost, and gets back what it has paid in advance.
        ended = list(map(self._measure, step.outcomes))
        for outcome, quantities in zip(step.outcomes, ended, strict=True):
            costs = dict(self._price(quantities))
            costs["shaping"] = -self.prepaid.setdefault(outcome.request_id, 0.0)
            for name, cost in costs.items():
                terms[name] -= cost
                charges[outcome.request_id] += cost

        cost_model = self._predictor.cost_model
        if cost_model.job is not None:
            # If the workload has waited for the agent, a falling loss earns nothing.
            rewarded_drop = min(step.loss_drop, 0.0) if step.waited_s else step.loss_drop
            terms[TRAINING_TERM] = -price_job(cost_model.objective, JobProgress(rewarded_drop))

        return dict(charges), {
            "reward_terms": {name: float(reward) for name, reward in terms.items()},
            "costs": {
                name: float(sum(getattr(each, name) for each in ended)) for name in CONSTRAINED
            },
            "loss_drop": float(step.loss_drop),
            "job_reward": float(terms.get(TRAINING_TERM, 0.0)),
        }

    def _measure(self, outcome: Outcome) -> OutcomeQuantities:
        """Return the quantities of an ended request, with its expected error if that counts.

        A reused response always counts with its measured error. So does that of a decision which
        neither cost model has.
        """
        if outcome.decision is None or outcome.exit is None or outcome.reused != "no":
            return OutcomeQuantities(outcome)

        decision = outcome.decision.to_candidate()
        if outcome.losses.endswith(CASCADE):
            return OutcomeQuantities(outcome, self._first_step_errors.get(decision))
        return OutcomeQuantities(outcome, self._errors.get((decision, outcome.exit)))


def _map_errors(cost_model: CostModel) -> dict[tuple[Decision, int], float]:
    """Map each decision and exit to its expected error."""
    paths = zip(
        cost_model.exit_path_decision,
        cost_model.exit_path_exit,
        cost_model.expected_error,
        strict=True,
    )
    return {(cost_model.decisions[owner], exit): error for owner, exit, error in paths}


class Prepayments:
    """What the unfinished requests of N episodes have paid in advance."""

    def __init__(self, num_envs: int, num_requests: int) -> None:
        self.total = np.zeros(num_envs)
        """[N] the sum in each episode, which is minus the potential."""
        self._paid = np.zeros((num_envs, num_requests))
        self._has_ended = np.zeros((num_envs, num_requests), np.bool_)

    def add(self, request_ids: NDArray[np.int64], costs: FloatArray) -> None:
        """Charge one request of each episode, unless it has ended without a decision.

        Both arrays are [N].
        """
        places = np.arange(len(costs)), request_ids
        self._paid[places] = np.where(self._has_ended[places], 0.0, costs)
        self.total = self.total + self._paid[places]

    def refund(self, envs: NDArray[np.int64], request_ids: NDArray[np.int64]) -> None:
        """Refund n requests that have ended, and so pay their real cost. Both arrays are [n]."""
        self._has_ended[envs, request_ids] = True
        self.total = self.total - np.bincount(envs, self._paid[envs, request_ids], len(self.total))
