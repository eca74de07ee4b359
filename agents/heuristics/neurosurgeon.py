"""Neurosurgeon: the partition point between device and server with the least predicted latency.

Source: Kang et al., "Neurosurgeon", ASPLOS 2017, algorithm 1, latency mode. For candidates j = 0..N
(0: all on the server, N: all on the device)

    j* = argmin_j  sum_{i<=j} TM_i  +  TU_j  +  sum_{i>j} TC_i(K)        TU_j = D_j / B,  TU_N = 0

with B the current bandwidth and K the server's load, which it reports in reply to periodic pings.
Here the server is a FIFO queue, and K is its backlog in seconds: sum TC_i(K) = K + sum TC_i. As in
the paper, only the full model is used, and the device's queue, the link's queue and round trips are
ignored.

`neurosurgeon-extended` also ignores the queues of device and links, but has every candidate of the
learned policy, and minimises the predicted cost.
"""

from __future__ import annotations

import numpy as np

from drlctl.agents.heuristics.base import Cuts, Heuristic
from drlctl.agents.heuristics.greedy import Greedy
from drlctl.agents.heuristics.selection import Server, select_single_cuts
from drlctl.envs.cost.model import CostModel
from drlctl.envs.observation_batch import ROW, FloatArray, RawState

IGNORED = ("device_backlog_s", "uplink_outstanding_bytes", "wan_outstanding_bytes")
"""The queues that Neurosurgeon does not know."""


class Neurosurgeon(Heuristic):
    """The paper's latency mode."""

    def __init__(self, decisions: CostModel, server: Server = "edge") -> None:
        last = len(decisions.exit_ends) - 1
        super().__init__(
            "neurosurgeon", select_single_cuts(decisions, (last,), server, "neurosurgeon")
        )
        self._cuts = Cuts(self.cost_model)
        self._backlog_row = ROW[f"{server}_backlog_s"]

    def values(self, raw: RawState) -> FloatArray:
        """[D, N] predicted latencies."""
        unloaded_s = self._cuts.estimate_stages_s(raw).sum(axis=0)
        server_wait_s = self._cuts.leaves_device * raw.matrix[self._backlog_row]
        return unloaded_s + server_wait_s


class NeurosurgeonExtended(Greedy):
    """Greedy without the queues that Neurosurgeon does not know."""

    def __init__(self, action_set: CostModel) -> None:
        super().__init__(action_set, "neurosurgeon-extended")

    def values(self, raw: RawState) -> FloatArray:
        """[D, N] predicted costs without the ignored queues."""
        seen = raw.part(slice(None))
        seen.matrix = np.array(raw.matrix)
        seen.matrix[[ROW[name] for name in IGNORED]] = 0.0
        return super().values(seen)
