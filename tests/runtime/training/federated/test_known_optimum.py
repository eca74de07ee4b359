"""Sampling, rounds, aggregation and tau together, on a problem with a known optimum.

Client i has the loss |w - c_i|^2 / 2. A local step with rate r takes w to c_i + (1 - r) (w - c_i),
and the minimum of the weighted loss is the weighted mean of the c_i.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest

from drlctl.runtime.messages import UpdateHeader
from drlctl.runtime.training.aggregation import AGGREGATORS, find_aggregator
from drlctl.runtime.training.aggregation.update import Update, Vector, find_defect
from drlctl.runtime.training.federated.sampling import sample_uniformly
from drlctl.runtime.training.tau.adaptive import LossSurface, combine_estimates
from drlctl.runtime.training.tau.control import AdaptiveTau, RoundReport
from tests.support.training.updates import estimate_of

RATE = 0.2
CLIENTS = tuple("abcdefghij")
CENTRES = {
    name: np.random.default_rng(index).normal(3.0, 0.5, size=2).astype(np.float32)
    for index, name in enumerate(CLIENTS)
}
COUNTS = {name: 10 + index for index, name in enumerate(CLIENTS)}
OPTIMUM = np.average(list(CENTRES.values()), axis=0, weights=list(COUNTS.values()))


def local_steps(name: str, start: Vector, num_steps: int, round_: int, mu: float = 0.0) -> Update:
    """Gradient descent on the client's own loss, with the proximal term for mu > 0."""
    weights = start.copy()
    for _ in range(num_steps):
        weights = weights - np.float32(RATE) * (
            weights - CENTRES[name] + np.float32(mu) * (weights - start)
        )
    header = UpdateHeader(
        client=name, round=round_, num_examples=COUNTS[name], metrics={"loss": 1.0}
    )
    return Update(header=header, delta=weights - start)


def train(
    aggregator_name: str,
    num_rounds: int,
    answer: Callable[[str, Vector, int], Update],
    num_sampled: int = 10,
) -> Vector:
    """Rounds of sampling and aggregating updates, from zero."""
    aggregator, rng = find_aggregator(aggregator_name), np.random.default_rng(0)
    weights, state = np.zeros(2, np.float32), aggregator.start(2)
    for number in range(num_rounds):
        clients = sample_uniformly(CLIENTS, num_sampled, rng)
        updates = [answer(name, weights, number) for name in clients]
        weights, state = aggregator.aggregate(
            weights, [update for update in updates if not find_defect(update.delta, 2)], state
        )
    return weights


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "num_rounds", "tolerance"),
    [("fedavg", 20, 1e-4), ("fedavgm", 200, 1e-3), ("fedadam", 1000, 0.05)],
)
def test_weighted_aggregators_reach_the_optimum(
    name: str, num_rounds: int, tolerance: float
) -> None:
    """With every server optimiser, equal numbers of local steps converge to the weighted mean of
    the centres.
    """
    weights = train(
        name, num_rounds, lambda client, start, number: local_steps(client, start, 5, number)
    )
    np.testing.assert_allclose(weights, OPTIMUM, atol=tolerance)


@pytest.mark.slow
# Its bounded steps are led away too, but slowly.
@pytest.mark.parametrize("name", sorted(set(AGGREGATORS) - {"fedadam"}))
def test_two_attackers_of_ten_ruin_the_mean_and_no_robust_rule(name: str) -> None:
    """They send a thousand times the negative update, or NaN.

    Robust rules stay within the spread of the centres.
    """

    def answer(client: str, start: Vector, number: int) -> Update:
        update = local_steps(client, start, 5, number)
        lie = {"a": np.float32(-1000.0), "b": np.float32("nan")}.get(client, np.float32(1.0))
        return Update(header=update.header, delta=update.delta * lie)

    robust = AGGREGATORS[name].robust
    error = float(np.abs(train(name, 30 if robust else 10, answer) - OPTIMUM).max())
    assert error < 1.2 if robust else error > 1e6


def test_the_proximal_term_holds_clients_back_and_keeps_the_optimum() -> None:
    """With mu > 0 clients move less per round, and training ends at the same point."""
    start = np.zeros(2, np.float32)
    assert np.linalg.norm(local_steps("a", start, 5, 0, mu=1.0).delta) < np.linalg.norm(
        local_steps("a", start, 5, 0).delta
    )
    weights = train(
        "fedavg", 60, lambda client, begin, number: local_steps(client, begin, 5, number, mu=1.0)
    )
    np.testing.assert_allclose(weights, OPTIMUM, atol=1e-4)


def surface_at(start: Vector, updates: list[Update]) -> LossSurface:
    """Estimates for this problem: gradients are w - c_i, losses half their squared norm."""

    estimates = []
    for update in updates:
        weights = start + update.delta, start
        slopes = weights[0] - CENTRES[update.header.client], start - CENTRES[update.header.client]
        losses = float(slopes[0] @ slopes[0]) / 2, float(slopes[1] @ slopes[1]) / 2
        distance = float(np.linalg.norm(np.subtract(*weights)))
        rho = abs(losses[0] - losses[1]) / distance
        beta = float(np.linalg.norm(np.subtract(*slopes))) / distance
        estimates.append(estimate_of(update.header.num_examples, rho, beta, slopes[1]))
    return combine_estimates(estimates)


def test_adaptive_tau_trains_within_its_budget() -> None:
    """The estimated curvature is 1, there are fewer aggregations than steps, and training converges
    within the budget.
    """
    controller, rule = (
        AdaptiveTau(learning_rate=RATE, budget=60.0, phi=0.01),
        find_aggregator("fedavg").rule,
    )
    weights, state, num_rounds, num_steps = np.zeros(2, np.float32), controller.start(), 0, 0
    while not state.finished:
        updates = [local_steps(name, weights, state.tau, num_rounds) for name in CLIENTS]
        surface = surface_at(weights, updates)
        assert surface.smoothness == pytest.approx(1.0, rel=1e-3)
        weights = weights + rule(updates)
        num_rounds, num_steps = num_rounds + 1, num_steps + state.tau
        state = controller.next(
            state,
            RoundReport(
                step_cost=1.0, aggregation_cost=2.0, spent=state.tau + 2.0, surface=surface
            ),
        )

    assert state.spent <= 60.0
    assert num_steps > num_rounds
    np.testing.assert_allclose(weights, OPTIMUM, atol=1e-2)
