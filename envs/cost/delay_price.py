"""The price of the time that later requests wait because of a decision.

A request that waits is slower, and may have to take a worse decision. It seldom misses its
deadline, because it can go elsewhere. So the price of a second grows more slowly than the price of
a miss. It also grows with the number of requests that will meet the backlog.

The device is the last resort of every request. So its price grows with the full price of a miss as
its backlog nears the deadline. The prices of device and edge have upper limits, so that an
overloaded machine still computes requests that would otherwise be missed.

In shapes, D is the number of decisions and N that of requests. The constants were fitted to the
cost of the queue price in 110 simulated scenarios, 25 of them on measured uplinks.

`Predictor.compute_queue_cost` adds this price to the predicted cost, for the heuristic "queue
price".
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from drlctl.envs.cost.latency import INPUT, Inputs
from drlctl.envs.cost.model import CostModel
from drlctl.envs.objective import Objective, price_miss
from drlctl.envs.observation_batch import FloatArray

OF_LATENCY = 1 / 3
"""Share of the price of latency."""
OF_WORSE_PREDICTION = 0.2
"""Factor of the cost of a delay of one deadline.

It multiplies the geometric mean of the prices of a miss and of a slow, wrong prediction.
"""
LEAST_WORSE_PREDICTION = 0.03
"""The share of a miss that the price of a slow, wrong prediction includes."""
PER_ARRIVAL = 0.7
"""A delay's cost grows by this share for each request that arrives while the backlog lasts."""
MOST_ARRIVALS = 1000.0
"""The most arrivals that count, which keeps that cost finite in float32."""
OF_FULL_DEVICE = 0.3
"""Misses for a delay of one deadline on a device whose backlog reaches the deadline."""
OF_SAVING = 0.45
"""Highest price of a machine's time.

It is a share of the cost that the machine's best decision saves in that time against a miss.
"""
SHORTEST_S = 1e-3
_BACKLOGS = np.array([INPUT[name] for name in ("device_backlog_s", "uplink_queue", "edge_left")])
"""The rows of `Inputs` with the backlogs of device, uplink and edge, in seconds."""


def price_delay(
    objective: Objective,
    per_miss: float | FloatArray,
    deadline_s: FloatArray,
    num_arriving: float | FloatArray = 0.0,
) -> FloatArray:
    """Compute the price of a second that another request waits, [N].

    Args:
        objective: The weights of the cost.
        per_miss: The sum of the weights of a miss and an error, and of a goal's price.
        deadline_s: The deadlines, [N].
        num_arriving: The number of requests that arrive while the present backlog lasts.
    """
    deadline_s = np.maximum(deadline_s, SHORTEST_S)
    wrong = objective.error + LEAST_WORSE_PREDICTION * per_miss
    slow_and_wrong = objective.latency_per_s * deadline_s + wrong
    of_worse_prediction = OF_WORSE_PREDICTION * np.sqrt(per_miss * slow_and_wrong) / deadline_s
    arrival_factor = 1 + PER_ARRIVAL * num_arriving
    return OF_LATENCY * objective.latency_per_s + of_worse_prediction * arrival_factor


class _PriceLimit(NamedTuple):
    """The constants of the upper limit on the price of the device's or the edge's time."""

    queue: int
    """0 for the device, 2 for the edge."""
    times_s: FloatArray
    """[D, 1] the time of every decision on this machine."""
    whole_s: FloatArray
    """The times of the decisions that compute only on this machine."""
    saved: FloatArray
    """The cost that each of those saves against a miss."""


class DelayPrice:
    """Prices the delay that each of a cost model's D decisions causes later requests.

    Args:
        cost_model: The decisions.
        is_local: Whether each decision stays on the device, [D].
        dtype: The precision of the arithmetic.
    """

    def __init__(
        self, cost_model: CostModel, is_local: npt.NDArray[np.bool_], dtype: npt.DTypeLike
    ) -> None:
        self._objective = objective = cost_model.objective
        self._device_s = cost_model.mean("device_s").astype(dtype)[:, None]
        self._load_factor = cost_model.cores("device").load_factor
        """Seconds by which the device's backlog grows with each second of a request's work."""

        if cost_model.always_starts_on_device:
            # Under a privacy limit, the device's time also enables every offload.
            is_local = np.ones_like(is_local)
        ends = cost_model.exit_ends
        on_edge = np.array([each.cuts == (0, ends[each.exit]) for each in cost_model.decisions])
        edge_s = cost_model.mean("edge_s").astype(dtype)[:, None]
        error_cost = objective.error * cost_model.mean("expected_error")
        saved = (price_miss(objective, cost_model.deadline_s) - error_cost).astype(dtype)[:, None]

        self._limits: list[_PriceLimit] = []
        for queue, times_s, is_whole in ((0, self._device_s, is_local), (2, edge_s, on_edge)):
            if is_whole.any():
                whole_s = np.maximum(times_s[is_whole], SHORTEST_S**2)
                self._limits.append(_PriceLimit(queue, times_s, whole_s, saved[is_whole]))

    def price_imposed(
        self,
        state: Inputs,
        imposed_s: FloatArray,
        factors: FloatArray,
        goal_price: float | FloatArray,
    ) -> FloatArray:
        """Compute the price of the delays that each decision imposes on later requests, [D, N].

        Args:
            state: The N states.
            imposed_s: The delays on device, uplink and edge, [3, D, N].
            factors: Factors of these three prices, [3, N] or [3, 1].
            goal_price: The goals' price of a miss, which is added to its weight.
        """
        per_miss = self._objective.miss + self._objective.error + goal_price
        deadline_s = np.maximum(state.deadline_s, SHORTEST_S)
        backlogs_s = state.rows.take(_BACKLOGS, axis=0)
        num_arriving = np.minimum(backlogs_s / state.mean_gap_s, MOST_ARRIVALS)
        per_s = factors * price_delay(self._objective, per_miss, deadline_s, num_arriving)

        # The device's price rises with its backlog, including this request's work, as a share of
        # the deadline. `state.device_time` is the device's time factor.
        added_s = self._device_s * (self._load_factor * state.device_time)
        fullness = np.minimum((backlogs_s[0] + added_s) / deadline_s, 1.0)
        full_per_s = OF_FULL_DEVICE * per_miss * factors[0] / deadline_s
        prices: list[FloatArray] = [
            imposed_s[0] * (per_s[0] + fullness**2 * full_per_s),
            imposed_s[1] * per_s[1],
            imposed_s[2] * per_s[2],
        ]

        # Limit the prices of device and edge to a share of what their time could save.
        for queue, times_s, whole_s, saved in self._limits:
            saved_per_s = np.maximum.reduce((saved + goal_price) / whole_s)
            np.minimum(prices[queue], times_s * (OF_SAVING * saved_per_s), out=prices[queue])
        return prices[0] + prices[1] + prices[2]
