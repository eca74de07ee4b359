"""The worth of each decision for an insured request, whose offload may fail without a miss.

The device's safety net (runtime/core/reserve.py) then answers with a backup. So a decision's *loss*
is the expected error of the response that the client will get, beyond that of the full model. The
device's time after the next arrival adds its price, as in the net's own choice of a backup, and so
does the time on an uplink that cannot carry all requests. A server that can hardly take them all
must also keep time for the next ones.

All arrays are [D, N], for D decisions and N requests. R of the decisions stay on the device.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from drlctl.envs.cost.degradation import FOLLOWING_SHARE
from drlctl.envs.cost.latency import Inputs
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.throughput import Occupancy
from drlctl.envs.cost.timeline import Timeline
from drlctl.envs.observation_batch import FloatArray
from drlctl.runtime.core.reserve import (
    DELIVERY_SHARE,
    FREE_LOAD,
    LATENCY_SPREAD,
    PRICE_SHARE,
    RUNG_FACTOR,
)
from drlctl.runtime.messages.common import LossLevel

Mask = npt.NDArray[np.bool_]

TOLERANCE = 0.01
"""Losses that differ by less than this count as equal, so the policy chooses by its own costs."""
MISS_LOSS = 2.0
"""The loss of a miss, for a decision that the net cannot insure: a wrong response counts 1."""
OF_OVERDUE = 1.0
"""The further time on the uplink for each second by which its acknowledgement is late."""
LEAST_GAIN = 0.002
"""An offload that will probably fail must save at least this much of its backup's error."""
_TINY_S = 1e-6
_HOPELESS = 100.0
"""The largest ratio of needed to available time. It keeps powers finite in float32."""


class Latencies(NamedTuple):
    """The rows of a Timeline (timeline.py) that insurance needs, and the work on the device."""

    device_s: FloatArray
    """The result of `Insurance.compute_device_s`."""
    latency_s: FloatArray
    wait_s: FloatArray
    uplink_wait_s: FloatArray
    """The uplink's backlog at the time at which the request would reach it without waiting."""
    sending_s: FloatArray
    miss: FloatArray


class Assessment(NamedTuple):
    """What an insured request can expect of each decision."""

    loss: FloatArray
    """Infinite for a decision that is not possible, or that would take the reserve."""
    extra_error: FloatArray
    """The expected error of its response, minus that of the decision itself."""
    is_covered: Mask
    """Whether the request is on time whatever happens to the link."""


class Insurance:
    """Assesses the decisions of a cost model with graceful degradation."""

    def __init__(self, cost_model: CostModel) -> None:
        is_degraded = np.array(cost_model.loss_levels) == LossLevel.DEGRADED
        errors = cost_model.mean("expected_error")
        self.accuracy = 1 - errors[:, None]
        exact_error = min(errors[~is_degraded], default=errors.min())
        self._losses = np.where(is_degraded, errors - exact_error, 0.0).clip(min=0.0)[:, None]
        self._device_s = cost_model.mean("device_s")[:, None]
        self._decoding_s = cost_model.average(cost_model.decoding_s["device_s"])[:, None]
        self._s_per_byte = cost_model.average(cost_model.per_file_byte["device_s"])[:, None]
        self._is_local = cost_model.mean("uplink_bytes")[:, None] == 0
        self._rungs = np.flatnonzero(self._is_local)
        has_stages = np.array([[decision.cuts[0] > 0] for decision in cost_model.decisions])
        self._is_partitioned = has_stages & ~self._is_local
        self._load_factor = cost_model.cores("device").load_factor
        self._occupancy = Occupancy(cost_model)

    def can_back_up(self, possible: Mask) -> Mask:
        """Find the requests for which a `possible` decision stays on the device, [N].

        The assessment of the others is meaningless, and it needs at least one of these.
        """
        has_rung: Mask = np.logical_or.reduce(possible[self._rungs], axis=0)
        return has_rung

    def compute_device_s(self, exit_paths: Timeline) -> FloatArray:
        """Compute each decision's work on the device, for the requests of a timeline of exit paths.

        The cost model's times include the decoding of a file of mean size. A larger file takes
        longer, and tensors are not decoded.
        """
        device_s = self._device_s
        if exit_paths.more_bytes is not None:
            more_s = self._s_per_byte * exit_paths.more_bytes
            if exit_paths.size_powers is not None:
                more_s = np.where(exit_paths.size_powers[0] > 0, -self._decoding_s, more_s)
            device_s = np.maximum(device_s + more_s, 0.0)
        return device_s * exit_paths.inputs["device_time"]

    def find_fitting(self, state: Inputs, reserve: FloatArray, device_s: FloatArray) -> Mask:
        """Find the decisions whose work on the device leaves the reserve of other requests."""
        done_in_s = state["device_backlog_s"] + RUNG_FACTOR * device_s
        fits: Mask = (device_s == 0) | (done_in_s <= reserve[1])
        return fits

    def assess(
        self, state: Inputs, reserve: FloatArray, possible: Mask, times: Latencies
    ) -> Assessment:
        """Assess the `possible` decisions. `reserve` is `RawState.reserve`."""
        reserve_s, spare_s = reserve
        backlog_s = state["device_backlog_s"]
        device_s = times.device_s
        rung_s = np.where(possible & self._is_local, device_s, np.inf)
        is_fastest = possible & (rung_s <= rung_s.min(axis=0)) & self._is_local
        price_per_s = self._price_device_second(state, rung_s, is_fastest)
        free_s = np.maximum(state.mean_gap_s - state.waited_s, 0.0)

        # Each offload is tried with each rung as its backup, [D, R, N].
        chance = self._estimate_chance(state, times)
        rungs = self._rungs
        both_s = device_s[:, None] + rung_s[rungs]
        may_follow = (backlog_s + RUNG_FACTOR * both_s <= spare_s) | is_fastest[rungs]
        both_s = np.where(may_follow, both_s, 0.0)
        gain = np.maximum(self._losses[rungs] - self._losses[:, None], 0.0)
        errors = np.where(may_follow, self._losses[rungs] - chance[:, None] * gain, np.inf)
        losses = errors + price_per_s * np.maximum(backlog_s + both_s - free_s, 0.0)
        best = losses.argmin(axis=1)[:, None]
        offload_loss = np.take_along_axis(losses, best, axis=1)[:, 0]
        offload_error = np.take_along_axis(errors, best, axis=1)[:, 0].clip(max=1.0)
        saved = chance * np.take_along_axis(gain, best, axis=1)[:, 0]
        is_futile = (saved < LEAST_GAIN) & (chance < 0.5)

        # As in the net, a partitioned request is covered if its backup keeps up with the arrivals.
        covered_in_s = backlog_s + RUNG_FACTOR * device_s + reserve_s
        has_time = (device_s == 0) | (covered_in_s <= (1 - DELIVERY_SHARE) * state.deadline_s)
        keeps_up = has_time & (covered_in_s <= state.mean_gap_s)
        is_bare = self._is_partitioned & ~keeps_up
        fits = self.find_fitting(state, reserve, device_s) & (
            (has_time & ~is_futile) | self._is_local | is_bare
        )

        own_loss = self._losses + price_per_s * np.maximum(backlog_s + device_s - free_s, 0.0)
        is_alone = self._is_local | is_bare
        loss = np.where(is_alone, own_loss + MISS_LOSS * times.miss * is_bare, offload_loss)
        local_loss = np.where((possible & fits & self._is_local) | is_fastest, own_loss, 1.0).min(
            axis=0
        )
        loss += self._price_uplink(state, times.sending_s, local_loss, possible)
        # Once the reserve is spent, a partition that needs less time than any backup still helps.
        is_lighter = is_bare & (device_s < rung_s.min(axis=0))
        is_usable = (possible & (fits | is_lighter)) | is_fastest
        return Assessment(
            loss=np.where(is_usable, loss, np.inf),
            extra_error=np.where(is_alone, 0.0, offload_error - self._losses),
            is_covered=is_usable & ~is_bare,
        )

    def _price_uplink(
        self, state: Inputs, sending_s: FloatArray, local_loss: FloatArray, possible: Mask
    ) -> FloatArray:
        """Compute the loss of the requests that each decision would keep from the uplink.

        An upload displaces others if the link is too slow for all exact inputs, and would stay busy
        without it. They then have the `local_loss` [N] of the best decision on the device.
        """
        is_exact_offload = possible & ~self._is_local & (self._losses == 0)
        exact_s = np.where(is_exact_offload, sending_s, np.inf).min(axis=0)
        stays_busy = 1 - np.exp(-state.uplink_queue / state.mean_gap_s)
        scarcity = _compute_scarcity(exact_s / state.mean_gap_s)
        displaced = sending_s / np.maximum(exact_s, _TINY_S)
        price: FloatArray = scarcity * stays_busy * displaced * local_loss
        return price

    def _price_device_second(
        self, state: Inputs, rung_s: FloatArray, is_fastest: Mask
    ) -> FloatArray:
        """Compute the agreement that a second of the device would add to other requests, [N]."""
        usable_s = (1 - DELIVERY_SHARE) * (state.deadline_s + state.waited_s)
        is_usable = RUNG_FACTOR * rung_s <= usable_s
        least_loss = np.where(is_usable, self._losses, 1.0).min(axis=0)
        best_s = np.where(is_usable & (self._losses <= least_loss), rung_s, 0.0).max(axis=0)
        gain = np.where(is_fastest, self._losses, 1.0).min(axis=0) - least_loss
        gain_per_s = np.maximum(gain, 0.0) / np.maximum(best_s - rung_s.min(axis=0), _TINY_S)

        load = best_s * self._load_factor / state.mean_gap_s
        price_per_s: FloatArray = PRICE_SHARE * gain_per_s * _compute_scarcity(load)
        return price_per_s

    def _estimate_chance(self, state: Inputs, times: Latencies) -> FloatArray:
        """Estimate the probability that each offload is on time.

        Only the time on the uplink is uncertain, and the logarithm of its error is logistic.
        """
        device_s = times.device_s
        queue_s = state.uplink_queue + OF_OVERDUE * state.uplink_overdue_s
        ready_s = (state["device_backlog_s"] + device_s) * (device_s > 0)
        link_s = np.maximum(queue_s - ready_s, 0.0) + times.sending_s

        # The request waits for the uplink only as long as it does not wait for the device.
        for_link_s = np.maximum(times.uplink_wait_s - (ready_s - device_s), 0.0)
        certain_s = times.latency_s - times.sending_s - np.minimum(for_link_s, times.wait_s)
        usable_s = (1 - DELIVERY_SHARE) * state.deadline_s - self._find_following_s(state, times)
        available_s = np.maximum(usable_s - certain_s, _TINY_S)
        share = np.minimum(link_s / available_s, _HOPELESS)
        chance: FloatArray = (certain_s < usable_s) / (1 + share ** (1 / LATENCY_SPREAD))
        return chance

    def _find_following_s(self, state: Inputs, times: Latencies) -> FloatArray:
        """Compute the time that a busy server must keep for the requests that arrive meanwhile.

        Without it, offloads would fill the server's queue up to their deadlines, and a burst would
        then need more backups than the device can compute.
        """
        edge_s, cloud_s = (self._occupancy.find_load_s(tier, state) for tier in ("edge", "cloud"))
        load = np.maximum(edge_s, cloud_s) * state["arrival_rate_per_s"]
        following_s: FloatArray = FOLLOWING_SHARE * load * (state["waited_s"] + times.wait_s)
        return _compute_scarcity(load) * following_s


def _compute_scarcity(load: FloatArray) -> FloatArray:
    """Map a resource's utilisation to 0 up to FREE_LOAD, and from there linearly to 1."""
    return np.clip((load - FREE_LOAD) / (1 - FREE_LOAD), 0.0, 1.0)


def find_best(loss: FloatArray, among: Mask) -> Mask:
    """Find the decisions whose loss is about the least `among` some. One of those remains."""
    least = np.where(among, loss, np.inf).min(axis=0)
    is_best: Mask = among & (loss <= least + TOLERANCE)
    return is_best
