"""The two rules of the action mask (action_mask.py) for graceful degradation.

The contract of graceful degradation is that a degraded decision is allowed only if nothing better
suffices. `drop_needlessly_degraded` implements it.

A decision suffices if it is very likely on time, is cheap at the present prices of the budgets, and
leaves time for the next requests. About `arrival rate * wait` requests arrive while this one waits
(Little's law). Each of them would occupy the decision's bottleneck as long as it does. So under
lasting overload the wait settles where the best variant that keeps up is just sufficient.

The frames of a video keep coming, and each change of their codec costs a key frame. So for them, a
decision also has to fit into their share of the link, even while the link is idle.

All decisions that are at least as accurate as the best sufficient one stay allowed, and the policy
chooses among them. A server that sheds requests reports pressure, which calls for more reserve on
all its devices.

For a request that is late already, only the fastest decisions suffice. An insured request for which
only degraded decisions suffice gets those with the least expected loss (insurance.py).

`drop_overloading` then removes the decisions that would let the queue grow until requests are shed.
That is a rule of thumb, and no rule of the owner. It was developed on busy_site's row `3x`. The
other constants are not tuned. `python -m benchmarks.serving.sites busy-3x-degrade` shows their
effect.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from drlctl.envs.cost.latency import Inputs
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.throughput import Occupancy
from drlctl.envs.observation_batch import FloatArray
from drlctl.runtime.core.latency import SAFETY_SHARE
from drlctl.runtime.core.packet_sizes import USABLE_SHARE
from drlctl.runtime.messages.common import LossLevel

MAX_RISK = 0.05
"""The highest risk of a sufficient decision. See `DegradationMask.find_sufficient`."""
FOLLOWING_SHARE = 0.5
"""The share of the next requests for which time is reserved.

They have later deadlines, and may use other machines.
"""
PRESSURE_FACTOR = 3.0
"""The further reserve at full pressure, as a multiple of the latency. Quick requests stay exact."""
LATE_FACTOR = 1.25
"""For a late request, a decision counts as the fastest up to this multiple of the least latency.

So a server does not degrade a response to save a few milliseconds.
"""


class DegradationMask:
    """Applies both rules to the D decisions of a cost model with loss levels.

    All arrays are [D, N], for N requests.
    """

    def __init__(self, cost_model: CostModel) -> None:
        is_degraded = np.array(cost_model.loss_levels) == LossLevel.DEGRADED
        self._errors = np.where(is_degraded, cost_model.mean("expected_error"), -1.0)[:, None]
        """[D, 1] the expected error of each degraded decision, and -1 for the others."""
        self._occupancy = Occupancy(cost_model)

    def find_sufficient(
        self,
        allowed: npt.NDArray[np.bool_],
        state: Inputs,
        latency_s: FloatArray,
        wait_s: FloatArray,
        link_s: FloatArray,
        *,
        risk: FloatArray,
    ) -> npt.NDArray[np.bool_]:
        """Find the decisions that suffice.

        Args:
            allowed: The decisions that the earlier rules have left.
            state: The states of the N requests.
            latency_s: The predicted latency.
            wait_s: The part of the latency that is spent in queues.
            link_s: The sending time on the slower link.
            risk: The probability of a miss, plus the budgets' price of the decision in misses.
        """
        safety_s = SAFETY_SHARE * (state["waited_s"] + state.deadline_s)
        reserve_s = self._compute_reserve_s(state, latency_s, wait_s, link_s) + safety_s
        is_on_time = latency_s + reserve_s <= state.deadline_s
        suffices: npt.NDArray[np.bool_] = allowed & (risk <= MAX_RISK) & is_on_time
        if state.frame_gap_s is not None:
            suffices &= fits_link(state.frame_gap_s, link_s)
        return suffices

    def drop_needlessly_degraded(
        self, allowed: npt.NDArray[np.bool_], suffices: npt.NDArray[np.bool_]
    ) -> npt.NDArray[np.bool_]:
        """Remove the degraded decisions that are less accurate than the best sufficient one."""
        least_error = np.where(suffices, self._errors, np.inf).min(axis=0)
        is_as_accurate: npt.NDArray[np.bool_] = self._errors <= least_error
        return allowed & is_as_accurate

    def drop_overloading(
        self,
        allowed: npt.NDArray[np.bool_],
        state: Inputs,
        latency_s: FloatArray,
        wait_s: FloatArray,
        link_s: FloatArray,
    ) -> npt.NDArray[np.bool_]:
        """Remove the decisions that do not keep up, if a less accurate one does.

        A decision keeps up if it is on time and leaves enough time for the next requests. If none
        leaves enough, those that come closest count. The arguments are those of
        `find_sufficient`.
        """
        is_on_time = allowed & (latency_s <= state.deadline_s)
        if state.frame_gap_s is not None:
            fits = is_on_time & fits_link(state.frame_gap_s, link_s)
            is_on_time = np.where(fits.any(axis=0), fits, is_on_time)
        reserve_s = self._compute_reserve_s(state, latency_s, wait_s, link_s)
        needed_s = np.where(is_on_time, latency_s + reserve_s, np.inf)
        limit_s = np.maximum(state.deadline_s, needed_s.min(axis=0))
        keeps_up: npt.NDArray[np.bool_] = is_on_time & (needed_s <= limit_s)

        largest_error = np.where(keeps_up, self._errors, -1.0).max(axis=0)
        has_no_alternative: npt.NDArray[np.bool_] = self._errors >= largest_error
        return keeps_up | (allowed & has_no_alternative)

    def _compute_reserve_s(
        self, state: Inputs, latency_s: FloatArray, wait_s: FloatArray, link_s: FloatArray
    ) -> FloatArray:
        """Compute the time to reserve for the requests that arrive while this one waits."""
        num_following = state["arrival_rate_per_s"] * (state["waited_s"] + wait_s)
        bottleneck_s = self._occupancy.find_bottleneck_s(state, link_s)
        following_s = FOLLOWING_SHARE * num_following * bottleneck_s
        if state.pressure is None:
            return following_s
        return following_s + PRESSURE_FACTOR * state.pressure * latency_s


def fits_link(frame_gap_s: FloatArray, link_s: FloatArray) -> npt.NDArray[np.bool_]:
    """Find the decisions that the link could carry for every frame; all for other requests."""
    return (link_s <= USABLE_SHARE * frame_gap_s) | (frame_gap_s == 0)


def find_fastest(allowed: npt.NDArray[np.bool_], latency_s: FloatArray) -> npt.NDArray[np.bool_]:
    """Find the allowed decisions that are about as fast as the fastest, [D, N]."""
    least_s = np.where(allowed, latency_s, np.inf).min(axis=0)
    is_fastest: npt.NDArray[np.bool_] = allowed & (latency_s <= LATE_FACTOR * least_s)
    return is_fastest
