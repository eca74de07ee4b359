"""DADS: the partition point of least latency at light load, or highest throughput at heavy load.

Source: Hu, Bao, Wang, Liu, "Dynamic adaptive DNN surgery for inference acceleration on the edge",
INFOCOM 2019. With the stage times T_device, T_link = D / B and T_server of a partition point
between the device and a server, and requests arriving at rate Q,

    light load    min  T_device + T_link + T_server       if its longest stage is shorter than 1 / Q
    heavy load    min  max(T_device, T_link, T_server)    otherwise

The paper finds both by minimum cuts of the network's graph. Stages here are a chain, in which every
cut is one partition point, so the minimum over the partition points is the exact minimum cut. As in
the paper, only the full model is used, and queues are ignored. On the way to the cloud, each of the
two links is a stage.
"""

from __future__ import annotations

import numpy as np

from drlctl.agents.heuristics.base import Cuts, Heuristic
from drlctl.agents.heuristics.selection import Server, select_single_cuts
from drlctl.envs.cost.model import CostModel
from drlctl.envs.observation_batch import FloatArray, RawState


class Dads(Heuristic):
    """DADS with its modes for light and for heavy load."""

    def __init__(self, decisions: CostModel, server: Server = "edge") -> None:
        last = len(decisions.exit_ends) - 1
        super().__init__("dads", select_single_cuts(decisions, (last,), server, "dads"))
        self._cuts = Cuts(self.cost_model)

    def values(self, raw: RawState) -> FloatArray:
        """[D, N] latencies, or the longest stages at heavy load."""
        stages = self._cuts.estimate_stages_s(raw)
        total_s = stages.sum(axis=0)
        longest_s = stages.max(axis=0)

        fastest = total_s.argmin(axis=0)
        bottleneck_s = np.take_along_axis(longest_s, fastest[None], axis=0)
        is_light_load = bottleneck_s * raw.arrival_rate_per_s < 1
        return np.where(is_light_load, total_s, longest_s)
