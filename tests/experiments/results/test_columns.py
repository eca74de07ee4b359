"""Tests of results as columns, and of the differences between two arms."""

from __future__ import annotations

import numpy as np
import pytest

from drlctl.experiments.results.columns import (
    Results,
    join_episodes,
    join_trainings,
    pair_arms,
    tabulate_arms,
    tabulate_records,
)
from drlctl.experiments.results.difference import compute_difference
from tests.support.experiments.records import make_record


def with_costs(costs: dict[tuple[int, int], float]) -> Results:
    """An arm from (seed, request) -> cost."""
    return tabulate_records(
        [
            make_record(seed=seed, request_id=request, cost=cost)
            for (seed, request), cost in costs.items()
        ]
    )


def test_records_become_columns_by_arm_seed_and_request() -> None:
    """The order of the records does not matter, and an unknown value is left out."""
    late = make_record(policy="a", seed=7, request_id=1, cost=3.0, decision_s=0.5)
    arms = tabulate_arms([late, make_record(policy="b"), make_record(policy="a", seed=2, cost=1.0)])
    assert list(arms) == ["a", "b"]
    assert arms["a"].seeds == (2, 7)
    assert [episode.tolist() for episode in arms["a"].split_by_episode("cost")] == [[1.0], [3.0]]
    assert arms["a"].get_known("decision_s").tolist() == [0.5]


def test_a_missing_column_is_unknown_and_a_misspelt_one_an_error() -> None:
    """A simulator fills only the columns that it has."""
    results = Results(seeds=(1,), columns={"cost": np.ones((1, 1, 2))})
    assert results.mean("decision_s") is None
    with pytest.raises(KeyError):
        results.mean("decision")


def test_a_quick_refusal_is_not_fast() -> None:
    """A refused request counts with its deadline, or with its latency if that is longer."""
    ends = (("overload", 0.001), ("deadline", 0.32), ("ok", 0.001))
    records = [
        make_record(request_id=index, status=status, latency_s=latency_s)
        for index, (status, latency_s) in enumerate(ends)
    ]
    assert tabulate_records(records).get_known("latency_s").tolist() == [0.3, 0.32, 0.001]


def test_episodes_and_trainings_are_joined() -> None:
    """The value of a request is the mean over the trainings."""
    first = join_episodes([with_costs({(1, 0): 1.0}), with_costs({(2, 0): 3.0})])
    both = join_trainings([first, with_costs({(1, 0): 5.0, (2, 0): 7.0})])
    assert (both.seeds, both.num_trainings) == ((1, 2), 2)
    assert both.average_by_training("cost").tolist() == [2.0, 6.0]
    assert [episode.tolist() for episode in both.split_by_episode("cost")] == [[3.0], [5.0]]


def test_pairing_keeps_shared_requests_in_order() -> None:
    """Values are paired by seed and request, without those that only one side has."""
    left = with_costs({(1, 0): 5.0, (1, 1): 7.0, (2, 3): 1.0, (2, 4): 9.0})
    right = with_costs({(2, 3): 4.0, (1, 1): 1.0, (1, 0): 2.0, (3, 0): 0.0})
    episodes = [
        [episode.tolist() for episode in arm.split_by_episode("cost")]
        for arm in pair_arms(left, right)
    ]
    assert episodes == [[[5.0, 7.0], [1.0]], [[2.0, 1.0], [4.0]]]
    assert compute_difference(with_costs({(1, 0): 5.0}), with_costs({(2, 0): 1.0})) is None


def test_pairing_shortens_the_interval() -> None:
    """Variation that both policies share does not widen the interval of their difference."""
    costs = {
        (seed, index): float(value)
        for seed in range(3)
        for index, value in enumerate(np.random.default_rng(seed).random(50))
    }
    found = compute_difference(
        with_costs({key: cost + 0.1 for key, cost in costs.items()}), with_costs(costs)
    )
    assert found is not None
    assert (found.absolute.low, found.absolute.mean, found.absolute.high) == pytest.approx(
        (0.1, 0.1, 0.1)
    )


def test_the_saving_of_the_reference_is_the_opposite_difference() -> None:
    """Its interval is that of the reference against the arm, with the other sign."""
    rng = np.random.default_rng(0)
    dear, cheap = (
        with_costs({(seed, 0): scale * rng.uniform(1, 2) for seed in range(9)})
        for scale in (3.0, 1.0)
    )
    forth = compute_difference(dear, cheap)
    back = compute_difference(cheap, dear)
    assert forth is not None
    assert forth.saving is not None
    assert back is not None
    assert back.relative is not None
    assert (forth.saving.mean, forth.saving.low) == pytest.approx(
        (-back.relative.mean, -back.relative.high)
    )
