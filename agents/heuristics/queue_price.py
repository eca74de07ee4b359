"""Queue price: the candidate with the least cost for this request and for those that wait behind
it.

To greedy's predicted cost it adds, for the device, the uplink and the edge,

    price of a second * arrival rate * ((queue + own)^2 - queue^2) / 2 * factor

where `queue` is the work that waits there and `own` the work that the request adds, both in
seconds. That is how much longer later requests wait if all of them go there. Fewer of them do,
which is a reason for a smaller factor. But where other work keeps the queue long, the delay lasts
longer, which is a reason for a larger one. `agents/tuning/queue_factors.py` finds the best factors
for a scenario, which `queue-price-tuned` uses.

The price of a second includes the misses and the worse predictions that a delay causes
(envs/cost/delay_price.py).

If devices share servers, it also adds the price of the time that the others lose
(envs/cost/fleet_price.py).

With `load_factors`, it is the extended rule. That prunes nothing. In place of the rules of thumb,
it pays for each second of device, uplink and edge, more so the more requests are in flight, and it
has its own weight for the predicted miss.

Source: the increase of a queue's value function by one more job, as in Hyytia, Penttinen, Aalto,
"Size- and state-aware dispatching problem with queue-specific job sizes", European Journal of
Operational Research 2012.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import DTypeLike

from drlctl.agents.heuristics.base import Heuristic
from drlctl.envs.cost.model import CostModel
from drlctl.envs.observation_batch import FloatArray, RawState


class QueuePrice(Heuristic):
    """The queue-price rule, with the cost model's `queue_factors`, `fleet_factors` and
    `load_factors`.
    """

    def __init__(
        self, action_set: CostModel, name: str = "queue-price", dtype: DTypeLike = np.float64
    ) -> None:
        super().__init__(name, action_set, dtype)
        self._load_factors = (
            None if action_set.load_factors is None else np.array(action_set.load_factors)[:, None]
        )
        self._device_s = action_set.mean("device_s")[:, None]
        self._edge_s = action_set.mean("edge_s")[:, None]

    def values(self, raw: RawState) -> FloatArray:
        """[D, N] predicted costs for this request and later ones.

        The result is infinite for decisions that are masked or pruned.
        """
        return self.compute_values(raw, None, self._load_factors)

    def compute_values(
        self, raw: RawState, factors: FloatArray | None, load_factors: FloatArray | None
    ) -> FloatArray:
        """`values` with other factors for each request: those of `Predictor.compute_queue_cost`,
        and LoadFactors as [7, N] or [7, 1].
        """
        timeline = self.predictor.run(raw)
        cost = self.predictor.compute_queue_cost(timeline, factors)
        if load_factors is None:
            return np.where(self.pruning.find_unpruned(raw, timeline), cost, np.inf)

        for_device, for_uplink, for_edge = (
            load_factors[:3] + load_factors[3:6] * raw.num_in_flight
        ) / self.cost_model.deadline_s
        misses = (
            for_device * self._device_s + for_uplink * timeline.uplink_s + for_edge * self._edge_s
        )
        misses += (load_factors[6] - 1) * timeline.miss / 2
        return np.where(
            self.predictor.find_allowed(raw, timeline).T,
            cost + self.predictor.price_of_miss * misses,
            np.inf,
        )

    def _mask_values(self, raw: RawState) -> FloatArray:
        return self.values(raw)  # as the fallback of devices, it cannot afford a second prediction
