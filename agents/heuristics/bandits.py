"""Contextual bandits, which learn from outcomes and start from scratch in every episode.

Both describe a decision by a vector x, its context. Ridge regression gives an estimate x'theta with
the uncertainty sqrt(x' A^-1 x), where A is the ridge plus the sum of x x' so far. They subtract the
uncertainty, and so try decisions that may be better than they look:

    linucb       queue price + learned correction of the predicted cost - alpha * uncertainty, over
                 the learned policy's candidates. x is the features of the candidate.
    mu-linucb    device time + learned delay after the device - alpha * sqrt(1 - L) * uncertainty,
                 over the partition points of the full model. At regular intervals the device alone
                 may not be chosen, because it teaches nothing about the rest.

Sources: Li, Chu, Langford, Schapire, "A contextual-bandit approach to personalized news article
recommendation", WWW 2010 (LinUCB); Zhang, Chen, Xu, "Autodidactic Neurosurgeon" (ANS), WWW 2021
(muLinUCB). ANS describes the part after the partition point by its operations; here it is described
by its server time, number of stages and bytes. ANS explores less on key frames of a video; here no
request is a key frame.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np

from drlctl.agents.heuristics.base import Cuts
from drlctl.agents.heuristics.selection import Server, select_single_cuts
from drlctl.agents.policy import NoDecision
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.features.encoder import CANDIDATE_FIELDS, Encoder
from drlctl.envs.objective import OutcomeQuantities, price
from drlctl.envs.observation_batch import FloatArray, RawState
from drlctl.runtime.messages import Decision, Observation, Outcome


class LinearEstimate:
    """Ridge regression that is updated with one example at a time."""

    def __init__(self, size: int, ridge: float) -> None:
        self._inverse = np.eye(size) / ridge
        self._sum = np.zeros(size)

    def add(self, x: FloatArray, value: float) -> None:
        """Learn that `x` has this value (Sherman-Morrison formula)."""
        scaled = self._inverse @ x
        self._inverse -= np.outer(scaled, scaled) / (1 + x @ scaled)
        self._sum += value * x

    def mean(self, xs: FloatArray) -> FloatArray:
        """[D] estimated values of `xs` [D, size]."""
        return xs @ (self._inverse @ self._sum)

    def compute_uncertainty(self, xs: FloatArray) -> FloatArray:
        """[D] sqrt(x' A^-1 x)."""
        return np.sqrt(np.einsum("di,ij,dj->d", xs, self._inverse, xs))


class _Choice(NamedTuple):
    """What a bandit remembers of a request until its outcome arrives."""

    decision_index: int
    context: FloatArray
    known: float
    """The part of the outcome that is predicted, and so need not be learned."""


class Bandit:
    """Base of both bandits. It remembers the context of each request until its outcome arrives."""

    def __init__(self, name: str, cost_model: CostModel, size: int, ridge: float) -> None:
        self.name = name
        self.cost_model = cost_model
        self._size = size
        self._ridge = ridge
        self.reset(0)

    def reset(self, seed: int) -> None:
        """Forget everything."""
        self.estimate = LinearEstimate(self._size, self._ridge)
        self.open: dict[int, _Choice] = {}
        """The choices whose outcomes have not arrived, by request id."""

    def take(
        self,
        observation: Observation,
        values: FloatArray,
        allowed: FloatArray,
        xs: FloatArray,
        known: FloatArray,
    ) -> Decision:
        """Choose the allowed decision with the least value, and remember its context.

        Args:
            observation: The request to decide.
            values: [D] the optimistic value of each decision.
            allowed: [D] the action mask.
            xs: [D, size] the contexts.
            known: [D] the part of the outcome that is predicted. `observe` learns only the rest.
        """
        best = int(np.where(allowed, values, np.inf).argmin())
        if not (allowed[best] and np.isfinite(values[best])):
            raise NoDecision(
                f"{self.name} has no allowed decision for request {observation.request_id}"
            )
        self.open[observation.request_id] = _Choice(best, xs[best], float(known[best]))
        return self.cost_model.decisions[best]


class LinUCB(Bandit):
    """LinUCB that learns a correction to the queue price's predicted cost."""

    ALPHA = 0.02
    RIDGE = 100.0

    def __init__(self, action_set: CostModel) -> None:
        self._encoder = Encoder(action_set)
        self._predictor = Predictor(action_set)
        self._error = action_set.mean("expected_error")
        super().__init__("linucb", action_set, len(CANDIDATE_FIELDS) + 1, self.RIDGE)

    def decide(self, observation: Observation) -> Decision:
        """The candidate with the lowest optimistic cost."""
        features = self._encoder.encode_one(observation)
        timeline = self._predictor.run(RawState.from_observation(observation))
        predicted = timeline.cost[:, 0].copy()
        with_queues = self._predictor.compute_queue_cost(timeline)[:, 0]

        # [D, size], with a leading 1 for the intercept.
        xs = np.insert(features.candidates[0].astype(np.float64), 0, 1.0, axis=1)
        optimism = self.ALPHA * self.estimate.compute_uncertainty(xs)
        values = with_queues + self.estimate.mean(xs) - optimism
        return self.take(observation, values, features.mask[0], xs, predicted)

    def observe(self, outcome: Outcome) -> None:
        """Learn the difference between the request's actual and predicted cost.

        The decision's expected error stands in for whether the response was wrong.
        """
        choice = self.open.pop(outcome.request_id, None)
        if choice is None:
            return

        quantities = OutcomeQuantities(outcome, float(self._error[choice.decision_index]))
        cost = float(price(self.cost_model.objective, quantities))
        self.estimate.add(choice.context, cost - choice.known)


class MuLinUCB(Bandit):
    """muLinUCB, which learns the time spent outside the device, in units of the deadline."""

    NOISE = 0.05
    DELTA = 0.1
    HORIZON = 200
    """The first guess of an episode's number of requests.

    The guess doubles whenever the episode is longer.
    """
    MU = 0.25
    """Every horizon^MU requests, rounded up, one must leave the device if it can."""
    IMPORTANCE = 0.2
    """L in the formula above: the weight of a frame, which is the same for all requests here."""

    def __init__(self, decisions: CostModel, server: Server = "edge") -> None:
        last = len(decisions.exit_ends) - 1
        model = select_single_cuts(decisions, (last,), server, "mu-linucb")
        cuts = Cuts(model)
        sent = model.mean("uplink_bytes")
        stages = np.array(
            [model.exit_ends[decision.exit] - decision.cuts[0] for decision in model.decisions]
        )
        described = np.column_stack([cuts.edge_s + cuts.cloud_s, stages, sent, cuts.leaves_device])

        # Scale the contexts so that none is longer than 1.
        largest = np.maximum(described.max(axis=0), 1e-12)
        self._xs = described / largest / math.sqrt(described.shape[1])
        self._device = cuts.device_s[:, 0] / model.deadline_s
        self._leaves = cuts.leaves_device[:, 0]
        self._predictor = Predictor(model)
        super().__init__("mu-linucb", model, self._xs.shape[1], ridge=1.0)

    def reset(self, seed: int) -> None:
        """Forget everything."""
        super().reset(seed)
        self._num_requests = 0
        self._horizon = self.HORIZON

    def decide(self, observation: Observation) -> Decision:
        """The partition point with the lowest optimistic latency."""
        self._num_requests += 1
        if self._num_requests > self._horizon:
            self._horizon *= 2

        allowed = self._predictor.find_allowed(RawState.from_observation(observation))[0]
        must_offload = self._num_requests % math.ceil(self._horizon**self.MU) == 0
        if must_offload and (allowed & self._leaves).any():
            allowed = allowed & self._leaves

        alpha = 1 + self.NOISE * math.sqrt(self._size * math.log((1 + self._horizon) / self.DELTA))
        uncertainty = self.estimate.compute_uncertainty(self._xs)
        optimism = alpha * math.sqrt(1 - self.IMPORTANCE) * uncertainty
        values = self._device + self.estimate.mean(self._xs) - optimism
        return self.take(observation, values, allowed, self._xs, known=self._device)

    def observe(self, outcome: Outcome) -> None:
        """Learn the delay after the device, if the request left it."""
        choice = self.open.pop(outcome.request_id, None)
        if choice is None or not self._leaves[choice.decision_index]:
            return

        latency_in_deadlines = OutcomeQuantities(outcome).latency_s / self.cost_model.deadline_s
        self.estimate.add(choice.context, latency_in_deadlines - choice.known)
