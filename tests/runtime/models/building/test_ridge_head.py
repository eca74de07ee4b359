"""A fitted head gains agreement, spares other classes and scenes, and hides its samples."""

from __future__ import annotations

import numpy as np
import pytest

from drlctl.runtime.models.building import ridge_head
from drlctl.runtime.models.building.ridge_head import MIN_SAMPLES, Samples, fit_head

RANK = 32


def draw(num: int, seed: int, *, seen: int = 6, classes: int = 6) -> Samples:
    """A cheap network whose logits favour class 0. Its 64 features have 8 degrees of freedom."""
    world = np.random.default_rng(0)
    rng = np.random.default_rng(seed)
    hidden = rng.normal(size=(num, 8))
    target = hidden @ world.normal(size=(8, classes))
    target[:, seen:] -= 100
    features = hidden @ world.normal(size=(8, 64)) + rng.normal(0, 0.05, (num, 64))
    return Samples(features, target + 5 * np.eye(classes)[0], target)


def agree(logits: np.ndarray, samples: Samples) -> float:
    return float(np.mean(logits.argmax(axis=1) == samples.target.argmax(axis=1)))


def test_a_head_corrects_a_bias_and_foretells_its_agreement() -> None:
    fitted = fit_head(draw(200, 1), RANK)
    new = draw(2000, 2)
    assert fitted is not None
    assert new.own is not None
    found = agree(fitted.head.predict(new.features, new.own), new)
    assert agree(new.own, new) < 0.6 < 0.85 < found
    assert fitted.agreement.overall == pytest.approx(found, abs=0.06)


def test_an_input_unlike_the_samples_keeps_its_own_logits() -> None:
    fitted = fit_head(draw(200, 1), RANK)
    assert fitted is not None
    rng = np.random.default_rng(3)
    own = rng.normal(size=(20, 6))
    np.testing.assert_array_equal(fitted.head.predict(rng.normal(0, 9, (20, 64)), own), own)


def test_a_network_with_other_classes_learns_only_those_of_the_samples() -> None:
    fitted = fit_head(draw(200, 1, seen=4)._replace(own=None), RANK)
    assert fitted is not None
    assert (fitted.num_classes, fitted.before) == (4, None)
    new = draw(500, 2)
    assert set(fitted.head.predict(new.features, np.zeros(0)).argmax(axis=1)) == {0, 1, 2, 3}


def test_there_is_no_head_without_a_gain_or_without_enough_samples() -> None:
    samples = draw(200, 1)
    assert fit_head(samples._replace(own=samples.target), RANK) is None
    assert fit_head(draw(MIN_SAMPLES - 1, 1), RANK) is None
    assert fit_head(draw(200, 1, seen=1), RANK) is None
    assert fit_head(samples._replace(features=np.ones((200, 4)), own=None), RANK) is None


@pytest.mark.parametrize("counts", [(190, 10), (100, 100, 0, 0, 0, 0)], ids=["rare", "lacking"])
def test_a_head_may_not_gain_at_the_cost_of_rare_or_lacking_classes(
    counts: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The own logits are fair, so a head gains only by favouring the frequent classes."""
    rng = np.random.default_rng(0)
    target = 10 * np.eye(len(counts))[rng.permutation(np.repeat(range(len(counts)), counts))]
    own = target + rng.normal(0, 7, target.shape)
    samples = Samples(rng.normal(size=(len(target), 4)), own, target)
    last = np.repeat(10 * np.eye(len(counts))[-1:], 1000, axis=0)
    own_of_last = last + rng.normal(0, 7, last.shape)

    def measure_loss_on_last_class() -> float:
        fitted = fit_head(samples, RANK)
        features = rng.normal(size=(len(last), 4))
        logits = own_of_last if fitted is None else fitted.head.predict(features, own_of_last)
        new = Samples(features, own_of_last, last)
        return agree(own_of_last, new) - agree(logits, new)

    assert measure_loss_on_last_class() < 0.15
    monkeypatch.setattr(ridge_head, "MAX_LOSS", 1.0)
    assert measure_loss_on_last_class() > 0.25


def test_no_sample_can_be_read_from_a_head() -> None:
    rng = np.random.default_rng(0)
    samples = draw(40, 1)
    features = np.hstack([samples.features, rng.normal(size=(40, 200))])
    features[7] = rng.normal(0, 30, features.shape[1])  # an outlier would be a component by itself
    fitted = fit_head(Samples(features, None, samples.target), max_rank=128)
    assert fitted is not None

    centred = features - fitted.head.mean
    explained = np.square(centred @ fitted.head.basis).sum(axis=1) / np.square(centred).sum(axis=1)
    assert explained[7] < 0.1
    assert explained.max() < 0.99
