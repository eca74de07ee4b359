"""Receding horizon: the candidate that costs least for this request and the next ones.

Later requests are assumed to arrive at the estimated rate, and greedy decides them. The queues grow
by each decision's work and shrink with time, and the links keep their rates. Later requests are
priced with this one's input size, machines and goals, but add the work of a usual request. Only the
first decision is executed, and every request is planned anew.
"""

from __future__ import annotations

import numpy as np

from drlctl.agents.heuristics.base import Heuristic
from drlctl.envs.cost.model import CostModel
from drlctl.envs.observation_batch import ROW, FloatArray, RawState
from drlctl.runtime.messages import TIERS

NUM_LATER = 8
"""Number of later requests in each plan."""
LEAST_RATE_PER_S = 1e-3
_QUEUES = [ROW[f"{tier}_backlog_s"] for tier in TIERS]
_LINKS = [ROW[f"{link}_outstanding_bytes"] for link in ("uplink", "wan")]
_RATES = [ROW[f"{link}_rate_bytes_per_s"] for link in ("uplink", "wan")]


class RecedingHorizon(Heuristic):
    """Scores each candidate by a plan that starts with it and continues greedily."""

    def __init__(self, action_set: CostModel) -> None:
        super().__init__("receding-horizon", action_set)
        self._work_s = np.array(
            [action_set.mean(f"{tier}_s") * action_set.cores(tier).load_factor for tier in TIERS]
        )
        self._sent_bytes = np.array(
            [action_set.mean(name) for name in ("uplink_bytes", "wan_bytes")]
        )

    def values(self, raw: RawState) -> FloatArray:
        """[D, N] total costs of the plans."""
        num = len(raw)
        num_decisions = len(self.decisions)
        total = np.array(self.predictor.run(raw).cost)

        # The plan that begins with decision d for request n: d * N + n.
        later = raw.part(np.tile(np.arange(num), num_decisions))
        later.deadline_s = self.cost_model.deadline_s

        # An overdue acknowledgement counts as further bytes on the uplink, so that it drains like a
        # queue.
        later.uplink_outstanding_bytes += later.uplink_overdue_s * later.uplink_rate_bytes_per_s
        later.uplink_overdue_s = 0.0

        gap_s = 1 / np.maximum(later.arrival_rate_per_s, LEAST_RATE_PER_S)
        decided = np.repeat(np.arange(num_decisions), num)
        for _ in range(NUM_LATER):
            self.advance(later, decided, gap_s)
            allowed = self.predictor.find_allowed(later).T
            costs = np.where(allowed, self.predictor.run(later).cost, np.inf)
            decided = costs.argmin(axis=0)
            total += costs.min(axis=0).reshape(num_decisions, num)
        return total

    def advance(self, raw: RawState, decided: np.ndarray, gap_s: FloatArray) -> None:
        """Add the work of the decisions `decided` [N] to the queues, and let `gap_s` [N] pass."""
        queues = raw.matrix
        queues[_QUEUES] = np.maximum(queues[_QUEUES] + self._work_s[:, decided] - gap_s, 0.0)

        sent_bytes = self._sent_bytes[:, decided]
        queues[_LINKS] = np.maximum(queues[_LINKS] + sent_bytes - gap_s * queues[_RATES], 0.0)
        radio_stays_idle = sent_bytes[0] == 0
        raw.radio_idle_s = gap_s + raw.radio_idle_s * radio_stays_idle
