"""Tests of the quality of predictions, with scores computed by hand."""

from __future__ import annotations

import numpy as np
import pytest

from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.inference.deviation import TOLERANCE, measure_deviation
from drlctl.runtime.inference.quality import (
    KINDS,
    MAX_VALUES,
    compute_lowest_iou,
    cosine_similarity,
    score_relative_error,
)


def test_lowest_iou_by_hand() -> None:
    """Class 0 has IoU 1/2 and class 1 has 2/3. An invented class has 0."""
    expected = np.array([0, 0, 1, 1])
    assert compute_lowest_iou(np.array([0, 1, 1, 1]), expected) == 1 / 2
    assert compute_lowest_iou(np.array([0, 2, 1, 1]), expected) == 0
    assert compute_lowest_iou(expected, expected) == 1


@pytest.mark.parametrize("shape", [(1, 84, 8400), (1, 5, 64), (1, 5, 1)])
@pytest.mark.parametrize("axes", [(0, 1, 2), (0, 2, 1)])
def test_zeroed_scores_count_beside_positions_in_pixels(
    shape: tuple[int, ...], axes: tuple[int, ...]
) -> None:
    """Both for a prediction of unknown meaning, and in the comparison of cuts and providers."""
    output = np.random.default_rng(0).uniform(0.01, 0.02, shape)
    output[:, :4] *= 30_000
    zeroed = output * (output > 1)
    output, zeroed = output.transpose(axes), zeroed.transpose(axes)
    kind = KINDS["tensors"]
    assert kind.grade([zeroed], kind.summarise([output])) < 0.6
    assert kind.is_correct([1.01 * output], kind.summarise([output]))
    assert (
        measure_deviation([zeroed], [output]).relative
        > TOLERANCE
        > measure_deviation([1.0001 * output + 1e-5], [output]).relative
    )


def test_similarities_by_hand() -> None:
    """The worst tensor counts, and scores are not negative."""
    expected = np.array([[3.0, 4.0], [1.0, 0.0]])
    assert cosine_similarity(np.array([[6.0, 8.0], [1.0, 1.0]]), expected) == pytest.approx(
        0.5**0.5
    )
    assert cosine_similarity(-expected, expected) == 0
    assert score_relative_error(np.array([[3.0, 3.0], [1.0, 0.0]]), expected) == pytest.approx(
        1 - 1 / 5
    )
    assert score_relative_error(4 * expected, expected) == 0


def test_classes_in_the_prediction_are_a_map_or_sequence() -> None:
    """Some networks return the classes in place of logits."""
    for shape, kind in (((1, 64, 64), "map"), ((1, 12), "sequence"), ((1,), "sequence")):
        prediction = [np.ones(shape, dtype=np.int64)]
        assert KINDS[kind].is_correct(prediction, KINDS[kind].summarise(prediction))


def test_several_labels_by_hand() -> None:
    """One of the three labels that either has is shared."""
    kind = KINDS["labels"]
    assert kind.grade(
        [np.array([[0.9, 0.6, 0.1, 0.2]])], kind.summarise([np.array([[0.7, 0.4, 0.8, 0.0]])])
    ) == pytest.approx(1 / 3)


def test_answers_of_other_sizes_are_compared() -> None:
    """Values that one of them lacks count as 0."""
    kind = KINDS["tensors"]
    reference = kind.summarise([np.array([3.0, 4.0])])
    assert kind.grade([np.array([3.0])], reference) == pytest.approx(1 - 4 / 5)
    assert kind.grade([np.empty((0, 3))], reference) == pytest.approx(1 - 4 / 5)


@pytest.mark.parametrize("channels_last", [False, True])
def test_maps_are_compared_by_class(*, channels_last: bool) -> None:
    """The summary of a large map is small, and has the most likely class of evenly spread
    positions.
    """
    logits = np.zeros((1, 5, 600, 600), dtype=np.float32)
    logits[0, 4, :, :300] = 1
    logits[0, 2, :, 300:] = 1
    summary = KINDS["map"].summarise([logits.transpose(0, 2, 3, 1) if channels_last else logits])
    assert (summary.shape, summary.dtype) == ((MAX_VALUES,), np.uint8)
    assert set(summary.tolist()) == {2, 4}
    assert np.mean(summary == 4) == pytest.approx(0.5, abs=0.01)


def test_a_mask_has_one_channel() -> None:
    """It has logits, or shares between 0 and 1."""
    logits = np.float32([[[[-2.0, 0.3], [5.0, -0.1]]]])
    assert KINDS["map"].summarise([logits]).tolist() == [0, 1, 1, 0]
    assert KINDS["map"].summarise([1 / (1 + np.exp(-logits))]).tolist() == [0, 1, 1, 0]


def test_sequences_are_compared_by_position() -> None:
    """One other letter makes another text."""
    kind, classes = KINDS["sequence"], np.arange(10) % 4
    reference = kind.summarise([np.eye(4, dtype=np.float32)[classes][None]])
    assert reference.tolist() == classes.tolist()
    for num_wrong, right in ((0, True), (1, False)):
        changed = np.where(np.arange(10) < num_wrong, 3 - classes, classes)
        assert kind.is_correct([np.eye(4, dtype=np.float32)[changed][None]], reference) is right


def test_other_tensors_are_compared_by_value() -> None:
    """Tensors of all sizes are in one small summary, and each must be close."""
    kind, rng = KINDS["tensors"], np.random.default_rng(0)
    prediction = [rng.normal(size=(1, 3, 200, 200)), rng.normal(size=(1, 2))]
    reference = kind.summarise(prediction)
    assert (reference.shape, reference.dtype) == ((2, MAX_VALUES), np.float32)
    assert kind.is_correct([1.05 * prediction[0], prediction[1]], reference)
    assert not kind.is_correct([prediction[0], 1.3 * prediction[1]], reference)


def test_a_map_needs_positions() -> None:
    """A prediction that cannot be of the chosen kind is refused."""
    with pytest.raises(InvalidInput, match=r"at least the dimensions"):
        KINDS["map"].summarise([np.zeros((1, 10))])
