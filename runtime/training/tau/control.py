"""Adaptive control of the local steps per round (tau), as a pure function of state and report.

The loss surface is three estimates from the clients: how steep the loss is, how curved, and how
much the clients' gradients differ. From them, `compute_objective` gives G(t), a bound on the final
loss if each round has t local steps.
"""

from __future__ import annotations

import math

import msgspec
from msgspec.structs import replace

from drlctl.runtime.training.tau.adaptive import MIN_SMOOTHNESS, LossSurface, compute_objective
from drlctl.runtime.training.tau.sketch import SKETCH_SIZE

MORE_GRADIENTS = 1
"""Additional gradients per client and round for adaptive tau: one at the client's own weights.

The first step provides the one at the
global weights.
"""
MORE_BYTES = 4 * SKETCH_SIZE
"""The most bytes that adaptive tau adds to an update.

It sends a sketch of the gradient at the global weights.
"""

SEARCH_FACTOR = 10
"""Largest factor by which an adaptive tau grows between rounds."""
MIN_COST = 1e-12
"""Smaller costs count as zero, because dividing by them can overflow."""


class RoundReport(msgspec.Struct, frozen=True, kw_only=True):
    """Cost and loss surface of the last round.

    Costs are in the budget's unit: seconds, joules or bytes.
    """

    step_cost: float
    """c, the cost of one local step: the slowest client's time, or the sum of energies."""
    aggregation_cost: float
    """b, the cost of one aggregation."""
    spent: float
    """Cost of the whole round."""
    surface: LossSurface | None = None
    """None if nothing was estimated; tau then stays the same."""

    def __post_init__(self) -> None:
        costs = (self.step_cost, self.aggregation_cost, self.spent)
        if not all(0.0 <= cost < math.inf for cost in costs):
            raise ValueError(f"costs of a round must be finite and >= 0, got {costs}")


def make_round_report(
    tau: int, compute_s: float, other_s: float, surface: LossSurface | None
) -> RoundReport:
    """The report of a round of `tau` steps, with `compute_s` at clients and `other_s` elsewhere.

    Extra gradients count as overhead.
    """
    step_s = compute_s / (tau + (MORE_GRADIENTS if surface is not None else 0))
    total_s = compute_s + other_s
    return RoundReport(
        step_cost=step_s,
        aggregation_cost=max(0.0, total_s - tau * step_s),
        spent=total_s,
        surface=surface,
    )


class TauState(msgspec.Struct, frozen=True, kw_only=True):
    """State of a controller, with its decision."""

    tau: int
    """Local steps of the next round."""
    spent: float = 0.0
    """Part of the budget spent so far."""
    surface: LossSurface | None = None
    """The last finite estimate."""
    discard: bool = False
    """The last round diverged, so the next one starts from the weights before it."""
    finished: bool = False
    """The budget does not allow another round."""


def count_affordable_steps(
    remaining: float, step_cost: float, aggregation_cost: float
) -> int | None:
    """Count the local steps that the `remaining` budget allows after paying for one aggregation.

    The result is negative if the budget does not cover the aggregation, and None if there is no
    limit.
    """
    if math.isinf(remaining) or (step_cost < MIN_COST and remaining >= aggregation_cost):
        return None
    if step_cost < MIN_COST:
        return -1
    return math.floor((remaining - aggregation_cost) / step_cost)


def _spend(
    state: TauState, report: RoundReport, budget: float, reserve: float, tau: int
) -> TauState:
    """Subtract the round's cost, and reduce the next tau to the remaining budget, or finish."""
    spent = state.spent + report.spent
    steps = count_affordable_steps(
        budget - spent - reserve, report.step_cost, report.aggregation_cost
    )
    finished = steps is not None and steps < 1
    next_tau = tau if steps is None or finished else min(tau, steps)
    return replace(state, tau=next_tau, spent=spent, finished=finished)


class AdaptiveTau(msgspec.Struct, frozen=True, kw_only=True):
    """Chooses the tau that minimises the loss bound G(t) after each round.

    Source: Wang et al., JSAC 2019, Algorithm 2.
    """

    learning_rate: float
    """Learning rate (eta) of the local steps."""
    budget: float
    """Total resource budget (R), in the unit of the reports' costs."""
    phi: float = 0.025
    """Weight of the number of steps against divergence.

    The paper uses 0.025 for a convex loss, 5e-5 for a CNN.
    """
    max_tau: int = 100

    def start(self) -> TauState:
        """tau = 1, because there is no estimate yet."""
        return TauState(tau=1)

    def next(self, state: TauState, report: RoundReport) -> TauState:
        """argmin of G within the search range.

        After a diverged round, tau is 1 and the older estimates are kept.

        Reserves one local step and one aggregation of the budget for the loss of the final weights.
        """
        reserve = report.step_cost + report.aggregation_cost
        if report.surface is not None and not report.surface.is_finite():
            return _spend(replace(state, discard=True), report, self.budget, reserve, 1)

        surface = state.surface
        if report.surface is not None:
            surface = replace(
                report.surface, smoothness=max(report.surface.smoothness, MIN_SMOOTHNESS)
            )

        tau = state.tau if surface is None else self.find_best_tau(surface, report, state.tau)
        return _spend(
            replace(state, surface=surface, discard=False), report, self.budget, reserve, tau
        )

    def find_best_tau(self, surface: LossSurface, report: RoundReport, previous: int) -> int:
        """The t in 1 .. min(SEARCH_FACTOR previous, max_tau) that minimises G(t).

        The smallest wins a tie.
        """
        reserve = report.step_cost + report.aggregation_cost
        usable = self.budget - reserve
        if usable <= 0.0 or reserve < MIN_COST:
            return 1

        def compute_bound(num_steps: int) -> float:
            total = usable * num_steps / (report.step_cost * num_steps + report.aggregation_cost)
            return compute_objective(
                surface,
                learning_rate=self.learning_rate,
                phi=self.phi,
                total_steps=total,
                num_steps=num_steps,
            )

        return min(range(1, min(SEARCH_FACTOR * previous, self.max_tau) + 1), key=compute_bound)
