"""The action mask, which says among which decisions an agent may choose.

`ActionMask.compute` puts the mask together from seven rules. Each of them removes decisions.

The first four are constraints. A decision that passes them is *allowed*, and
`Predictor.find_allowed` (predictor.py) applies them in this order:

1. The decision needs a server that is unreachable, or a codec that is not offered.
   See `Predictor._find_reachable`.
2. It reveals more of the input than the request's privacy limit permits.
   See `Predictor._find_private_enough`.
3. It is lossier than the request accepts.
   See `Predictor._find_exact_enough`.
4. It degrades the prediction, although a more accurate decision suffices.
   See `DegradationMask.drop_needlessly_degraded` (degradation.py).

The other three are rules of thumb, which choose among the allowed decisions:

5. It computes or encodes on the device, although sending the plain input is faster and costs no
   more in other respects. A camera's own packets take the place of the plain input, and so does
   `compact` where it is faster and no more expensive.
   See `ActionMask._find_slower_than_plain`.
6. It encodes the input, although that costs more and the link is not the bottleneck.
   See `ActionMask._find_needless_encodings`.
7. It lets the queue grow, although a less accurate decision keeps up.
   See `DegradationMask.drop_overloading` (degradation.py).

Rules 2 to 4 are the owner's rules, which episodes enforce even if a policy ignores the mask
(owner_rules.py). Rules 4 and 7 apply only with graceful degradation. Rules 5 and 6 together are the
rule against *detours*, without which the pretrained policy takes too many on a weak device.
Without the rules of thumb, fewer requests are on time in overload and in bursts.

If only degraded decisions suffice for an insured request, its expected losses (insurance.py) take
the place of rules 5 to 7. For a late request, rules 4 and 7 keep the fastest decisions.

All arrays are [D, N], for D decisions and N requests. The constants were set by hand, on 32
simulated scenarios.
"""

from __future__ import annotations

from functools import lru_cache

import numpy as np
from msgspec.structs import replace

from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.cost.throughput import Occupancy
from drlctl.envs.cost.timeline import BoolArray, Timeline
from drlctl.envs.observation_batch import FloatArray, RawState
from drlctl.runtime.messages import Decision
from drlctl.runtime.transport.codecs.compact import COMPACT
from drlctl.runtime.transport.codecs.video import CAMERA

ROUNDING = 1e-5
"""Relative error of a cost in float32."""
LINK_WEIGHT = 2.0
"""Extra weight of the sending time when a decision is compared with plain offloading.

It accounts for the other requests that wait for the link.
"""


class ActionMask:
    """Computes the action mask for a predictor's decisions."""

    def __init__(self, predictor: Predictor) -> None:
        self._predictor = predictor
        model = predictor.cost_model
        self._occupancy = Occupancy(model)
        self._plain = np.array(_list_alternatives(model.decisions, model.exit_ends, "identity"))
        """[D] the index of each decision's plain alternative."""
        self._camera = np.array(_list_alternatives(model.decisions, model.exit_ends, CAMERA))
        """The same with a camera's packets."""
        self._compact = np.array(_list_alternatives(model.decisions, model.exit_ends, COMPACT))
        """The same with `compact`."""
        is_plain = np.array(
            [each.cuts[0] == 0 and each.codec == "identity" for each in model.decisions]
        )
        self._has_camera = (is_plain & (self._camera != np.arange(len(is_plain))))[:, None]
        """[D, 1] whether a decision sends the plain input, and has the alternative `camera`."""
        self._bulky = np.flatnonzero(is_plain & (self._compact != np.arange(len(is_plain))))
        """The indices of those that have the alternative `compact`."""
        self._encoded = np.flatnonzero(
            [
                each.cuts[0] == 0 and each.codec not in ("identity", CAMERA)
                for each in model.decisions
            ]
        )
        """The indices of the decisions that encode the input and send it."""

        objective = model.objective
        accuracy = 1 - model.mean("expected_error")
        self._miss_prices = (objective.miss + objective.error * accuracy)[:, None]
        """[D, 1] what a miss costs: its own weight, and that of the correct prediction it loses."""

    def compute(self, raw: RawState, timeline: Timeline) -> tuple[BoolArray, BoolArray]:
        """Apply all rules to N requests.

        Args:
            raw: The observations of the requests.
            timeline: The result of the predictor's last call, `run(raw)`.

        Returns:
            The allowed decisions, and the action mask. The mask keeps at least one of a request's
            allowed decisions.
        """
        # Rules 1 to 4.
        allowed = self._predictor.find_allowed(raw, timeline).T

        # Rules 5 and 6.
        is_detour = self.find_detours(allowed, timeline, self.compute_other_cost(timeline))

        # Rule 7.
        mask = self._predictor.drop_overloading(allowed & ~is_detour, timeline)
        return allowed, mask

    def compute_on_time_cost(self, timeline: Timeline) -> FloatArray:
        """Compute the predicted cost without the term for misses."""
        per_miss = self._miss_prices + timeline.goal_prices[0]
        return timeline.cost - per_miss * timeline.miss

    def compute_other_cost(self, timeline: Timeline) -> FloatArray:
        """Compute the predicted cost without the terms for latency and misses."""
        per_second = self._predictor.cost_model.objective.latency_per_s
        return self.compute_on_time_cost(timeline) - per_second * timeline.charged

    def find_detours(
        self, allowed: BoolArray, timeline: Timeline, other_cost: FloatArray
    ) -> BoolArray:
        """Find the detours (rules 5 and 6) whose plain alternative is allowed.

        `other_cost` is the result of `compute_other_cost`.
        """
        is_detour = self._compare(self._plain, allowed, timeline, other_cost)
        if timeline.surplus is not None:
            is_detour |= self._compare(self._camera, allowed, timeline, other_cost)
            is_detour |= self._compare_with_compact(allowed & ~is_detour, timeline, other_cost)
        if timeline.insured is not None:  # their expected losses tell which detours pay
            is_detour &= ~timeline.insured.applies
        if timeline.surplus is not None:
            is_detour |= self._has_camera & allowed.take(self._camera, axis=0)
        return is_detour

    def _compare(
        self, plain: np.ndarray, allowed: BoolArray, timeline: Timeline, other_cost: FloatArray
    ) -> BoolArray:
        """Find the detours, given the index of each decision's alternative."""
        is_detour = self._find_slower_than_plain(plain, timeline, other_cost)
        if self._encoded.size:
            is_detour[self._encoded] |= self._find_needless_encodings(plain, timeline)
        return is_detour & allowed.take(plain, axis=0)

    def _compare_with_compact(
        self, left: BoolArray, timeline: Timeline, other_cost: FloatArray
    ) -> BoolArray:
        """Find the detours beside a decision with `compact` that is `left`.

        The plain input is one only if it is slower, and so keeps a fast link to itself.
        """
        is_detour = self._compare(self._compact, left, timeline, other_cost)
        plain, compact = self._bulky, self._compact[self._bulky]
        is_slower = timeline.latency_s[plain] > timeline.latency_s[compact]
        is_no_cheaper = timeline.cost[plain] * (1 + ROUNDING) >= timeline.cost[compact]
        is_detour[plain] = left[compact] & is_slower & is_no_cheaper
        return is_detour

    def _find_slower_than_plain(
        self, plain: np.ndarray, timeline: Timeline, other_cost: FloatArray
    ) -> BoolArray:
        """Rule 5: find the decisions that are slower than their plain alternative, and no cheaper.

        The time leaves out waiting, and the cost leaves out latency and misses.
        """
        sending_s = timeline.uplink_s + timeline.wan_s
        time_s = timeline.latency_s - timeline.wait_s + LINK_WEIGHT * sending_s
        is_slower = time_s > time_s.take(plain, axis=0)

        tolerance = ROUNDING * timeline.cost
        is_no_cheaper = other_cost + tolerance >= other_cost.take(plain, axis=0)
        return is_slower & is_no_cheaper

    def _find_needless_encodings(self, plain: np.ndarray, timeline: Timeline) -> BoolArray:
        """Rule 6: find the encodings that cost more than a plain input that the link keeps up with.

        The result has a row for each decision in `_encoded`.
        """
        plain = plain[self._encoded]
        link_s = timeline.compute_slower_link_s()
        link_keeps_up = link_s < self._occupancy.find_bottleneck_s(timeline.inputs, link_s)
        costs_more = timeline.cost[self._encoded] > timeline.cost[plain]
        return link_keeps_up[plain] & costs_more


@lru_cache(maxsize=32)
def _list_alternatives(
    decisions: tuple[Decision, ...], exit_ends: tuple[int, ...], codec: str
) -> tuple[int, ...]:
    """For each decision, find the one that sends the input in `codec` to the same last server.

    Returns their indices, [D]. A decision that has no such alternative gets its own index.
    """
    indices = {decision: index for index, decision in enumerate(decisions)}
    alternatives = []
    for decision in decisions:
        p, q = decision.cuts
        end = exit_ends[decision.exit]
        plain_cuts = (0, end) if q == end else (0, 0)
        plain = replace(decision, cuts=plain_cuts, codec=codec)

        # A decision that is partitioned only between servers is no detour, and nor are the packets.
        is_direct = decision.codec == CAMERA or (decision.codec == "identity" and p == 0)
        is_replaced = decision.codec == "identity" and decision.cuts == plain_cuts
        if p < end and (not is_direct or is_replaced) and plain in indices:
            alternatives.append(indices[plain])
        else:
            alternatives.append(indices[decision])
    return tuple(alternatives)
