"""Reads the objects from a detector's outputs, and scores them against expected ones.

The entry points are `find_objects` and `match_objects`.

An object is a row x1, y1, x2, y2, class, confidence, with corners in pixels of the network's input.
Outputs do not show their layout, so a model names it. To add a layout, add an entry to `LAYOUTS`. N
is the number of candidates, and K that of classes.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from drlctl.runtime.artifacts.reading import Reading, sigmoid, softmax
from drlctl.runtime.errors import InvalidTensor, describe_unknown_name

MIN_IOU = 0.5
"""Smallest IoU of a found object with the expected one.

Source: Everingham et al., "The PASCAL Visual Object Classes challenge", IJCV 2010, section 4.2.
"""
STRIDES = (8, 16, 32)
"""Pixels between YOLO's candidates at its three scales."""
ANCHORS = np.array(
    [[12, 16, 19, 36, 40, 28], [36, 75, 76, 55, 72, 146], [142, 110, 192, 243, 459, 401]]
).reshape(3, 3, 2)
"""YOLOv7's widths and heights at each scale. Source: its cfg/deploy/yolov7.yaml."""

SIZE_INPUT = "orig_target_sizes"
"""The name of the second input of D-FINE and RT-DETR.

It is int64 [1, 2], and holds the width and height to which they scale their boxes.
"""
UNUSED_ROW = -1.0
"""The confidence with which some detectors fill their list of objects."""

Size = tuple[int, int]
"""Height and width of the network's input."""


class _Candidates(NamedTuple):
    """Boxes that have a probability for each class."""

    corners: np.ndarray  # [N, 4]
    probabilities: np.ndarray  # [N, K]

    def choose_classes(self, min_confidence: float) -> np.ndarray:
        """The confident candidates with their most likely class, [N, 6].

        Finding the classes of all would take milliseconds.
        """
        confidences = self.probabilities.max(axis=1)
        kept = confidences > min_confidence
        return np.column_stack(
            [self.corners[kept], self.probabilities[kept].argmax(axis=1), confidences[kept]]
        )


class Layout(NamedTuple):
    """The outputs of a family of detectors."""

    shapes: str
    """Describes the outputs for users."""
    outputs: tuple[tuple[str, ...], ...]
    """For each tensor that `read` takes, the names that it may have.

    Empty: it takes the first outputs, whatever their names are.
    """
    read: Callable[..., np.ndarray | _Candidates]
    """The input's size, and the tensors -> all candidates, as [N, 6] if each has one class.

    Raises ValueError for other shapes.
    """
    has_duplicates: bool
    """Whether it needs non-maximum suppression."""
    num_unnamed: int = 1
    """The number of tensors, if `outputs` is empty."""


def find_objects(
    outputs: Sequence[np.ndarray], reading: Reading, size: Size, *, with_duplicates: bool = False
) -> np.ndarray:
    """The confident objects of one image, the most likely first: float32 [number of objects, 6].

    `outputs`: all outputs of the model. Raises InvalidTensor if they do not have the layout of
    `reading`.
    """
    found, _ = read_candidates(outputs, reading, size, reading.min_confidence)
    found = found[np.argsort(-found[:, 5], kind="stable")].astype(np.float64)
    if reading.max_overlap < 1 and not with_duplicates:
        found = drop_duplicates(found, reading.max_overlap)
    return found.astype(np.float32)


def read_candidates(
    outputs: Sequence[np.ndarray], reading: Reading, size: Size, min_confidence: float
) -> tuple[np.ndarray, int | None]:
    """The candidates above a confidence, [N, 6], and the number of classes.

    That number is None if the detector returns class numbers. Raises like `find_objects`.
    """
    if reading.boxes not in LAYOUTS:
        raise InvalidTensor(
            describe_unknown_name("layout of boxes", reading.boxes, sorted(LAYOUTS))
        )

    layout = LAYOUTS[reading.boxes]
    num_classes = None
    try:
        found = layout.read(size, *(outputs[index] for index in reading.outputs))
        if isinstance(found, _Candidates):
            num_classes = found.probabilities.shape[1]
            found = found.choose_classes(min_confidence)
    except (ValueError, IndexError, TypeError) as exc:
        shapes = ", ".join(str(list(tensor.shape)) for tensor in outputs)
        raise InvalidTensor(
            f"a detector with the layout {reading.boxes} returns {layout.shapes}; got {shapes}"
        ) from exc
    return found[found[:, 5] > min_confidence], num_classes


def are_objects(tensors: Sequence[np.ndarray]) -> bool:
    """Whether the tensors of a message are one result of `find_objects`."""
    kinds = [(tensor.dtype.name, tensor.shape[1:]) for tensor in tensors]
    return kinds == [("float32", (6,))] and bool(np.isfinite(tensors[0]).all())


def match_objects(found: np.ndarray, expected: np.ndarray) -> float:
    """F1 score of found objects [N, 6], the most confident first.

    Each may match one expected object of its class.
    """
    found = found[found[:, 5] > 0]
    expected = expected[expected[:, 5] > 0]
    if not len(found) or not len(expected):
        return float(len(found) == len(expected))

    return 2 * len(_pair_objects(found, expected)) / (len(found) + len(expected))


def count_agreement(
    found: np.ndarray, expected: np.ndarray, min_confidence: float
) -> tuple[int, int]:
    """The numbers of matched pairs and of unmatched objects, among objects [N, 6] and [M, 6].

    Objects and pairs count only if one of them has `min_confidence`. Above the detector's own
    threshold, that forgives objects which flicker around it.
    """
    is_sure, is_surely_expected = found[:, 5] >= min_confidence, expected[:, 5] >= min_confidence
    num_pairs = 0
    num_unmatched = int(is_sure.sum() + is_surely_expected.sum())
    for one, other in _pair_objects(found, expected):
        num_sure = int(is_sure[one]) + int(is_surely_expected[other])
        num_pairs += num_sure > 0
        num_unmatched -= num_sure
    return num_pairs, num_unmatched


def compute_f1(found: np.ndarray, expected: np.ndarray, min_confidence: float) -> float:
    """The F1 score of `count_agreement`; 1 if nothing counts."""
    num_pairs, num_unmatched = count_agreement(found, expected, min_confidence)
    return 2 * num_pairs / (2 * num_pairs + num_unmatched) if num_unmatched else 1.0


def _pair_objects(found: np.ndarray, expected: np.ndarray) -> list[tuple[int, int]]:
    """The indices of each found object that has a match, and of that match."""
    pairs = []
    overlaps = compute_overlaps(found, expected)
    for index, row in enumerate(overlaps):
        if row.max(initial=0) >= MIN_IOU:
            partner = int(row.argmax())
            pairs.append((index, partner))
            overlaps[:, partner] = 0  # no later row may match this expected object
    return pairs


def drop_duplicates(found: np.ndarray, max_overlap: float) -> np.ndarray:
    """Apply greedy non-maximum suppression within each class.

    `found` holds the objects, [N, 6], with the most likely first. Any further columns are kept.
    """
    kept = [found[:0]]
    while len(found):
        best = found[:1]
        rest = found[1:]
        kept.append(best.copy())  # a view would keep all remaining rows in memory
        found = rest[compute_overlaps(best, rest)[0] <= max_overlap]
    return np.vstack(kept)


def compute_overlaps(some: np.ndarray, others: np.ndarray) -> np.ndarray:
    """IoU of objects [N, 6] and [M, 6], and 0 for those of different classes: [N, M]."""
    sides = np.minimum(some[:, None, 2:4], others[None, :, 2:4]) - np.maximum(
        some[:, None, :2], others[None, :, :2]
    )
    shared = np.clip(sides, 0, None).prod(axis=2)
    areas, other_areas = ((each[:, 2:4] - each[:, :2]).prod(axis=1) for each in (some, others))
    union = areas[:, None] + other_areas[None] - shared
    return np.where(some[:, None, 4] == others[None, :, 4], shared / np.maximum(union, 1e-12), 0.0)


# ----------------------------------------------------------------
# Layouts


def _read_yolov8(size: Size, output: np.ndarray) -> _Candidates:
    return _read_yolov8_rows(size, _as_table(output).T)


def _read_yolov8_rows(size: Size, output: np.ndarray) -> _Candidates:
    rows = _as_table(output)
    return _Candidates(_to_corners(rows[:, :4]), _check_range(rows[:, 4:]))


def _read_yolov5(size: Size, output: np.ndarray) -> _Candidates:
    rows = _as_table(output)
    return _Candidates(
        _to_corners(rows[:, :4]), _check_range(rows[:, 4:5]) * _check_range(rows[:, 5:])
    )


def _read_yolox(size: Size, output: np.ndarray) -> _Candidates:
    """Centres are relative to their cell, and sizes are logarithms.

    Source: Ge et al., "YOLOX", arXiv:2107.08430, section 2.1.
    """
    rows = _as_table(output)
    cells = list_yolo_cells(size)
    strides = cells[:, 2:]
    return _read_yolov5(
        size,
        np.hstack(
            [(rows[:, :2] + cells[:, :2]) * strides, np.exp(rows[:, 2:4]) * strides, rows[:, 4:]]
        ),
    )


def _read_yolov7(size: Size, *grids: np.ndarray) -> _Candidates:
    """Source: `Detect` in YOLOv7's models/yolo.py, after its sigmoid."""
    tables = []
    for grid, stride, anchors in zip(grids, STRIDES, ANCHORS, strict=True):
        _, _, height, width = grid.shape
        if (height, width) != (size[0] // stride, size[1] // stride):
            raise ValueError("expected the finest grid first")
        # `rows` is [3 anchors, H, W, 5 + K], and `cells` has the column and row of each cell,
        # [H, W, 2].
        rows = grid.reshape(3, -1, height, width).transpose(0, 2, 3, 1).astype(np.float32)
        cells = np.dstack(np.meshgrid(range(width), range(height)))
        rows[..., :2] = (2 * rows[..., :2] - 0.5 + cells) * stride
        rows[..., 2:4] = (2 * rows[..., 2:4]) ** 2 * anchors[:, None, None]
        tables.append(rows.reshape(-1, rows.shape[-1]))
    return _read_yolov5(size, np.vstack(tables))


def _read_yolo_nas(size: Size, output: np.ndarray) -> np.ndarray:
    found = _read_rows(size, _as_table(output)[:, 1:])
    return found[found[:, 4] >= 0]


def _read_rows(size: Size, output: np.ndarray) -> np.ndarray:
    x1, y1, x2, y2, confidences, classes = _as_table(output).T
    return np.column_stack([x1, y1, x2, y2, classes, _check_range(confidences, UNUSED_ROW)])


def _read_detr(size: Size, logits: np.ndarray, boxes: np.ndarray) -> _Candidates:
    return _Candidates(
        _to_pixels(_to_corners(_as_table(boxes)), size), softmax(_as_table(logits))[:, :-1]
    )


def _read_rt_detr(size: Size, logits: np.ndarray, boxes: np.ndarray) -> _Candidates:
    return _Candidates(_to_pixels(_to_corners(_as_table(boxes)), size), sigmoid(_as_table(logits)))


def _read_ultralytics_rt_detr(size: Size, output: np.ndarray) -> np.ndarray | _Candidates:
    """A box has each class's probability in 8.3, and one probability with its class in 8.4.190.

    With two classes both have six columns, but only class numbers are all whole.
    Source: `RTDETRPredictor.postprocess` in these versions of ultralytics.
    """
    rows = _as_table(output)
    corners = _to_pixels(_to_corners(rows[:, :4]), size)
    if rows.shape[1] == 6 and not np.any(rows[:, 5] % 1):
        return np.column_stack([corners, rows[:, 5], _check_range(rows[:, 4])])
    return _Candidates(corners, _check_range(rows[:, 4:]))


def _read_ssd(size: Size, scores: np.ndarray, boxes: np.ndarray) -> _Candidates:
    probabilities = _check_range(_as_table(scores)).copy()
    probabilities[:, 0] = 0  # the background
    return _Candidates(_to_pixels(_as_table(boxes), size), probabilities)


def _read_tensorflow(
    size: Size, boxes: np.ndarray, classes: np.ndarray, scores: np.ndarray
) -> np.ndarray:
    """Its corners are in the order y1, x1, y2, x2."""
    return _read_torchvision(
        size, _to_pixels(_as_table(boxes)[:, [1, 0, 3, 2]], size), classes, scores
    )


def _read_torchvision(
    size: Size, boxes: np.ndarray, classes: np.ndarray, scores: np.ndarray
) -> np.ndarray:
    x1, y1, x2, y2 = _as_table(boxes).T
    return np.column_stack(
        [x1, y1, x2, y2, classes.reshape(-1), _check_range(scores.reshape(-1), UNUSED_ROW)]
    )


def list_yolo_cells(size: Size) -> np.ndarray:
    """Column, row and stride of each cell of YOLO's three grids: [N, 3]."""
    grids = [
        np.mgrid[: size[0] // stride, : size[1] // stride].reshape(2, -1) for stride in STRIDES
    ]
    return np.vstack(
        [
            np.column_stack([x, y, np.full(len(x), stride)])
            for (y, x), stride in zip(grids, STRIDES, strict=True)
        ]
    )


def _as_table(tensor: np.ndarray) -> np.ndarray:
    """[1, A, B] or [A, B] -> [A, B]"""
    if tensor.ndim < 2:
        raise ValueError("expected a table")
    return tensor.reshape(tensor.shape[-2:]).astype(np.float32, copy=False)


def _check_range(probabilities: np.ndarray, lowest: float = -0.1) -> np.ndarray:
    """Raises ValueError for values that are clearly no probabilities, such as logits.

    Quantised ones can be a little off.
    """
    if probabilities.max(initial=0) > 1.1 or probabilities.min(initial=0) < lowest:
        raise ValueError("expected probabilities")
    return probabilities


def _to_corners(boxes: np.ndarray) -> np.ndarray:
    """Centre and size [N, 4] -> x1, y1, x2, y2."""
    x, y, width, height = boxes.T
    return np.column_stack([x - width / 2, y - height / 2, x + width / 2, y + height / 2])


def _to_pixels(corners: np.ndarray, size: Size) -> np.ndarray:
    height, width = size
    return corners * [width, height, width, height]


_DETR_OUTPUTS = (("logits", "pred_logits", "labels"), ("pred_boxes", "boxes", "dets"))

LAYOUTS = {
    "yolov8": Layout(
        "[1, 4 + K, N]: centre and size in pixels, then probabilities",
        (),
        _read_yolov8,
        has_duplicates=True,
    ),
    "yolov8-rows": Layout(
        "[1, N, 4 + K]: centre and size in pixels, then probabilities",
        (),
        _read_yolov8_rows,
        has_duplicates=True,
    ),
    "yolov5": Layout(
        "[1, N, 5 + K]: centre and size in pixels, the probability of any object, then"
        " probabilities",
        (),
        _read_yolov5,
        has_duplicates=True,
    ),
    "yolox": Layout(
        "[1, N, 5 + K] as yolov5, but relative to the cells of a grid",
        (),
        _read_yolox,
        has_duplicates=True,
    ),
    "yolov7": Layout(
        "three grids [1, 3 (5 + K), H, W] after a sigmoid, the finest first",
        (),
        _read_yolov7,
        has_duplicates=True,
        num_unnamed=3,
    ),
    "yolo-nas": Layout(
        "[N, 7]: number of the image, corners in pixels, probability and class",
        (),
        _read_yolo_nas,
        has_duplicates=False,
    ),
    "rows": Layout(
        "[1, N, 6]: corners in pixels, probability and class", (), _read_rows, has_duplicates=False
    ),
    "detr": Layout(
        "logits [1, N, K + 1], the last for no object, and pred_boxes [1, N, 4]",
        _DETR_OUTPUTS,
        _read_detr,
        has_duplicates=False,
    ),
    "rt-detr": Layout(
        "logits [1, N, K] and pred_boxes [1, N, 4]",
        _DETR_OUTPUTS,
        _read_rt_detr,
        has_duplicates=False,
    ),
    "ultralytics-rt-detr": Layout(
        "[1, N, 4 + K] or [1, N, 6]: centre and size in 0..1, then probabilities, or one with its"
        " class",
        (),
        _read_ultralytics_rt_detr,
        has_duplicates=False,
    ),
    "ssd": Layout(
        "scores [1, N, 1 + K], the first for the background, and boxes [1, N, 4]",
        (("scores",), ("boxes",)),
        _read_ssd,
        has_duplicates=True,
    ),
    "tensorflow": Layout(
        "detection_boxes [1, N, 4], detection_classes [1, N] and detection_scores [1, N]",
        (("detection_boxes",), ("detection_classes",), ("detection_scores",)),
        _read_tensorflow,
        has_duplicates=False,
    ),
    "torchvision": Layout(
        "boxes [N, 4] in pixels, labels [N] and scores [N]",
        (("boxes",), ("labels",), ("scores",)),
        _read_torchvision,
        has_duplicates=False,
    ),
}
"""Layouts by name.

Five give boxes as shares of the input's size: those of DETRs as centre and size, ssd and tensorflow
as corners.
"""
