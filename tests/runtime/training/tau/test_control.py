"""Control of the local steps per round (tau), against hand-computed and brute-force results."""

from __future__ import annotations

import math

import pytest

from drlctl.runtime.training.tau.adaptive import (
    LossSurface,
    combine_estimates,
    compute_gap,
    compute_objective,
)
from drlctl.runtime.training.tau.control import (
    AdaptiveTau,
    RoundReport,
    TauState,
    count_affordable_steps,
    make_round_report,
)
from tests.support.training.updates import estimate_of, update_of

SURFACE = LossSurface(lipschitz=2.0, smoothness=4.0, divergence=1.0)


def report_of(
    surface: LossSurface | None = SURFACE,
    spent: float = 0.0,
    step: float = 0.013,
    aggregation: float = 0.13,
) -> RoundReport:
    """A round with the costs of the paper's testbed."""
    return RoundReport(step_cost=step, aggregation_cost=aggregation, spent=spent, surface=surface)


def test_estimates_combine_by_examples() -> None:
    """With shares 1/4 and 3/4, rho = 2.5 and beta = 6.5.

    The mean gradient is 3, so delta = 3/4 + 3/4.
    """
    assert combine_estimates([update_of([0.0])]) is None
    surface = combine_estimates(
        [estimate_of(1, 1.0, 2.0, [0.0]), update_of([0.0]), estimate_of(3, 3.0, 8.0, [4.0])]
    )
    assert (surface.lipschitz, surface.smoothness, surface.divergence) == pytest.approx(
        (2.5, 6.5, 1.5)
    )


def test_smoothness_has_a_floor() -> None:
    """Because h divides by it."""
    assert combine_estimates([estimate_of(1, 0.0, 0.0, [1.0])]).smoothness == 1e-5


def test_gap_by_hand() -> None:
    """For eta beta = 0.4: h(2) = (1.96 - 1) / 4 - 0.2 = 0.04 and h(1) = 0. h grows with t, and
    overflow gives infinity.
    """
    assert compute_gap(SURFACE, 0.1, 1) == pytest.approx(0.0, abs=1e-15)
    assert compute_gap(SURFACE, 0.1, 2) == pytest.approx(0.04)
    gaps = [compute_gap(SURFACE, 0.1, t) for t in range(1, 30)]
    assert gaps == sorted(gaps)
    assert compute_gap(SURFACE, 1e6, 10_000) == math.inf


def test_objective_by_hand() -> None:
    """T = 10, phi = 0.5, eta = 0.1, rho h = 0.08, t = 2: root = sqrt(1 + 4 100 0.5 0.1 0.04) =
    sqrt(1.8).
    """
    value = compute_objective(SURFACE, learning_rate=0.1, phi=0.5, total_steps=10.0, num_steps=2)
    assert value == pytest.approx((1 + math.sqrt(1.8)) / 1.0 + 0.08)


def plain_best_tau(
    surface: LossSurface, *, eta: float, phi: float, budget: float, c: float, b: float, limit: int
) -> int:
    """Reference implementation with explicit powers."""
    best, best_value = 0, math.inf
    for t in range(1, limit + 1):
        h = (
            surface.divergence / surface.smoothness * ((eta * surface.smoothness + 1) ** t - 1)
            - eta * surface.divergence * t
        )
        rho_h = surface.lipschitz * max(0.0, h)
        steps = (budget - c - b) * t / (c * t + b)
        value = (1 + math.sqrt(1 + 4 * steps**2 * phi * eta * rho_h / t)) / (
            2 * eta * phi * steps
        ) + rho_h
        if value < best_value:
            best, best_value = t, value
    return best


@pytest.mark.parametrize("divergence", [0.01, 0.1, 1.0, 10.0])
def test_adaptive_tau_is_the_argmin_written_out(divergence: float) -> None:
    """With the paper's budget and costs, from tau = 10."""
    surface = LossSurface(lipschitz=1.0, smoothness=2.0, divergence=divergence)
    state = AdaptiveTau(learning_rate=0.01, budget=15.0).next(TauState(tau=10), report_of(surface))
    assert state.tau == plain_best_tau(
        surface, eta=0.01, phi=0.025, budget=15.0, c=0.013, b=0.13, limit=100
    )


def test_tau_starts_at_one_and_grows_tenfold_at_most() -> None:
    """Clients without divergence need no aggregation, but the search range and max_tau limit tau:
    1, 10, 100, 100.
    """
    controller = AdaptiveTau(learning_rate=0.01, budget=1e6)
    state, seen = controller.start(), []
    for _ in range(4):
        seen.append(state.tau)
        state = controller.next(
            state, report_of(LossSurface(lipschitz=1.0, smoothness=1.0, divergence=0.0))
        )
    assert seen == [1, 10, 100, 100]


def test_more_divergence_never_means_rarer_aggregation() -> None:
    """tau falls as the clients' gradients diverge."""
    controller = AdaptiveTau(learning_rate=0.01, budget=15.0)
    taus = [
        controller.find_best_tau(
            LossSurface(lipschitz=1.0, smoothness=2.0, divergence=d), report_of(), 10
        )
        for d in (0.0, 0.1, 1.0, 10.0, 100.0)
    ]
    assert taus == sorted(taus, reverse=True)
    assert taus[0] > taus[-1]


def test_a_diverged_round_is_discarded_and_followed_by_one_step() -> None:
    """NaN never enters the estimates."""
    controller = AdaptiveTau(learning_rate=0.01, budget=15.0)
    before = controller.next(TauState(tau=10), report_of())
    bad = controller.next(
        before, report_of(LossSurface(lipschitz=math.nan, smoothness=1.0, divergence=1.0))
    )
    assert (bad.tau, bad.discard, bad.surface) == (1, True, before.surface)
    assert controller.next(bad, report_of()).discard is False


def test_the_last_round_is_shortened_to_the_budget() -> None:
    """7 of 10 seconds are spent, 1 + 0.5 are reserved for the final loss and 0.5 for aggregating,
    so the last round has one step.
    """
    controller = AdaptiveTau(learning_rate=0.01, budget=10.0)
    state = controller.next(
        TauState(tau=50, spent=0.0), report_of(None, spent=7.0, step=1.0, aggregation=0.5)
    )
    assert (state.tau, state.spent, state.finished) == (1, 7.0, False)
    assert controller.next(state, report_of(None, spent=1.5, step=1.0, aggregation=0.5)).finished


def test_what_a_surface_takes_is_no_step_s() -> None:
    """Five gradients of 2 s and 3 s of other costs count as five steps of 2 s, or as four and an
    aggregation of 5 s.
    """
    surface = LossSurface(lipschitz=1.0, smoothness=1.0, divergence=1.0)
    assert make_round_report(5, 10.0, 3.0, None) == RoundReport(
        step_cost=2.0, aggregation_cost=3.0, spent=13.0
    )
    assert make_round_report(4, 10.0, 3.0, surface) == RoundReport(
        step_cost=2.0, aggregation_cost=5.0, spent=13.0, surface=surface
    )


def test_affordable_steps_at_the_edges() -> None:
    """Free steps are unlimited, unless the aggregation alone exceeds the budget."""
    assert count_affordable_steps(10.0, 3.0, 1.0) == 3
    assert count_affordable_steps(0.5, 3.0, 1.0) == -1
    assert count_affordable_steps(1.0, 0.0, 1.0) is None
    assert count_affordable_steps(0.5, 0.0, 1.0) == -1
    assert count_affordable_steps(math.inf, 1.0, 1.0) is None


def test_costs_next_to_zero_do_not_overflow() -> None:
    rule = AdaptiveTau(learning_rate=0.1, budget=100.0)
    assert rule.next(rule.start(), report_of(step=1e-200, aggregation=0.0)).tau == 1
