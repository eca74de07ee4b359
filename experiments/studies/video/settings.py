"""Accuracy and cost of a camera's settings, computed from recorded predictions.

No request is sent here.

A view is a model at a resolution, and run.py records its prediction for every frame. A setting
analyses every n-th frame in one view, and carries its boxes to the frames between, as a live source
does. The golden setting analyses every frame in the first view, and its objects count as the truth.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Literal, NamedTuple

import msgspec
import numpy as np

from drlctl.runtime.inference.boxes import count_agreement
from drlctl.runtime.media.motion import move_boxes

CostName = Literal["energy", "bytes", "compute"]
INTERVALS = (1, 2, 3, 5, 10)
"""The frame intervals to compare. A setting with interval n analyses every n-th frame."""
Fields = Sequence[np.ndarray | None]
"""The motion up to each frame, as in `Motion`."""


class FrameCost(msgspec.Struct, frozen=True):
    """The cost of one frame."""

    energy_joules: float
    """Modelled energy of the device."""
    uplink_bytes: float
    compute_s: float
    """Computing time, summed over all tiers."""


class Analysis(NamedTuple):
    """The prediction for one frame."""

    objects: np.ndarray
    """[N, 6] as from `find_objects`, but with corners as shares of the frame's size."""
    cost: FrameCost


class CameraSetting(NamedTuple):
    """A view, which is a model at a resolution, and the distance between two analysed frames."""

    view: str
    interval: int = 1

    def __str__(self) -> str:
        return f"{self.view}, 1 in {self.interval}"


class SettingRow(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a setting on some frames."""

    name: str
    settings: tuple[str, ...]
    accuracy: float
    """F1 score against the golden setting, over the objects of all frames."""
    holds: bool
    """Whether the accuracy reaches the target."""
    cost: FrameCost
    """Mean cost per frame of the camera."""


class CameraTuner:
    """Compares settings.

    `predictions` has the analysis of every frame for each view, the golden one first. `target` is
    the least F1.
    """

    def __init__(
        self,
        predictions: Mapping[str, Sequence[Analysis]],
        fields: Fields,
        target: float,
        cost: CostName,
    ) -> None:
        self._fields = fields
        self._predictions = predictions
        self._target = target
        self._cost = cost
        self.settings = [
            CameraSetting(view, interval) for view in predictions for interval in INTERVALS
        ]
        self.golden = self.settings[0]

    def rank(self, frames: range) -> list[CameraSetting]:
        """Sort the settings by how they do on these frames.

        Those that reach the target come first, by rising cost. The others follow by falling
        accuracy.
        """

        def compute_key(setting: CameraSetting) -> tuple[float, ...]:
            row = self.score("", setting, frames)
            costs = {
                "energy": row.cost.energy_joules,
                "bytes": row.cost.uplink_bytes,
                "compute": row.cost.compute_s,
            }
            shortfall = max(0.0, self._target - row.accuracy)
            return shortfall, costs[self._cost], row.cost.compute_s

        return sorted(self.settings, key=compute_key)

    def score(self, name: str, setting: CameraSetting, frames: range) -> SettingRow:
        """Use one setting for these frames."""
        golden = self._predictions[self.golden.view]
        counts = [
            count_agreement(found, golden[frame].objects, min_confidence=0.0)
            for frame, found in zip(frames, self._answer(setting, frames), strict=True)
        ]
        num_pairs, num_unmatched = np.sum(counts, axis=0).tolist()
        accuracy = 2 * num_pairs / (2 * num_pairs + num_unmatched) if num_unmatched else 1.0

        analyses = self._predictions[setting.view]
        costs = [msgspec.structs.astuple(analyses[one].cost) for one in frames[:: setting.interval]]
        mean = np.sum(costs, axis=0) / len(frames)
        return SettingRow(
            name=name,
            settings=(str(setting),),
            accuracy=accuracy,
            holds=accuracy >= self._target,
            cost=FrameCost(*mean.tolist()),
        )

    def _answer(self, setting: CameraSetting, frames: range) -> Iterator[np.ndarray]:
        """The objects for each frame. None are carried across a cut."""
        objects = np.zeros((0, 6), np.float32)
        for index, frame in enumerate(frames):
            if index % setting.interval == 0:
                objects = self._predictions[setting.view][frame].objects
            elif (field := self._fields[frame]) is None:
                objects = objects[:0]
            else:
                objects = move_boxes(objects, field)
            yield np.hstack([objects[:, :4].clip(0, 1), objects[:, 4:]])
