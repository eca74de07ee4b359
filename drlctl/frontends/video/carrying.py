"""Carries the response for one frame to other frames of its video."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from drlctl.client.responses import InferenceResponse
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.artifacts.reading import BOXES, CLASS, LABELS
from drlctl.runtime.inference.boxes import compute_f1
from drlctl.runtime.media.motion import move_boxes

CARRIED = "carried"
"""The name of the technique in `produced_by`, and in a line's `reused`."""
SURE = 0.5
"""Less confident objects come and go from frame to frame, however often a detector runs."""


def can_be_carried(manifest: Manifest) -> bool:
    """Whether a model's response stays meaningful for a later frame of the same scene.

    Maps and plain tensors may hold positions, which cannot be moved.
    """
    return manifest.prediction_type in (BOXES, CLASS, LABELS, "embedding")


def is_reduced(response: InferenceResponse, manifest: Manifest) -> bool:
    """Whether a response is of a lower resolution, another model or an early exit."""
    outcome = response.outcome
    if outcome.decision is None:
        return False

    has_own_input = manifest.variants[outcome.decision.variant].preprocessing is not None
    return has_own_input or outcome.exit != len(manifest.exit_ends) - 1


def measure_drift(carried: np.ndarray, detected: np.ndarray) -> float:
    """The error of carried objects [N, 6] in a frame that has its own detection, from 0 to 1."""
    return 1 - compute_f1(carried, detected, SURE)


class Detection(NamedTuple):
    """The response to the frame with this number."""

    number: int
    response: InferenceResponse


@dataclass(slots=True)
class _Boxes:
    number: int
    """The frame in which they lie."""
    rows: np.ndarray
    """[N, 7]: corners as shares of the frame, class, confidence, and the index in its response."""


class Carrier:
    """Keeps the recent motion of one source, and moves boxes through it."""

    def __init__(self) -> None:
        self._fields: dict[int, np.ndarray] = {}
        """The motion up to each frame, by its number. Frames that were left out have none."""
        self._moved: dict[int, _Boxes] = {}
        """For each detected frame, its boxes as far as they have been carried forwards."""

    def add_field(self, number: int, field: np.ndarray) -> None:
        """Keep the motion from the frame before to this one."""
        self._fields[number] = field

    def forget_before(self, number: int) -> None:
        """Nothing will be carried from or to an earlier frame."""
        self._fields = {key: field for key, field in self._fields.items() if key >= number}
        self._moved = {key: boxes for key, boxes in self._moved.items() if key >= number}

    def carry(
        self, response: InferenceResponse, source: int, target: int, size: tuple[int, int]
    ) -> InferenceResponse:
        """The response to frame `source`, for frame `target` of the same scene, width and height.

        Targets must come in order.
        """
        scale = np.tile(size, 2)
        moved = self._move(self._find_boxes(response, source, size), target)
        if target > source:
            self._moved[source] = _Boxes(target, moved)

        corners = moved[:, :4].clip(0, 1) * scale
        objects = tuple(
            replace(response.objects[int(index)], corners=tuple(box))
            for index, box in zip(moved[:, 6], corners.tolist(), strict=True)
        )
        losses = ", ".join(filter(None, (response.outcome.losses, CARRIED)))
        return replace(
            response,
            objects=objects,
            exact=False,
            produced_by=losses,
            outcome=replace(response.outcome, losses=losses),
        )

    def compare(self, earlier: Detection, later: Detection, size: tuple[int, int]) -> float:
        """The `measure_drift` of one detection, if it is carried to the frame of a later one."""
        carried = self._move(self._find_boxes(earlier.response, earlier.number, size), later.number)
        return measure_drift(carried, self._find_boxes(later.response, later.number, size).rows)

    def _find_boxes(
        self, response: InferenceResponse, number: int, size: tuple[int, int]
    ) -> _Boxes:
        """The boxes of a frame's response, as far as they have been carried."""
        if number in self._moved:
            return self._moved[number]

        rows = [
            (*one.corners / np.tile(size, 2), one.number, one.probability, index)
            for index, one in enumerate(response.objects)
        ]
        return _Boxes(number, np.array(rows).reshape(-1, 7))

    def _move(self, boxes: _Boxes, target: int) -> np.ndarray:
        first, last = sorted((boxes.number, target))
        fields = [field for number, field in self._fields.items() if first < number <= last]
        if target < boxes.number:
            fields = [-field for field in reversed(fields)]

        rows = boxes.rows
        for field in fields:
            rows = move_boxes(rows, field)
        return rows
