"""The probability that a decision misses its deadline.

A request is late or refused if its latency, with the reserve of admission control, exceeds the
deadline. The error of the predicted latency has a logistic distribution. Its scale grows with the
latency, the time on the uplink, and the load of the edge's other users. The constants were fitted
to the misses and costs of the queue price in 131 simulated scenarios. The expected number of misses
can be off by a factor of 2.
"""

from __future__ import annotations

import numpy as np

from drlctl.envs.cost.latency import Inputs
from drlctl.envs.observation_batch import FloatArray
from drlctl.runtime.core.admission import USABLE_SLACK

OF_LATENCY = 0.04
"""Scale of the error, as a share of any latency."""
OF_UPLINK = 0.13
"""Further scale, as a share of the time on an uplink with a steady rate."""
OF_SPREAD = 1.0
"""That share grows by this much for each unit of the rate's spread."""
OF_NEIGHBOURS = 0.1
"""Further scale on the edge, as a share of the deadline, for each unit of its other users' load."""
MOST_NEIGHBOURS = 2.0
"""The highest load of the edge's other users that counts."""
OF_OVERDUE = 4.0
"""A late acknowledgement may be the start of an outage.

Its delay times this factor is added to the latency and to the error's scale.
"""
LARGEST_SCALE = 1 / 3
"""Upper limit of the error's scale, as a share of the deadline.

With it, a request that is far too late misses for certain.
"""
TINY_S = 1e-9


def estimate_miss(
    state: Inputs,
    *,
    sends: FloatArray,
    on_edge: FloatArray,
    latency_s: FloatArray,
    device_wait_s: FloatArray,
    sending_s: FloatArray,
) -> FloatArray:
    """Estimate the probability of a miss for V exit paths in N states, [V, N].

    Args:
        state: The N states.
        sends: 1 for the exit paths that use the uplink, and 0 for the others, [V, 1].
        on_edge: The same for those that compute on the edge.
        latency_s: The predicted latency, [V, N].
        device_wait_s: The part of it that is spent in the device's queue.
        sending_s: The sending time on the uplink.
    """
    deadline_s = state.deadline_s
    outage_s = sends * (OF_OVERDUE * state.uplink_overdue_s)

    # The scale of the prediction's error.
    uplink_s = sending_s + sends * state.uplink_queue
    uplink_share = OF_UPLINK + OF_SPREAD * state.uplink_spread
    neighbours_load = np.minimum(state.mean_neighbours_load, MOST_NEIGHBOURS)
    scale_s = OF_LATENCY * latency_s + uplink_share * uplink_s + outage_s
    scale_s += on_edge * (OF_NEIGHBOURS * neighbours_load * deadline_s)
    scale_s = np.minimum(scale_s, LARGEST_SCALE * deadline_s) + TINY_S

    # The device admits a request only if it waits at most the share USABLE_SLACK of its spare time.
    # So that wait counts a little more.
    late_s = latency_s + (1 / USABLE_SLACK - 1) * device_wait_s + outage_s - deadline_s

    return _compute_logistic(late_s / scale_s)


def estimate_miss_by_record(
    state: Inputs, *, sends: FloatArray, latency_s: FloatArray, on_device_s: FloatArray
) -> FloatArray:
    """Estimate the probability of a miss from the errors that the device has lately seen, [D, N].

    Args:
        state: The N states.
        sends: 1 for the decisions that use the uplink, and 0 for the others, [D, 1].
        latency_s: The predicted latency, [D, N].
        on_device_s: The part of it that is spent in the device's queue and workers.
    """
    excess_s = state["device_excess"] * on_device_s + sends * state["offload_excess_s"]
    noise_s = state["device_noise"] * on_device_s + sends * state["offload_noise_s"]
    scale_s = OF_LATENCY * latency_s + noise_s + TINY_S
    return _compute_logistic((latency_s + excess_s - state.deadline_s) / scale_s)


def _compute_logistic(values: FloatArray) -> FloatArray:
    return 0.5 + 0.5 * np.tanh(0.5 * values)
