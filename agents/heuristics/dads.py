"""DADS: the cut between device and edge with the least latency at light load, and with the highest throughput at heavy load.

Source: Hu, Bao, Wang, Liu, "Dynamic adaptive DNN surgery for inference acceleration on the edge", INFOCOM 2019.  With the stage times
T_device, T_uplink = D / B and T_edge of a cut, and requests arriving at rate Q,

    light load    min  T_device + T_uplink + T_edge                   if its longest stage is shorter than 1 / Q
    heavy load    min  max(T_device, T_uplink, T_edge)                otherwise

The paper finds both by minimum cuts of the network's graph.  Stages here are a chain, in which every cut is one partition point, so
the minimum over the partition points is the exact minimum cut.  As in the paper, only the full model is used, and queues are ignored.
"""

from __future__ import annotations

import numpy as np

from drlctl.agents.heuristics.rule import Cuts, Rule
from drlctl.agents.heuristics.selection import select_device_to_edge
from drlctl.envs.cost.model import CostModel
from drlctl.envs.observation_batch import FloatArray, RawState


class Dads(Rule):
    """DADS with its modes for light and for heavy load."""

    def __init__(self, decisions: CostModel) -> None:
        last = len(decisions.exit_ends) - 1
        super().__init__("dads", select_device_to_edge(decisions, (last,), "dads (fp32, cuts (j, end))"))
        self._cuts = Cuts(self.cost_model)

    def values(self, raw: RawState) -> FloatArray:
        """[D, N] latencies, or the longest stages at heavy load."""
        stages = np.stack(np.broadcast_arrays(*self._cuts.estimate_computing_s(raw), self._cuts.estimate_sending_s(raw)))
        total_s = stages.sum(axis=0)
        longest_s = stages.max(axis=0)
        of_fastest = np.take_along_axis(longest_s, total_s.argmin(axis=0)[None], axis=0)
        return np.where(of_fastest * raw.arrival_rate_per_s < 1, total_s, longest_s)
