"""Tests of the objects in a detector's prediction."""

from __future__ import annotations

import numpy as np
import pytest

from drlctl.runtime.artifacts.reading import Reading
from drlctl.runtime.errors import InvalidTensor
from drlctl.runtime.inference.boxes import LAYOUTS, compute_f1, find_objects, match_objects

SIZE = (64, 128)
SIDES = np.array([128, 64, 128, 64])
OBJECTS = np.float32([[10, 10, 30, 30, 2, 0.9], [30, 20, 60, 40, 1, 0.8]])
"""x1, y1, x2, y2, class, confidence."""
CENTRED = np.array([[20, 20, 20, 20], [45, 30, 30, 20], [5, 5, 4, 4]])
CORNERS = np.array([*OBJECTS[:, :4], [3, 3, 7, 7]])
SHARES = np.array([[0.02, 0.03, 0.9], [0.05, 0.8, 0.05], [0.01, 0.01, 0.01]])
"""The same boxes, and one without an object."""
REST = 1 - SHARES.sum(axis=1, keepdims=True)


def yolox() -> np.ndarray:
    """The first object in the cell of column 2 and row 1 with stride 8, the second in that of
    column 1 and row 0 with stride 32.
    """
    rows = np.zeros((128 + 32 + 8, 8))
    rows[1 * 16 + 2] = [20 / 8 - 2, 20 / 8 - 1, np.log(20 / 8), np.log(20 / 8), 1, *SHARES[0]]
    rows[128 + 32 + 1] = [45 / 32 - 1, 30 / 32, np.log(30 / 32), np.log(20 / 32), 1, *SHARES[1]]
    return rows


def yolov7() -> list[np.ndarray]:
    """The same cells, with the anchors 40 x 28 and 142 x 110."""
    fine, middle, coarse = (np.zeros((24, 64 // stride, 128 // stride)) for stride in (8, 16, 32))
    fine[16:, 1, 2] = [0.5, 1, (20 / 40) ** 0.5 / 2, (20 / 28) ** 0.5 / 2, 1, *SHARES[0]]
    coarse[:8, 0, 1] = [
        29 / 64,
        46 / 64,
        (30 / 142) ** 0.5 / 2,
        (20 / 110) ** 0.5 / 2,
        1,
        *SHARES[1],
    ]
    return [fine, middle, coarse]


ANSWERS = {
    "yolov7": yolov7(),
    "yolo-nas": [
        np.array([[0, 10, 10, 30, 30, 0.9, 2], [0, 30, 20, 60, 40, 0.8, 1], [0, 0, 0, 0, 0, 1, -1]])
    ],
    "yolov8-rows": [np.hstack([CENTRED, SHARES])],
    "yolov8": [np.hstack([CENTRED, SHARES]).repeat(2, axis=0).T],
    "yolov5": [np.hstack([CENTRED, np.full((3, 1), 0.95), SHARES / 0.95]).repeat(2, axis=0)],
    "yolox": [yolox()],
    "rows": [np.vstack([OBJECTS[:, [0, 1, 2, 3, 5, 4]], np.zeros((8, 6))])],
    "detr": [np.log(np.hstack([SHARES, REST])), CENTRED / SIDES],
    "rt-detr": [np.log(SHARES / (1 - SHARES)), CENTRED / SIDES],
    "ultralytics-rt-detr": [np.hstack([CENTRED / SIDES, SHARES])],
    "ssd": [np.hstack([SHARES[:, :1] + REST, SHARES[:, 1:]]), CORNERS / SIDES],
    "tensorflow": [(CORNERS / SIDES)[:, [1, 0, 3, 2]], np.array([2, 1, 0]), SHARES.max(axis=1)],
    "torchvision": [CORNERS, np.array([2, 1, 0]), SHARES.max(axis=1)],
}


def objects(layout: str, outputs: list[np.ndarray], **settings: float) -> np.ndarray:
    """The objects in outputs without their batch axis."""
    return find_objects(
        [tensor[None] for tensor in outputs],
        Reading(outputs=tuple(range(len(outputs))), boxes=layout, **settings),
        SIZE,
    )


@pytest.mark.parametrize("layout", LAYOUTS)
def test_objects_are_found_in_every_layout(layout: str) -> None:
    """Duplicates, unlikely objects and the background are left out."""
    np.testing.assert_allclose(objects(layout, ANSWERS[layout]), OBJECTS, rtol=1e-5)


def test_thresholds_are_those_of_the_model() -> None:
    """Without suppression each object is there twice."""
    assert len(objects("yolov8", ANSWERS["yolov8"], min_confidence=0.85)) == 1
    assert len(objects("yolov8", ANSWERS["yolov8"], max_overlap=1.0)) == 4


def test_no_object_of_a_crowd_is_dropped() -> None:
    """There is no limit for their number."""
    crowd = np.array([[3 * place, 5, 2, 2, 0.9] for place in range(700)])
    assert len(objects("yolov8", [crowd.T])) == 700


def test_f1_by_hand() -> None:
    """An object is found if class and place are right, and each counts once."""
    moved, elsewhere, other = OBJECTS.copy(), OBJECTS.copy(), OBJECTS.copy()
    moved[0, [0, 2]] += 5  # IoU 15 / 25
    elsewhere[0, [0, 2]] += 10  # IoU 10 / 30
    other[0, 4] = 1
    assert match_objects(OBJECTS, OBJECTS) == match_objects(moved, OBJECTS) == 1
    assert match_objects(elsewhere, OBJECTS) == match_objects(other, OBJECTS) == 0.5
    assert match_objects(OBJECTS[:1], OBJECTS) == pytest.approx(2 / 3)
    assert match_objects(np.vstack([OBJECTS, OBJECTS[:1]]), OBJECTS) == pytest.approx(4 / 5)


def test_images_without_objects() -> None:
    """Nothing is right where nothing is expected."""
    nothing = np.zeros((5, 6), dtype=np.float32)
    assert match_objects(nothing, nothing) == 1
    assert match_objects(OBJECTS, nothing) == match_objects(nothing, OBJECTS) == 0


@pytest.mark.parametrize(
    ("layout", "outputs"),
    [
        ("yolov8", [np.zeros(10)]),
        ("yolov8", [np.full((56, 84), 20.0)]),
        ("yolov5", [np.full((3, 7), -5.0)]),
        ("rows", [np.zeros((10, 7))]),
        ("ssd", [SHARES, np.zeros((5, 4))]),
    ],
    ids=[
        "no table",
        "keypoints in place of probabilities",
        "logits",
        "a further column",
        "other numbers of boxes and scores",
    ],
)
def test_other_answers_are_refused(layout: str, outputs: list[np.ndarray]) -> None:
    """The message has the expected layout."""
    with pytest.raises(InvalidTensor, match=f"a detector with the layout {layout} returns"):
        objects(layout, outputs)


@pytest.mark.parametrize(("min_confidence", "f1"), [(0.25, 4 / 7), (0.5, 2 / 3), (0.95, 1)])
def test_f1_counts_only_objects_and_pairs_of_some_confidence(
    min_confidence: float, f1: float
) -> None:
    def place(*objects: tuple[int, float]) -> np.ndarray:
        return np.float32([[left, 0, left + 1, 1, 0, confidence] for left, confidence in objects])

    found = place((0, 0.9), (2, 0.3), (4, 0.3))
    expected = place((0, 0.3), (2, 0.3), (6, 0.3), (8, 0.9))
    assert compute_f1(found, expected, min_confidence) == pytest.approx(f1)
    assert compute_f1(found[:0], expected[:0], min_confidence) == 1
