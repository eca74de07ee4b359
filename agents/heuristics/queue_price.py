"""Queue price: the candidate with the least cost for this request and for those that wait behind it.

To greedy's predicted cost it adds, for the device, the uplink and the edge,

    price of a second * arrival rate * ((queue + own)^2 - queue^2) / 2 * factor

where `queue` is the work that waits there and `own` the work that the request adds, both in seconds.  That is how much longer later
requests wait if all of them go there.  Fewer of them do, which is a reason for a smaller factor.  But where other work keeps the queue
long, the delay lasts longer, which is a reason for a larger one.  `agents/tuning/queue_factors.py` finds the best factors for a scenario,
which `queue-price-tuned` uses.

The price of a second includes the misses and the worse answers that a delay causes (envs/cost/delay_price.py).

If devices share servers, it also adds the price of the time that the others lose (envs/cost/fleet_price.py).

Source: the increase of a queue's value function by one more job, as in Hyytia, Penttinen, Aalto, "Size- and state-aware dispatching
problem with queue-specific job sizes", European Journal of Operational Research 2012.
"""

from __future__ import annotations

import numpy as np

from drlctl.agents.heuristics.rule import Rule
from drlctl.envs.cost.model import CostModel
from drlctl.envs.observation_batch import FloatArray, RawState


class QueuePrice(Rule):
    """The queue-price rule, with the cost model's `queue_factors` and `fleet_factors`."""

    def __init__(self, catalogue: CostModel, name: str = "queue-price") -> None:
        super().__init__(name, catalogue)

    def values(self, raw: RawState) -> FloatArray:
        """[D, N] predicted costs for this request and later ones; infinite for decisions that make no sense."""
        timeline = self.predictor.run(raw)
        return np.where(self.predictor.find_sensible(raw, timeline), self.predictor.compute_queue_cost(timeline), np.inf)

    def _mask_values(self, raw: RawState) -> FloatArray:
        return self.values(raw)  # as the fallback of devices, it cannot afford a second prediction
