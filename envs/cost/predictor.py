"""Predicted latency, energy and cost of D decisions in N observed states, computed with arrays.

Heuristics and the feature encoder use a `Predictor`. Its `run` is fast, and returns a `Timeline` of
reused buffers. Its `predict` returns a `Prediction` of new arrays, which also splits the latency
into parts. V is the number of exit paths of all decisions.

A request passes up to five queues:

    device --- uplink --- edge --- wan --- cloud --- back down

    arrival at queue k = service times and delays before it + waiting times before it
    wait at queue k    = max(0, present backlog of queue k - arrival at queue k)

So a request that first spends 30 ms on the device finds the edge's backlog 30 ms smaller. The
backlogs of edge and cloud are those that the device expects (runtime/core/device/routes.py).
`overheads.base_s` delays no arrival, because it is partly before the observation and partly after
the response.

With late(k) = backlog of queue k - service times and delays before it, the total wait up to queue k
is

    W(k) = W(k-1) + max(0, late(k) - W(k-1)) = max(W(k-1), late(k))

So the latency needs one matrix product (envs/cost/latency.py) and one maximum.

These are computed for each exit path (envs/cost/exit_paths.py). Latency, probability of a miss, and
cost of a decision are the means over its exit paths.

The cost is the price (envs/objective.py) of the expected quantities. A request ends by its
deadline, and a miss counts as a wrong response. The prices of the device's goals are added to the
weights, so that every policy that uses predicted costs follows them. The uplink sends a payload
completely even after the deadline, so a predicted miss costs the radio energy of the whole payload.
A request that uses the radio also pays for waking it (the promotion), and for the time that it
stays awake longer (the tail). Later requests profit from a radio that is awake, so the prediction
counts at most the recent time between two requests as idle. It adds nothing if heartbeats keep the
radio awake anyway.

The cost model of a network for images describes a file of mean size. `_FileEffects` corrects that
for each request's size. Such a network may also get tensors. They are not decoded, and are so much
larger that their correction needs the square of the size. All compute times and payload sizes are
proportional to a request's `input_scale`. The bytes of `compact` and of a video codec are those
that the observation offers (envs/cost/offers.py).

`compute_queue_cost` adds what a decision costs other requests, and `find_allowed` applies the
first four rules of the action mask (envs/cost/action_mask.py).

Arrays inside are [term, V or D, N], so that rows of states are contiguous. So are those of a
Timeline. A Prediction has [N, D].
"""

from __future__ import annotations

from functools import cached_property
from typing import Any, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from drlctl.envs.cost.buffers import BySize
from drlctl.envs.cost.degradation import DegradationMask, find_fastest, fits_link
from drlctl.envs.cost.delay_price import DelayPrice, price_delay
from drlctl.envs.cost.fleet_price import (
    CROWD_QUEUE_FACTORS,
    FleetPrice,
    compute_margin,
    estimate_crowd,
)
from drlctl.envs.cost.insurance import Insurance, Latencies, find_best
from drlctl.envs.cost.latency import (
    COLUMNS,
    LINEAR,
    build_file_terms,
    build_linear_terms,
    build_tensor_terms,
    compute_returns_s,
    find_uses,
)
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.offers import OfferEffects
from drlctl.envs.cost.risk import estimate_miss
from drlctl.envs.cost.timeline import CHARGES, BoolArray, InsuredChoice, Timeline
from drlctl.envs.objective import is_linear, price, price_miss
from drlctl.envs.observation_batch import ROW, FloatArray, RawState
from drlctl.runtime.energy.model import RadioStates, estimate_request_joules
from drlctl.runtime.energy.radio import compute_wake_cost
from drlctl.runtime.messages import Observation
from drlctl.runtime.messages.common import LossLevel
from drlctl.runtime.messages.telemetry import NO_PRICES


class ExpectedQuantities(NamedTuple):
    """Expected values of the quantities in envs/objective.py, for each exit path."""

    latency_s: FloatArray
    miss: FloatArray
    error: FloatArray
    energy_joules: FloatArray
    uplink_bytes: FloatArray
    leakage: FloatArray
    memory_bytes: FloatArray
    wan_bytes: FloatArray


class Prediction(msgspec.Struct, frozen=True, kw_only=True):
    """Predictions for N states and D decisions, float64 [N, D]; from `predict_one` [D].

    latency_s = overheads.base_s + device_s + uplink_s + edge_s + wan_s + cloud_s, and each of these
    includes waiting.
    """

    latency_s: FloatArray
    miss: FloatArray
    """Probability of a miss (envs/cost/risk.py)."""
    energy_joules: FloatArray
    cost: FloatArray
    """Expected price."""
    allowed: BoolArray
    """Whether the decision is allowed.

    It is not if it needs an unreachable tier, whose predictions are meaningless, or breaks a limit
    on privacy or losses.
    """
    device_s: FloatArray
    uplink_s: FloatArray
    """Time on the uplink: waiting, sending, both delays, overhead, and sending the result.

    `wan_s` is the same for the wan.
    """
    edge_s: FloatArray
    wan_s: FloatArray
    cloud_s: FloatArray
    wait_s: FloatArray
    """Waiting in all five queues."""
    sending_s: FloatArray
    """Time that the request occupies the uplink."""
    imposed_s: FloatArray
    """Delay imposed on later requests at device, uplink and edge (envs/cost/latency.py)."""


class Predictor:
    """Predicts the latency, energy and cost of every decision of a cost model.

    Start with `predict_one`. The other methods work on a batch of N observations, called states. In
    shapes, D is the number of decisions, and V the number of their exit paths. Use one instance per
    thread, because buffers are reused.

    Args:
        cost_model: The decisions, with their compute times, payload sizes and accuracies.
        dtype: The precision of the arithmetic.

    Example:
        >>> import drlctl, gymnasium
        >>> env = gymnasium.make("drlctl/Placement-v0").unwrapped
        >>> _ = env.reset(seed=1)
        >>> predicted = drlctl.Predictor(env.cost_model).predict_one(env.observed)
        >>> predicted.latency_s.shape  # one value for each decision
        (8,)
        >>> env.cost_model.decisions[predicted.latency_s.argmin()].label()  # the fastest
        'int8 x0 d3-e3'
        >>> env.close()
    """

    def __init__(self, cost_model: CostModel, dtype: npt.DTypeLike = np.float64) -> None:
        self.cost_model = cost_model
        self.uses = find_uses(cost_model)
        self.price_of_miss = price_miss(cost_model.objective, cost_model.deadline_s)
        self._dtype = np.dtype(dtype)
        self._exit_paths = BySize(lambda num: Timeline(cost_model.num_exit_paths, num, dtype))
        self._has_early_exit = cost_model.num_exit_paths > cost_model.num_decisions
        self._mixture: FloatArray | None = None
        """[D, V] the probability of each exit path under each decision.

        It is None if each decision has only one, or if it would be large.
        """
        if self._has_early_exit and cost_model.has_small_mixture:
            self._mixture = cost_model.mixture.astype(dtype)

        # For the latency and the probability of a miss.
        self._linear = build_linear_terms(cost_model).reshape(-1, len(COLUMNS)).astype(dtype)
        self._sends = self.uses["uplink"].astype(dtype)
        self._on_edge = self.uses["edge"].astype(dtype)

        # For the energy.
        self._radio = _find_costly_radio_states(cost_model)
        device_s = np.array([cost_model.device_s, cost_model.per_file_byte["device_s"]], dtype)
        self._joules_per_s = cost_model.compute_power.compute_above_idle_joules(1.0)
        self._computing_joules = self._joules_per_s * device_s[:, :, None]
        """[2, V, 1] the device's compute energy: for a file of mean size, and per further byte."""
        self._joules_per_byte = estimate_request_joules(
            cost_model.compute_power, cost_model.radio_power, 0.0, 1.0, 0.0, received_bytes=0.0
        )

        # For the cost.
        expected = build_expected_quantities(cost_model)
        self._quantities = np.stack(expected, axis=1).astype(dtype)
        """[V, QUANTITIES, CHARGES]"""
        self._charge_prices: FloatArray | None = None
        """[V, 1, CHARGES]; None if the price is not linear in the quantities."""
        if is_linear(cost_model.objective):
            self._charge_prices = price(cost_model.objective, expected)[:, None].astype(dtype)

        # For the action mask.
        self._without_uplink, self._without_wan = _find_unused_links(cost_model)
        self._loss_levels = np.array(cost_model.loss_levels or [LossLevel.EXACT])[:, None]
        self._degradation: DegradationMask | None = None
        if LossLevel.DEGRADED in cost_model.loss_levels:
            self._degradation = DegradationMask(cost_model)
        self._insurance = Insurance(cost_model) if self._degradation is not None else None

        self._offers = OfferEffects(cost_model, dtype) if cost_model.needs_offer.any() else None

        # For the queue cost.
        self._queue_factors = np.array(cost_model.queue_factors, dtype)[:, None]
        self._crowd_factors = np.array(CROWD_QUEUE_FACTORS, dtype)[:, None]
        self._fleet = FleetPrice(cost_model, dtype)
        self._delays = DelayPrice(cost_model, self._without_uplink[:, 0], dtype)

    @cached_property
    def _files(self) -> _FileEffects:
        return _FileEffects(self.cost_model, self._dtype)

    def __deepcopy__(self, memo: dict[int, Any]) -> Predictor:
        """A new predictor. The buffers are views of each other, and copies of them would not be."""
        return Predictor(self.cost_model, self._dtype)

    def run(self, raw: RawState) -> Timeline:
        """Predict every decision in N states, into reused buffers.

        Args:
            raw: The N states.

        Returns:
            This instance's buffers, with rows [D, N]. The next prediction for N states overwrites
            them.
        """
        exit_paths = self.run_exit_paths(raw)
        timeline = self._mix(raw, exit_paths) if self._has_early_exit else exit_paths
        timeline.is_late = raw.is_late
        timeline.takes_reserve = None
        timeline.insured = None if raw.reserve is None else self._insure(raw, timeline, exit_paths)
        return timeline

    def _mix(self, raw: RawState, exit_paths: Timeline) -> Timeline:
        """Average a timeline of exit paths over each decision."""
        if exit_paths.mixed is None:
            num_decisions = self.cost_model.num_decisions
            exit_paths.mixed = Timeline(num_decisions, len(raw), self._dtype, exit_paths.inputs)

        timeline = exit_paths.mixed
        timeline.rows[...] = self._average(exit_paths.rows)
        timeline.contended = exit_paths.contended
        timeline.goal_prices = exit_paths.goal_prices
        timeline.surplus = exit_paths.surplus
        return timeline

    def _insure(
        self, raw: RawState, timeline: Timeline, exit_paths: Timeline
    ) -> InsuredChoice | None:
        """Assess the insured requests that may have to degrade.

        In their rows `miss` and `cost`, a failed offload then counts as the response of its backup.
        """
        insurance, reserve = self._insurance, raw.reserve
        if self._degradation is None or insurance is None or reserve is None:
            return None

        state = timeline.inputs
        possible = self._find_possible(raw)
        risk = self._compute_risk(raw, timeline)
        device_s = insurance.compute_device_s(exit_paths)
        fits = insurance.find_fitting(state, reserve, device_s)
        timeline.takes_reserve = ~fits & (reserve[0] > 0)
        fitting = possible & ~timeline.takes_reserve
        link_s = timeline.compute_slower_link_s()
        suffices = self._degradation.find_sufficient(
            fitting, state, timeline.latency_s, timeline.wait_s, link_s, risk=risk
        )
        is_settled = (suffices & (self._loss_levels < LossLevel.DEGRADED)).any(axis=0)
        applies = (reserve[0] > 0) & ~is_settled & insurance.can_back_up(possible)
        if not applies.any():
            return None

        times = Latencies(
            device_s,
            timeline.latency_s,
            timeline.wait_s,
            timeline.late_s[1],
            timeline.uplink_s,
            timeline.miss,
        )
        if state.frame_gap_s is not None:
            possible &= fits_link(state.frame_gap_s, link_s)
        assessed = insurance.assess(state, reserve, possible, times)
        loss = assessed.loss + (risk - timeline.miss)

        is_covered = assessed.is_covered & applies
        objective = self.cost_model.objective
        per_miss = objective.miss + objective.error * insurance.accuracy + timeline.goal_prices[0]
        change = objective.error * assessed.extra_error - per_miss * timeline.miss
        timeline.cost += change * is_covered
        timeline.miss *= ~is_covered
        return InsuredChoice(applies, loss)

    def _average(self, values: FloatArray) -> FloatArray:
        """Average values [..., V, N] of exit paths over each decision, to [..., D, N]."""
        if self._mixture is None:
            return self.cost_model.average(values)
        return self._mixture @ values

    def run_exit_paths(self, raw: RawState) -> Timeline:
        """Predict every exit path in N states, into reused buffers.

        Args:
            raw: The N states.

        Returns:
            This instance's buffers, with rows [V, N]. The next prediction for N states overwrites
            them.
        """
        timeline = self._exit_paths[raw.matrix.shape[1]]
        had_factors = timeline.inputs.has_factors
        timeline.inputs.fill(raw, self.cost_model)
        timeline.input_scale = raw.input_scale
        timeline.contended = raw if raw.contention is not None else None

        np.matmul(self._linear, timeline.inputs.columns, out=timeline.linear)
        self._correct_for_input_size(timeline, raw)
        timeline.surplus = None
        if self._offers is not None and raw.offers is not None:
            terms = timeline.rows[: len(LINEAR)]
            timeline.surplus = self._offers.correct(terms, timeline.inputs, raw)

        # A delay grows with the square of the size. Its tangent is negative for a small file.
        np.maximum(timeline.imposed_s, 0.0, out=timeline.imposed_s)
        self._fill_latency(timeline)
        self._fill_extra_joules(timeline, had_factors=had_factors)
        self._fill_cost(timeline, raw)
        return timeline

    def _correct_for_input_size(self, timeline: Timeline, raw: RawState) -> None:
        """Correct the linear terms, which assume a file of mean size, for each request's input."""
        input_bytes = raw.input_bytes
        if input_bytes is None:
            timeline.more_bytes = None
            return

        columns = timeline.inputs.columns
        unscaled_bytes = input_bytes if raw.input_scale is None else input_bytes / raw.input_scale
        has_size = input_bytes > 0
        above_mean_bytes = np.subtract(unscaled_bytes, self._files.mean_bytes, dtype=self._dtype)
        timeline.more_bytes = above_mean_bytes * has_size
        timeline.linear += self._files.linear @ (columns * timeline.more_bytes)

        if raw.tensor_bytes is None:
            timeline.size_powers = None
        else:
            timeline.size_powers = _compute_powers(timeline.more_bytes, raw.tensor_bytes)
            by_power = self._files.tensor_terms @ (columns * timeline.size_powers[:, None])
            timeline.linear += by_power.sum(axis=0)

    def _fill_latency(self, timeline: Timeline) -> None:
        """Add the total wait to the latency, and fill the rows `miss`, `charged` and `sending`."""
        np.maximum.reduce(timeline.late_s, axis=0, out=timeline.wait_s)
        np.add(timeline.latency_s, timeline.wait_s, out=timeline.latency_s)

        timeline.miss[:] = estimate_miss(
            timeline.inputs,
            sends=self._sends,
            on_edge=self._on_edge,
            latency_s=timeline.latency_s,
            device_wait_s=timeline.late_s[0],
            sending_s=timeline.uplink_s,
        )
        np.minimum(timeline.latency_s, timeline.inputs.deadline_s, out=timeline.charged)
        timeline.sending[...] = timeline.uplink_s

    def _fill_extra_joules(self, timeline: Timeline, *, had_factors: bool) -> None:
        """Fill in the energy of waking the radio, and of a device that has another speed.

        `had_factors` is the value that `Inputs.has_factors` had in the previous prediction.
        """
        state = timeline.inputs
        if self._radio is not None:
            # The radio is idle twice: before the request, and until its response.
            before_s = np.minimum(state["radio_idle_s"], state["recent_gap_s"])
            until_response_s = np.maximum(timeline.charged - timeline.sending, 0.0)
            _, before_joules = compute_wake_cost(self._radio, before_s)
            _, until_response_joules = compute_wake_cost(self._radio, until_response_s)
            wake_joules = before_joules + until_response_joules
            np.multiply(self.uses["uplink"], wake_joules, out=timeline.extra_joules)
        elif had_factors:
            timeline.extra_joules[:] = 0.0  # the buffer still has the joules of the last call

        # The device may be faster or slower than the cost model's, by the factor `device_time`.
        if state.has_factors:
            joules, per_byte = self._computing_joules
            if timeline.more_bytes is not None:
                joules = joules + per_byte * timeline.more_bytes
            timeline.extra_joules += joules * (state.device_time - 1)

    def _fill_cost(self, timeline: Timeline, raw: RawState) -> None:
        """Fill in the price of the expected quantities, including the prices of goals."""
        has_usual_inputs = raw.input_scale is None and raw.tensor_bytes is None
        if self._charge_prices is not None and has_usual_inputs and timeline.surplus is None:
            # A linear price needs only one more matrix product.
            np.matmul(
                self._charge_prices, timeline.charges_by_decision, out=timeline.cost_by_decision
            )
            if timeline.more_bytes is not None:
                timeline.cost += self._files.price[:, None] * timeline.more_bytes
        else:
            timeline.cost[:] = price(self.cost_model.objective, self.compute_quantities(timeline))

        timeline.goal_prices = NO_PRICES
        if raw.prices is not None:
            timeline.goal_prices = (self.price_of_miss * raw.prices).astype(self._dtype)
            timeline.cost += self.price_goals(timeline)

    def price_goals(self, timeline: Timeline) -> FloatArray:
        """Compute the part of the cost that the prices of the device's goals add.

        Args:
            timeline: The result of `run_exit_paths`.

        Returns:
            The goals' price of each exit path's misses, traffic and energy, [V, N].
        """
        per_miss, per_byte, per_joule = timeline.goal_prices
        expected = self.compute_quantities(timeline)
        traffic_bytes = expected.uplink_bytes + self._sends * self.cost_model.result_bytes
        return (
            per_miss * expected.miss + per_byte * traffic_bytes + per_joule * expected.energy_joules
        )

    def compute_queue_cost(
        self, timeline: Timeline, factors: FloatArray | None = None
    ) -> FloatArray:
        """Add the price of the delay that each decision causes other requests to its own cost.

        Later requests of this device wait longer because of a decision. If the servers report work
        of other devices (contention), a decision also pays for the time that those devices lose,
        and for the risk that their work makes it miss (envs/cost/fleet_price.py).

        Args:
            timeline: The result of `run`.
            factors: Replacements for the cost model's factors, [3, N] or [8, N]. The first 3 rows
                replace `queue_factors`, and any further rows replace `fleet_factors`.

        Returns:
            The cost including these prices, [D, N].
        """
        raw = timeline.contended
        state = timeline.inputs
        goal_price = timeline.goal_prices[0]
        queue_factors = self._queue_factors if factors is None else factors[:3]
        cost = timeline.cost

        if raw is not None and raw.contention is not None:
            fleet_factors = self._fleet.factors
            if factors is not None and len(factors) > 3:
                fleet_factors = factors[3:]

            # The time that other devices lose.
            objective = self.cost_model.objective
            per_miss = objective.miss + objective.error + goal_price
            per_second = price_delay(objective, per_miss, state.deadline_s)
            cost = cost + per_second * self._fleet.estimate_lost_s(raw, fleet_factors)

            # The risk of a miss. `crowd`, from 0 to 1, grows with the other devices' requests.
            crowd = estimate_crowd(raw, self.cost_model.deadline_s).astype(self._dtype)
            margin = compute_margin(raw.contention, crowd, fleet_factors)
            cost += per_miss * self._fleet.estimate_risk(
                timeline.latency_s, timeline.miss, state.deadline_s, margin
            )
            queue_factors = queue_factors * (1 + self._crowd_factors * crowd)

        imposed = self._delays.price_imposed(state, timeline.imposed_s, queue_factors, goal_price)
        return cost + imposed

    def compute_quantities(self, timeline: Timeline) -> ExpectedQuantities:
        """Compute the expected values of the quantities that the objective prices.

        Args:
            timeline: The result of `run_exit_paths`.

        Returns:
            Latency, misses, errors, energy, bytes, leakage and memory, each [V, N].
        """
        quantities = np.matmul(self._quantities, timeline.charges_by_decision).transpose(1, 0, 2)
        expected = ExpectedQuantities(*quantities)  # views
        scale = timeline.input_scale

        if timeline.more_bytes is not None:
            quantities += self._files.quantities * timeline.more_bytes
            # Tensors are not decoded, so that energy is taken back: [V, 2] @ [2, N]
            if timeline.size_powers is not None:
                decoding_joules = self._files.decoding_joules @ timeline.size_powers[:2]
                expected.energy_joules[:] -= decoding_joules * (1.0 if scale is None else scale)

        if self._offers is not None and timeline.surplus is not None:
            paths = self._offers.paths
            more_bytes, more_s = timeline.surplus
            expected.uplink_bytes[paths] += more_bytes
            expected.wan_bytes[paths] += more_bytes * self.uses["wan"][paths]
            if not self.cost_model.joules:
                encoding_joules = self._joules_per_s * more_s * timeline.inputs.device_time
                expected.energy_joules[paths] += (
                    more_bytes * self._joules_per_byte + encoding_joules
                )

        if scale is not None:
            # The modelled energy of computing and of the sending time has the scale already.
            if self.cost_model.joules:
                unscaled_joules = expected.energy_joules
            else:
                unscaled_joules = self._joules_per_byte * expected.uplink_bytes
            expected.energy_joules[:] += unscaled_joules * (scale - 1)
            expected.uplink_bytes[:] *= scale
            expected.wan_bytes[:] *= scale
        return expected

    # ------------------------------------------------------------ rules of the action mask

    def find_allowed(self, raw: RawState, timeline: Timeline | None = None) -> BoolArray:
        """Find the reachable decisions that keep a request's limits on privacy and losses.

        With graceful degradation, a degraded decision is allowed only if nothing better suffices.
        These are rules 1 to 4 of the action mask (envs/cost/action_mask.py).

        Args:
            raw: The N states.
            timeline: The result of the last call, `run(raw)`. Graceful degradation needs it, and
                makes that call if it is missing.

        Returns:
            Whether each decision is allowed in each state, bool [N, D].
        """
        possible = self._find_possible(raw)
        if self._degradation is None:
            return possible.T

        timeline = timeline or self.run(raw)
        suffices = self._degradation.find_sufficient(
            possible,
            timeline.inputs,
            timeline.latency_s,
            timeline.wait_s,
            timeline.compute_slower_link_s(),
            risk=self._compute_risk(raw, timeline),
        )
        if timeline.is_late is not None:
            suffices = np.where(
                timeline.is_late, find_fastest(possible, timeline.latency_s), suffices
            )
        if timeline.insured is not None:
            applies, loss = timeline.insured
            suffices = np.where(applies, loss <= loss.min(axis=0), suffices)
        return self._degradation.drop_needlessly_degraded(possible, suffices).T

    def _find_possible(self, raw: RawState) -> BoolArray:
        """Apply rules 1 to 3, [D, N]."""
        possible = self._find_reachable(raw)
        if raw.max_similarity is not None:
            possible &= self._find_private_enough(raw.max_similarity)
        if raw.max_loss is not None:
            possible &= self._find_exact_enough(raw.max_loss)
        return possible

    def _find_reachable(self, raw: RawState) -> BoolArray:
        """Rule 1: find the decisions whose servers are reachable with their codecs, [D, N]."""
        reaches_edge = raw.matrix[ROW["edge_reachable"]] > 0
        reaches_cloud = raw.matrix[ROW["cloud_reachable"]] > 0
        reachable = (reaches_edge | self._without_uplink) & (reaches_cloud | self._without_wan)
        if self._offers is not None:
            reachable &= self.find_offered(raw)
        return reachable

    def find_offered(self, raw: RawState) -> BoolArray:
        """Find the decisions whose codec needs no offer, or is one that the observation offers.

        Args:
            raw: The N states.

        Returns:
            Whether that holds for each decision, bool [D, N], or [D, 1] if for all states alike.
        """
        if self._offers is None or raw.offers is None:
            return ~self.cost_model.needs_offer[:, None]
        return self._offers.find_offered(raw.offers)

    def _find_private_enough(self, max_similarity: FloatArray) -> BoolArray:
        """Rule 2: find the decisions that keep each request's privacy limit, [D, N]."""
        return self.cost_model.known_similarity[:, None] <= max_similarity

    def _find_exact_enough(self, max_loss: FloatArray) -> BoolArray:
        """Rule 3: find the decisions whose loss level each request accepts, [D or 1, N]."""
        return self._loss_levels <= max_loss

    def _compute_risk(self, raw: RawState, timeline: Timeline) -> FloatArray:
        """Add the budgets' price of bytes and joules to the probability of a miss, [D, N].

        That price is measured in misses.
        """
        if raw.prices is None:
            return timeline.miss

        exit_paths = self._exit_paths[len(raw)]
        miss_price = exit_paths.goal_prices[0] * exit_paths.miss
        budget_price = (self.price_goals(exit_paths) - miss_price) / self.price_of_miss
        return timeline.miss + self.cost_model.average(budget_price)

    def drop_overloading(self, allowed: BoolArray, timeline: Timeline) -> BoolArray:
        """Remove the decisions that let the queue grow, if a less accurate one keeps up.

        This is rule 7 of the action mask (envs/cost/action_mask.py). It removes nothing without
        graceful degradation. Late requests keep the fastest decisions, and insured ones that have
        to degrade those with the least expected loss.

        Args:
            allowed: The decisions to choose from, bool [D, N].
            timeline: The result of `run`.

        Returns:
            The remaining decisions, bool [D, N].
        """
        if self._degradation is None:
            return allowed
        link_s = timeline.compute_slower_link_s()
        fitting = allowed
        if timeline.takes_reserve is not None:
            fitting = allowed & ~timeline.takes_reserve
            fitting = np.where(fitting.any(axis=0), fitting, allowed)
        kept = self._degradation.drop_overloading(
            fitting, timeline.inputs, timeline.latency_s, timeline.wait_s, link_s
        )
        if timeline.is_late is not None:
            kept = np.where(timeline.is_late, find_fastest(allowed, timeline.latency_s), kept)
        if timeline.insured is not None:
            applies, loss = timeline.insured
            kept = np.where(applies, find_best(loss, allowed), kept)
        return kept

    # ------------------------------------------------------------ predictions in new arrays

    def predict(self, raw: RawState) -> Prediction:
        """Predict every decision in N states, into new arrays.

        Args:
            raw: The N states.

        Returns:
            The latency and its parts, the probability of a miss, the energy, the cost, and whether
            the decision is allowed. Each is [N, D].
        """
        fields: dict[str, Any] = {}
        for name, values in self._compute_components(self.run_exit_paths(raw)).items():
            means = self._average(values) if self._has_early_exit else values
            fields[name] = np.array(means.T, self._dtype, order="C")
        return Prediction(allowed=self.find_allowed(raw), **fields)

    def predict_one(self, observation: Observation) -> Prediction:
        """Predict every decision for one request.

        Args:
            observation: What the device knows when it decides the request.

        Returns:
            The same fields as from `predict`, each [D].
        """
        prediction = self.predict(RawState.from_observation(observation))
        return Prediction(
            **{name: getattr(prediction, name)[0] for name in Prediction.__struct_fields__}
        )

    def _compute_components(self, timeline: Timeline) -> dict[str, FloatArray]:
        """Compute the fields of a Prediction for each exit path, [V, N].

        The parts are read from the matrix product. Without waiting, a request reaches queue k at
        its backlog minus late(k), and is there until it reaches the next queue that it uses.
        """
        uplink_back_s, wan_back_s = compute_returns_s(self.uses, timeline.inputs)
        unqueued_s = timeline.latency_s - timeline.wait_s
        ready_s = unqueued_s - self.cost_model.overheads.base_s - uplink_back_s - wan_back_s

        # `reached_s` is built backwards, from the time at which the response is ready. It ends as
        # five arrays [V, N]: the arrivals at uplink, edge, wan and cloud, and that time. An unused
        # queue gets the time of the next entry.
        reached_s = [ready_s]
        for queue, backlog in (
            ("cloud", "cloud_left"),
            ("wan", "wan_queue"),
            ("edge", "edge_left"),
            ("uplink", "uplink_queue"),
        ):
            # The cloud is used whenever the wan is.
            is_used = self.uses.get(queue, self.uses["wan"])
            arrival_s = timeline.inputs[backlog] - timeline[f"{queue}_late"]
            reached_s.insert(0, np.where(is_used, arrival_s, reached_s[0]))

        # The request is done with queue k when it would reach the next one, plus its total wait
        # W(k). A part is the time since the last.
        done_s = np.maximum.accumulate(timeline.late_s) + reached_s
        parts_s = np.diff(done_s, axis=0, prepend=0.0).clip(min=0.0)
        return {
            "latency_s": timeline.latency_s,
            "miss": timeline.miss,
            "energy_joules": self.compute_quantities(timeline).energy_joules,
            "cost": timeline.cost,
            "device_s": parts_s[0],
            "uplink_s": parts_s[1] + uplink_back_s,
            "edge_s": parts_s[2],
            "wan_s": parts_s[3] + wan_back_s,
            "cloud_s": parts_s[4],
            "wait_s": timeline.wait_s,
            "sending_s": timeline.uplink_s,
            "imposed_s": timeline.imposed_s.sum(axis=0),
        }


class _FileEffects:
    """Effects of each byte by which an image file is larger than the mean."""

    def __init__(self, cost_model: CostModel, dtype: npt.DTypeLike) -> None:
        self._cost_model = cost_model
        self._dtype = dtype
        self.mean_bytes = cost_model.mean_input_bytes
        change = cost_model.per_file_byte
        self.linear: FloatArray = (
            build_file_terms(cost_model, change).reshape(-1, len(COLUMNS)).astype(dtype)
        )

        device = cost_model.compute_power, cost_model.radio_power
        nothing = np.zeros(cost_model.num_exit_paths)
        decoding_joules = [
            estimate_request_joules(*device, decoding_s, nothing, nothing, received_bytes=nothing)
            for decoding_s in (cost_model.decoding_s["device_s"], change["device_s"])
        ]
        self.decoding_joules = np.transpose(decoding_joules)
        """[V, 2] the device's decoding energy: for a file of mean size, and per further byte."""

        joules: Any = estimate_request_joules(
            *device, change["device_s"], change["uplink_bytes"], nothing, received_bytes=nothing
        )
        effects = {
            "energy_joules": joules,
            "uplink_bytes": change["uplink_bytes"],
            "wan_bytes": change["wan_bytes"],
        }
        no_effects = dict.fromkeys(ExpectedQuantities._fields, nothing)
        per_byte = ExpectedQuantities(**no_effects | effects)
        self.quantities = np.array(per_byte, dtype)[:, :, None]
        """The change of each quantity per byte, [QUANTITIES, V, 1].

        The latency and the sending time are in the linear terms.
        """
        self.price: FloatArray = price(cost_model.objective, per_byte).astype(dtype)
        """[V] the change of the price per byte.

        Valid only if the price is linear in the quantities.
        """

    @cached_property
    def tensor_terms(self) -> FloatArray:
        """`build_tensor_terms` as [3, LINEAR * V, COLUMNS]."""
        return build_tensor_terms(self._cost_model).reshape(3, -1, len(COLUMNS)).astype(self._dtype)


def _compute_powers(more_bytes: FloatArray, tensor_bytes: FloatArray) -> FloatArray:
    """Raise `more_bytes` to the powers 0, 1 and 2, [3, N]. Inputs that are files get 0."""
    return np.sign(tensor_bytes) * more_bytes ** np.arange(3)[:, None]


def _find_costly_radio_states(cost_model: CostModel) -> RadioStates | None:
    """Return the radio's states, or None if waking it costs a request nothing.

    That is so if it has no such states, a table gives the energy, or heartbeats keep it awake.
    """
    states = cost_model.radio_power.radio_states
    if not states.has_memory or cost_model.joules or cost_model.heartbeats_keep_radio_awake:
        return None
    return states


def _find_unused_links(cost_model: CostModel) -> tuple[BoolArray, BoolArray]:
    """Find the decisions that never use the uplink, and those that never use the wan.

    Both arrays are bool [D, 1].
    """
    p, q = np.array([decision.cuts for decision in cost_model.decisions]).T
    end = np.array([cost_model.exit_ends[decision.exit] for decision in cost_model.decisions])
    return (p >= end)[:, None], (q >= end)[:, None]


def build_expected_quantities(cost_model: CostModel) -> ExpectedQuantities:
    """Build the coefficients of CHARGES for every quantity, float64 [V, CHARGES].

    A predicted miss counts as a wrong response.
    """
    charged, sending, one, miss, extra_joules = np.eye(len(CHARGES))

    def build_constant(name: str) -> FloatArray:
        return np.array(getattr(cost_model, name))[:, None] * one

    uplink_bytes = build_constant("uplink_bytes")
    answered = one - miss
    received_bytes = cost_model.result_bytes * find_uses(cost_model)["uplink"] * answered
    joules: Any
    if cost_model.joules:
        joules = build_constant("joules")
    else:
        device = cost_model.compute_power, cost_model.radio_power
        device_s = build_constant("device_s")
        joules = estimate_request_joules(
            *device, device_s, uplink_bytes, sending, received_bytes=received_bytes
        )
        joules = joules + extra_joules

    every = np.ones((cost_model.num_exit_paths, 1))
    return ExpectedQuantities(
        latency_s=every * charged,
        miss=every * miss,
        error=np.array(cost_model.expected_error)[:, None] * answered + miss,
        energy_joules=joules,
        uplink_bytes=uplink_bytes,
        leakage=build_constant("leakage"),
        memory_bytes=build_constant("memory_bytes"),
        wan_bytes=np.array(cost_model.wan_bytes)[:, None] * answered,
    )
