"""Tests that every registered aggregator must pass."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp

from drlctl.runtime.errors import InvalidConfig, InvalidTensor, MalformedMessage
from drlctl.runtime.training.aggregation import AGGREGATORS, Aggregator, find_aggregator
from drlctl.runtime.training.aggregation.server_optimiser import (
    Adam,
    ServerState,
    decode_state,
    encode_state,
)
from tests.support.training.updates import update_of, updates_of

ROBUST = sorted(name for name, aggregator in AGGREGATORS.items() if aggregator.robust)
VALUES = st.floats(-100.0, 100.0, width=32)
DELTAS = hnp.arrays(np.float32, st.tuples(st.integers(1, 12), st.integers(1, 5)), elements=VALUES)


@pytest.fixture(params=list(AGGREGATORS))
def aggregator(request: pytest.FixtureRequest) -> Aggregator:
    """Each aggregator in turn."""
    return AGGREGATORS[request.param]


def test_the_registry_is_sorted_and_has_fedavg() -> None:
    """The registry is sorted, and contains FedAvg."""
    assert list(AGGREGATORS) == sorted(AGGREGATORS)
    assert "fedavg" in AGGREGATORS


def test_an_unknown_aggregator_is_refused_by_name() -> None:
    """The error for an unknown name lists all aggregators."""
    with pytest.raises(
        InvalidConfig, match=r"unknown aggregator 'sum'; there is fedadam, .*trimmed_mean"
    ):
        find_aggregator("sum")


@pytest.mark.slow
@settings(max_examples=40)
@given(DELTAS, st.randoms(use_true_random=False))
def test_the_order_of_arrival_never_matters(deltas: np.ndarray, random: object) -> None:
    """The result does not depend on the order of the updates, to the last bit."""
    updates = updates_of(deltas, [1 + index for index in range(len(deltas))])
    shuffled = updates.copy()
    random.shuffle(shuffled)  # type: ignore[attr-defined]
    for name, aggregator in AGGREGATORS.items():
        np.testing.assert_array_equal(
            aggregator.rule(updates), aggregator.rule(shuffled), err_msg=name
        )


@pytest.mark.slow
@settings(max_examples=40)
@given(DELTAS, st.integers(2, 1000))
def test_only_the_ratios_of_examples_matter(deltas: np.ndarray, factor: int) -> None:
    """Multiplying all clients' numbers of examples by a factor does not change the result."""
    counts = [1 + index for index in range(len(deltas))]
    few, many = updates_of(deltas, counts), updates_of(deltas, [factor * count for count in counts])
    for name, aggregator in AGGREGATORS.items():
        np.testing.assert_allclose(
            aggregator.rule(few), aggregator.rule(many), rtol=1e-5, atol=1e-5, err_msg=name
        )


@pytest.mark.slow
@settings(max_examples=40)
@given(hnp.arrays(np.float32, 4, elements=VALUES), st.integers(1, 100))
def test_one_update_is_the_result(delta: np.ndarray, num_examples: int) -> None:
    """The combination of one update is that update."""
    for name, aggregator in AGGREGATORS.items():
        np.testing.assert_array_equal(
            aggregator.rule([update_of(delta, num_examples=num_examples)]), delta, err_msg=name
        )


@pytest.mark.slow
@settings(max_examples=40)
@given(hnp.arrays(np.float32, 4, elements=VALUES), st.integers(1, 12))
def test_equal_updates_are_the_result(delta: np.ndarray, num_clients: int) -> None:
    """The combination of equal updates is that update."""
    updates = updates_of(np.tile(delta, (num_clients, 1)))
    for name, aggregator in AGGREGATORS.items():
        np.testing.assert_allclose(
            aggregator.rule(updates), delta, rtol=1e-6, atol=1e-6, err_msg=name
        )


@pytest.mark.slow
@settings(max_examples=40)
@given(
    hnp.arrays(np.float32, (8, 3), elements=st.floats(-1.0, 1.0, width=32)),
    hnp.arrays(np.float32, (2, 3), elements=st.floats(-(2.0**100), 2.0**100, width=32)),
)
def test_robust_rules_limit_malicious_clients(honest: np.ndarray, lies: np.ndarray) -> None:
    """With a robust rule, two malicious clients of ten cannot make the result much larger than the
    honest updates.
    """
    updates = updates_of(np.concatenate([honest, lies]), [1] * 8 + [10**9] * 2)
    largest = np.linalg.norm(honest, axis=1).max()
    for name in ROBUST:
        combined = AGGREGATORS[name].rule(updates)
        assert np.linalg.norm(combined) <= 3.0 * largest + 1e-6, name


def test_the_plain_mean_is_not_robust() -> None:
    """With FedAvg, one malicious client of ten moves the result as far as it wants."""
    deltas = np.ones((10, 2), np.float32)
    deltas[9] *= -1000.0
    np.testing.assert_allclose(AGGREGATORS["fedavg"].rule(updates_of(deltas)), -99.1, rtol=1e-6)
    for name in ROBUST:
        assert AGGREGATORS[name].rule(updates_of(deltas)).min() > 0.0, name


@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
def test_values_that_are_not_finite_are_refused(aggregator: Aggregator, bad: float) -> None:
    """An update with infinities or NaN is refused."""
    with pytest.raises(InvalidTensor, match="'client-001' is not_finite"):
        aggregator.rule(updates_of(np.array([[1.0, 2.0], [bad, 0.0], [1.0, 1.0]], np.float32)))


def test_updates_that_do_not_fit_together_are_refused(aggregator: Aggregator) -> None:
    """Updates of different lengths are refused, and so is an empty list."""
    with pytest.raises(InvalidTensor, match="'b' is wrong_shape"):
        aggregator.rule([update_of([1.0, 2.0], "a"), update_of([1.0], "b")])
    with pytest.raises(InvalidTensor, match="nothing to aggregate"):
        aggregator.rule([])


def test_weights_never_leave_the_range_of_float32(aggregator: Aggregator) -> None:
    """An update that would make the weights overflow is refused."""
    weights, update = np.full(2, 3.4e38, np.float32), update_of([3e38, 3e38])
    if isinstance(aggregator.optimiser, Adam):  # its step size is bounded for any update
        assert np.isfinite(aggregator.aggregate(weights, [update], aggregator.start(2))[0]).all()
        return
    with pytest.raises(InvalidTensor, match="new weights are not_finite after 1 updates"):
        aggregator.aggregate(weights, [update], aggregator.start(2))


def test_aggregating_leaves_its_inputs_alone(aggregator: Aggregator) -> None:
    """Aggregation does not change its inputs."""
    weights, state = np.ones(3, np.float32), aggregator.start(3)
    updates = updates_of(np.arange(12, dtype=np.float32).reshape(4, 3))
    before = [update.delta.copy() for update in updates]
    moved, _ = aggregator.aggregate(weights, updates, state)
    assert (moved.dtype, moved.shape) == (np.dtype(np.float32), (3,))
    assert encode_state(state) == encode_state(aggregator.start(3))
    np.testing.assert_array_equal(weights, np.ones(3))
    for update, delta in zip(updates, before, strict=True):
        np.testing.assert_array_equal(update.delta, delta)
    np.testing.assert_array_equal(state.first_moment, aggregator.start(3).first_moment)


def test_running_statistics_are_averaged(aggregator: Aggregator) -> None:
    """Running statistics of batch normalisation are averaged, and affect no other weights."""
    rng = np.random.default_rng(0)
    weights, alone = np.zeros(5, np.float32), np.zeros(3, np.float32)
    state, state_alone = aggregator.start(5), aggregator.start(3)
    for _ in range(2):
        gradients, found = (
            rng.normal(size=(5, 3)).astype(np.float32),
            100.0 + np.arange(10, dtype=np.float32).reshape(5, 2),
        )
        updates = updates_of(np.concatenate([gradients, found - weights[3:]], axis=1))
        weights, state = aggregator.aggregate(weights, updates, state, num_trained=3)
        alone, state_alone = aggregator.aggregate(alone, updates_of(gradients), state_alone)

    np.testing.assert_allclose(weights[3:], [104.0, 105.0], rtol=1e-6)
    np.testing.assert_array_equal(weights[:3], alone)


def test_robust_rules_limit_malicious_statistics() -> None:
    """One client of five with impossible running statistics cannot spoil the averaged ones."""
    deltas = np.ones((5, 3), np.float32)
    deltas[4, 2] = -1e30
    for name in ROBUST:
        moved, _ = AGGREGATORS[name].aggregate(
            np.zeros(3, np.float32), updates_of(deltas), AGGREGATORS[name].start(3), num_trained=2
        )
        np.testing.assert_allclose(moved, 1.0, rtol=1e-6, err_msg=name)


def test_a_checkpoint_resumes_exactly(aggregator: Aggregator) -> None:
    """Saving and loading the state between two rounds does not change the result."""
    rng = np.random.default_rng(0)
    first, second = (updates_of(rng.normal(size=(5, 3)).astype(np.float32)) for _ in range(2))
    weights, state = aggregator.aggregate(np.zeros(3, np.float32), first, aggregator.start(3))
    read = decode_state(encode_state(state), like=aggregator.start(3))
    expected, expected_state = aggregator.aggregate(weights, second, state)
    resumed, resumed_state = aggregator.aggregate(weights, second, read)
    np.testing.assert_array_equal(resumed, expected)
    assert encode_state(resumed_state) == encode_state(expected_state)


def test_a_checkpoint_of_another_model_or_optimiser_is_refused(aggregator: Aggregator) -> None:
    """A state that is corrupt, of another length, or not finite is refused."""
    other = ServerState(first_moment=np.zeros(7), second_moment=np.zeros(9))
    spoilt = msgspec.structs.replace(
        aggregator.start(3), first_moment=np.full(aggregator.start(3).first_moment.shape, np.nan)
    )
    for blob in (encode_state(other), b"", b"\xc1"):
        with pytest.raises(MalformedMessage):
            decode_state(blob, like=aggregator.start(3))
    if spoilt.first_moment.size:
        with pytest.raises(MalformedMessage, match="not finite"):
            decode_state(encode_state(spoilt), like=aggregator.start(3))
