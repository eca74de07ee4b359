"""The part of the queue price for devices that share servers.

Without it, all devices use the server whose last report looked best.

For the edge, the wan and the cloud, a decision pays

    price of a second * time that it occupies this resource * jobs of other devices there * factor

because those jobs, and the ones that follow them, wait that much longer. Servers report the jobs
(runtime/core/peers/contention.py). So a price rises until enough devices go elsewhere.

Between two reports, other devices add work that this one does not know of. So a decision also pays
for the risk of a miss. A crowd is a large number of requests from other devices. In a crowd, a
decision pays more for the edge's queue, and keeps a wider margin. The risk of a miss is highest
when a crowd starts at once, so a device's first requests pay most for that risk.

Arrays have a column for each of N observations (`RawState`). `factors` has five rows, the fields of
FleetFactors: the factors of edge, wan and cloud, the margin, and the extra margin of the first
requests. A margin is a share of the deadline that a request should leave unused.
`RawState.contention` has the other devices' jobs, their number, and this device's requests so far;
None stands for no others.

Source: marginal cost pricing, as in Mendelson, "Pricing computer services: queueing effects",
Communications of the ACM 1985.
"""

from __future__ import annotations

import msgspec
import numpy as np
import numpy.typing as npt

from drlctl.envs.cost.latency import MAX_COUNT, MIN_RATE_BYTES_PER_S, compute_machine_factors
from drlctl.envs.cost.model import CostModel
from drlctl.envs.observation_batch import (
    NUM_OTHERS,
    NUM_REQUESTS,
    OTHERS_JOBS,
    FloatArray,
    RawState,
)
from drlctl.envs.scenario import FleetFactors
from drlctl.runtime.core.reports.trends import LEAST_GAP_S

HALF_CROWD = 300.0
"""The size of a crowd at which its extra prices reach half their maximum.

It is a number of other devices' requests within one deadline.
"""
CROWD_QUEUE_FACTORS = (0.0, 0.0, 9.0)
"""The growth of the queue factors of device, uplink and edge in an endless crowd.

Each factor is higher by this multiple of itself.
"""
CROWD_MARGIN = 0.15
CROWD_FIRST_MARGIN = 4.0
"""The two margins of FleetFactors rise by these times the square of the crowd.

All these constants were fitted to simulated fleets.
"""
FIRST_REQUESTS = 10.0
"""Number of requests over which the extra margin of the first ones falls by a factor of e."""
_NO_MARGIN_S = 1e-9
_USUAL_FACTORS = FleetFactors()


def estimate_crowd(raw: RawState, deadline_s: float) -> FloatArray:
    """Estimate the crowd level [N], from 0 for a lone device to 1 for an endless crowd.

    Assumes that all devices have this one's request rate.
    """
    if raw.contention is None:
        return np.zeros(len(raw))

    smoothed_per_s = np.minimum(raw.arrival_rate_per_s, MAX_COUNT)
    recent_per_s = 1 / np.maximum(raw.recent_gap_s, LEAST_GAP_S)
    own_per_s = np.maximum(smoothed_per_s, recent_per_s)

    num_others = np.minimum(raw.contention[NUM_OTHERS], MAX_COUNT)
    squared = (num_others * own_per_s * deadline_s / HALF_CROWD) ** 2
    return squared / (1 + squared)


def compute_margin(contention: FloatArray, crowd: FloatArray, factors: FloatArray) -> FloatArray:
    """Compute the safety margin [N] as a share of the deadline. It is 0 without other devices.

    Args:
        contention: `RawState.contention`.
        crowd: The result of `estimate_crowd`.
        factors: The fields of FleetFactors, whose last two rows are the margins.
    """
    margin = factors[3] + CROWD_MARGIN * crowd**2
    first_margin = factors[4] + CROWD_FIRST_MARGIN * crowd**2
    decay = np.exp((1 - contention[NUM_REQUESTS]) / FIRST_REQUESTS)
    has_others = contention[NUM_OTHERS] > 0
    return ((margin + first_margin * decay) * has_others).astype(crowd.dtype)


class FleetPrice:
    """Estimates how a cost model's D decisions affect other devices, and are affected by them.

    `factors` [5, N] or [5, 1] are the fields of FleetFactors.
    """

    def __init__(self, cost_model: CostModel, dtype: npt.DTypeLike) -> None:
        self._cost_model = cost_model
        edge_s, cloud_s = (
            cost_model.mean(f"{tier}_s") * cost_model.cores(tier).load_factor
            for tier in ("edge", "cloud")
        )
        self._demands = np.transpose([edge_s, cost_model.mean("wan_bytes"), cloud_s]).astype(dtype)
        """[D, 3] what each decision occupies: edge seconds, wan bytes, and cloud seconds."""
        self._sends = cost_model.mean("uplink_bytes")[:, None] > 0
        factors = msgspec.structs.astuple(cost_model.fleet_factors or _USUAL_FACTORS)
        self.factors = np.array(factors, dtype)[:, None]
        """[5, 1] the cost model's fleet factors, or the default ones."""

    def estimate_lost_s(self, raw: RawState, factors: FloatArray) -> FloatArray:
        """Estimate the seconds of extra waiting that each decision causes other devices, [D, N]."""
        if raw.contention is None:
            jobs = np.zeros((3, len(raw)))
        else:
            jobs = np.minimum(raw.contention[OTHERS_JOBS], MAX_COUNT)

        # The rows are edge, wan and cloud. The wan's demands are bytes, so its row is divided by
        # the rate.
        jobs *= factors[:3]
        jobs[1] /= np.maximum(raw.wan_rate_bytes_per_s, MIN_RATE_BYTES_PER_S)

        # An edge that is slower or has fewer cores than the usual one is occupied for longer.
        if raw.machines is not None:
            jobs[0] *= compute_machine_factors(self._cost_model, raw.machines)[2]
        if raw.input_scale is not None:
            jobs *= raw.input_scale
        return self._demands @ jobs.astype(self._demands.dtype)

    def estimate_risk(
        self, latency_s: FloatArray, miss: FloatArray, deadline_s: FloatArray, margin: FloatArray
    ) -> FloatArray:
        """Estimate an offloaded request's probability of a miss beyond the predicted `miss`.

        It is a half at the deadline, and falls by a factor of e with each margin before it.
        `margin` is [N], and the result is [D, N].
        """
        spare = np.maximum(deadline_s - latency_s, 0.0) / (margin * deadline_s + _NO_MARGIN_S)
        is_at_risk = self._sends * (margin > 0)
        return is_at_risk * (1 - miss) * np.exp(-spare) / 2
