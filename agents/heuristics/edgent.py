"""Edgent: the deepest exit that meets the deadline, at its fastest partition point.

Source: Li, Zhou, Chen, "Edge Intelligence: On-Demand Deep Learning Model Co-Inference with
Device-Edge Synergy", MECOMM 2018, algorithm 1 (static configuration). For exits i from the deepest
to the first

    p* = argmin_p A_{i,p};  if A_{i,p*} <= t_req: take (i, p*)
    A = T_device + T_server + D_p / B, where B is the current bandwidth

and if no exit meets t_req, the least A of all (the paper returns nothing). Layers before the
partition point run on the device here, and on the edge in the paper. As in the paper, A is computed
from measured layer times and bandwidth, without queues.

`edgent-extended` applies the same rule to every candidate of the learned policy: the most accurate
one that meets the deadline, with latencies that include queues.
"""

from __future__ import annotations

import numpy as np

from drlctl.agents.heuristics.base import Cuts, Heuristic
from drlctl.agents.heuristics.selection import Server, select_single_cuts
from drlctl.envs.cost.latency import MAX_SECONDS
from drlctl.envs.cost.model import CostModel
from drlctl.envs.observation_batch import FloatArray, RawState


class Edgent(Heuristic):
    """The paper's static configuration, computed for every request."""

    def __init__(self, decisions: CostModel, server: Server = "edge") -> None:
        exits = range(len(decisions.exit_ends))
        super().__init__("edgent", select_single_cuts(decisions, exits, server, "edgent"))
        self._cuts = Cuts(self.cost_model)
        self._exits_after = np.array([[exits[-1] - decision.exit] for decision in self.decisions])

    def values(self, raw: RawState) -> FloatArray:
        """[D, N] latencies, after a penalty for each deeper exit."""
        latency_s = self._cuts.estimate_stages_s(raw).sum(axis=0)
        return rank_on_time_first(latency_s, raw.deadline_s, self._exits_after)


class EdgentExtended(Heuristic):
    """Edgent's rule over all candidates, with the expected error in place of the exit's depth."""

    def __init__(self, action_set: CostModel) -> None:
        super().__init__("edgent-extended", action_set)
        self._error = action_set.mean("expected_error")[:, None]

    def values(self, raw: RawState) -> FloatArray:
        """[D, N] latencies, after a penalty for the expected error in percent."""
        latency_s = self.predictor.run(raw).latency_s
        return rank_on_time_first(latency_s, raw.deadline_s, 100 * self._error)


def rank_on_time_first(
    latency_s: FloatArray, deadline_s: FloatArray, penalty: FloatArray
) -> FloatArray:
    """Return values [D, N] that rank all decisions that are on time before the late ones.

    Those on time are ranked by `penalty` [D, 1], which is at most 100, and then by latency. Late
    ones are ranked by latency alone.
    """
    return latency_s + MAX_SECONDS * np.where(latency_s <= deadline_s, penalty, 1000.0)
