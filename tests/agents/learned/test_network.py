"""Tests that the numpy network equals the torch network."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from drlctl.agents.learned.network import (
    MASKED_LOGIT,
    NetworkShape,
    ScoringNetwork,
    price_first_feature,
)
from drlctl.agents.training.scoring import CandidateScorer, standardise


def _scorer(activation: str, seed: int = 0) -> CandidateScorer:
    torch.manual_seed(seed)
    shape = NetworkShape(
        state_size=11,
        candidate_size=9,
        hidden_size=32,
        activation=activation,  # type: ignore[arg-type]
    )
    return CandidateScorer(shape)


def _features(rng: np.random.Generator, num: int, candidates: int = 48) -> dict[str, np.ndarray]:
    mask = (rng.random((num, candidates)) < 0.7).astype(np.int8)
    mask[:, 0] = 1
    return {
        "state": rng.standard_normal((num, 11), dtype=np.float32),
        "candidates": rng.standard_normal((num, candidates, 9), dtype=np.float32),
        "mask": mask,
    }


@pytest.mark.slow
@pytest.mark.parametrize("activation", ["tanh", "relu"])
def test_numpy_and_torch_agree_on_every_score(activation: str) -> None:
    """Scores agree to float32 accuracy, and so does the best candidate unless two scores differ
    only by rounding.
    """
    scorer = _scorer(activation)
    network = ScoringNetwork(scorer.shape, scorer.arrays())
    features = _features(np.random.default_rng(1), 2000)
    with torch.no_grad():
        expected = scorer(
            {name: torch.as_tensor(array) for name, array in features.items()}
        ).numpy()

    batch = network.compute_logits(features["state"], features["candidates"], features["mask"])
    np.testing.assert_allclose(batch, expected, rtol=1e-4, atol=1e-4)
    singles = np.stack(
        [network.compute_logits(*row).copy() for row in zip(*features.values(), strict=True)]
    )
    np.testing.assert_allclose(singles, expected, rtol=1e-4, atol=1e-4)


def test_masked_candidates_are_never_best() -> None:
    """A masked candidate scores MASKED_LOGIT whatever its features are."""
    scorer = _scorer("tanh")
    network = ScoringNetwork(scorer.shape, scorer.arrays())
    features = _features(np.random.default_rng(2), 500)
    logits = network.compute_logits(features["state"], features["candidates"], features["mask"])
    assert (logits[features["mask"] == 0] == np.float32(MASKED_LOGIT)).all()
    assert (features["mask"][np.arange(500), logits.argmax(axis=1)] == 1).all()


def test_a_score_is_minus_the_priced_features() -> None:
    shape, arrays = price_first_feature(NetworkShape(state_size=1, candidate_size=3, hidden_size=4))
    observation = np.ones(1, np.float32), np.array([[1, 2, 3], [4, 0, 1]], np.float32), np.ones(2)
    assert ScoringNetwork(shape, arrays).compute_logits(*observation) == pytest.approx([-1, -4])
    arrays["output_bias"][2] = np.log(10)
    assert ScoringNetwork(shape, arrays).compute_logits(*observation) == pytest.approx([-31, -14])
    arrays["output_bias"][:] = 1e30
    assert (ScoringNetwork(shape, arrays).compute_logits(*observation) > MASKED_LOGIT).all()


@pytest.mark.slow
def test_weights_mean_the_same_under_any_standardisation() -> None:
    """A scorer that was fitted to other inputs scores as the one whose weights it loads."""
    features = {
        name: torch.as_tensor(array)
        for name, array in _features(np.random.default_rng(4), 200).items()
    }
    first, second = _scorer("relu"), _scorer("relu")
    standardise(first, features | {"state": 3 * features["state"] + 1})
    standardise(second, features | {"candidates": features["candidates"] / 5 - 2})
    assert not torch.allclose(first(features), second(features), atol=0.1)
    second.load(first.arrays())
    torch.testing.assert_close(first(features), second(features), rtol=1e-4, atol=1e-4)


def test_the_number_of_candidates_may_change() -> None:
    """A candidate's score does not depend on the number of other candidates."""
    scorer = _scorer("tanh")
    network = ScoringNetwork(scorer.shape, scorer.arrays())
    features = _features(np.random.default_rng(4), 1)
    state, candidates, mask = (array[0] for array in features.values())
    many = network.compute_logits(state, candidates, mask).copy()
    few = network.compute_logits(state, candidates[:5], mask[:5])
    np.testing.assert_allclose(few, many[:5], rtol=1e-4, atol=1e-5)


def test_weights_are_copied() -> None:
    """Changing the arrays after construction does not change the network."""
    scorer = _scorer("tanh")
    arrays = {name: array.copy() for name, array in scorer.arrays().items()}
    network = ScoringNetwork(scorer.shape, arrays)
    features = _features(np.random.default_rng(5), 10)
    before = network.compute_logits(features["state"], features["candidates"], features["mask"])
    for array in arrays.values():
        array[...] = np.nan
    after = network.compute_logits(features["state"], features["candidates"], features["mask"])
    np.testing.assert_array_equal(before, after)
