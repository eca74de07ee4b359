"""Queue price: the candidate that costs least for this request and those that wait behind it.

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

With `load_factors`, it is the extended heuristic, which prunes nothing. In place of the rules of
thumb, it pays for each second of device, uplink and edge, more so the more requests are in flight,
and it has its own weight for the predicted miss.

Source: the increase of a queue's value function by one more job, as in Hyytia, Penttinen, Aalto,
"Size- and state-aware dispatching problem with queue-specific job sizes", European Journal of
Operational Research 2012.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import DTypeLike

from drlctl.agents.heuristics.base import Heuristic
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.timeline import Timeline
from drlctl.envs.observation_batch import FloatArray, RawState


class QueuePrice(Heuristic):
    """The queue-price heuristic.

    It uses the cost model's `queue_factors`, `fleet_factors` and `load_factors`.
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
        """Compute `values` with other factors, which may differ between the requests.

        Args:
            raw: The observations of N requests.
            factors: As for `Predictor.compute_queue_cost`.
            load_factors: The LoadFactors of the extended heuristic, as [7, N] or [7, 1]. None
                selects the plain heuristic, which prunes.
        """
        timeline = self.predictor.run(raw)
        cost = self.predictor.compute_queue_cost(timeline, factors)
        if load_factors is None:
            return np.where(self.pruning.find_unpruned(raw, timeline), cost, np.inf)

        allowed = self.predictor.find_allowed(raw, timeline).T
        return np.where(allowed, cost + self.price_load(raw, timeline, load_factors), np.inf)

    def price_load(self, raw: RawState, timeline: Timeline, load_factors: FloatArray) -> FloatArray:
        """Compute what the extended heuristic adds to the queue price, [D, N]."""
        # The prices of a second on the device, the uplink and the edge, in units of a miss.
        base = load_factors[:3]
        per_request = load_factors[3:6]
        prices = (base + per_request * raw.num_in_flight) / self.cost_model.deadline_s
        for_device, for_uplink, for_edge = prices
        misses = (
            for_device * self._device_s + for_uplink * timeline.uplink_s + for_edge * self._edge_s
        )
        miss_weight = load_factors[6]  # neutral at 1
        misses += (miss_weight - 1) * timeline.miss / 2
        return self.predictor.price_of_miss * misses

    def _mask_values(self, raw: RawState) -> FloatArray:
        return self.values(raw)  # as the fallback of devices, it cannot afford a second prediction
