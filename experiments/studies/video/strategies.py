"""Accuracy and cost of a camera's settings and strategies, computed from recorded predictions.

No request is sent here.

A view is a model at a resolution, and run.py records its prediction for every frame. A setting
analyses every n-th frame in one view. The golden setting analyses every frame in the first view,
and its objects count as the truth. A strategy either keeps one setting (`score_fixed`), or chooses
anew in each window of frames (`score_retuned`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple

import msgspec
import numpy as np

from drlctl.runtime.inference.boxes import match_objects

CostName = Literal["energy", "bytes", "compute"]
INTERVALS = (1, 2, 3, 5, 10)
"""The frame intervals to compare. A setting with interval n analyses every n-th frame."""
WINDOW_FRAMES = 100
"""Length of a window in frames. Retuning chooses one setting per window."""
TRIAL_FRAMES = 10
"""Number of frames at the start of each window on which retuning tries its candidates."""
NUM_CANDIDATES = 3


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

    def choose_requests(self, frames: range) -> list[tuple[str, int]]:
        """For each frame, the view and the frame whose prediction counts.

        A skipped frame repeats the last prediction.
        """
        return [(self.view, frame - index % self.interval) for index, frame in enumerate(frames)]


class StrategyRow(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a setting or a strategy on some frames."""

    name: str
    settings: tuple[str, ...]
    accuracy: float
    """F1 score against the golden setting, over the objects of all frames."""
    holds: bool
    """Whether the accuracy reaches the target."""
    cost: FrameCost
    """Mean cost per frame of the camera, including the trials of candidate settings."""


class CameraTuner:
    """Compares settings.

    `predictions` has the analysis of every frame for each view, the golden one first. `target` is
    the least F1.
    """

    def __init__(
        self, predictions: Mapping[str, Sequence[Analysis]], target: float, cost: CostName
    ) -> None:
        self._predictions = predictions
        self._target = target
        self._cost = cost
        self.settings = [
            CameraSetting(view, interval) for view in predictions for interval in INTERVALS
        ]
        self.golden = self.settings[0]

    def rank(self, settings: Sequence[CameraSetting], frames: range) -> list[CameraSetting]:
        """Sort the settings by how they do on these frames.

        Those that reach the target come first, by rising cost. The others follow by falling
        accuracy.
        """

        def compute_key(setting: CameraSetting) -> tuple[float, ...]:
            row = self.score_fixed("", setting, frames)
            costs = {
                "energy": row.cost.energy_joules,
                "bytes": row.cost.uplink_bytes,
                "compute": row.cost.compute_s,
            }
            shortfall = max(0.0, self._target - row.accuracy)
            return shortfall, costs[self._cost], row.cost.compute_s

        return sorted(settings, key=compute_key)

    def score_fixed(self, name: str, setting: CameraSetting, frames: range) -> StrategyRow:
        """Use one setting for all frames."""
        return self._score(name, [setting], frames, setting.choose_requests(frames))

    def score_retuned(self, candidates: Sequence[CameraSetting], frames: range) -> StrategyRow:
        """Choose a setting anew in each window.

        The candidates are tried beside the golden setting at the start of the window, and the best
        one is used for its rest.
        """
        chosen = []
        shown = []
        tried = []
        for start in range(0, len(frames), WINDOW_FRAMES):
            window = frames[start : start + WINDOW_FRAMES]
            trial = window[:TRIAL_FRAMES]
            for candidate in candidates:
                tried += candidate.choose_requests(trial)
            best = self.rank([self.golden, *candidates], trial)[0]
            chosen.append(best)
            shown += self.golden.choose_requests(trial) + best.choose_requests(
                window[TRIAL_FRAMES:]
            )
        return self._score("retuned", chosen, frames, shown, tried)

    def _score(
        self,
        name: str,
        settings: Sequence[CameraSetting],
        frames: range,
        shown: Sequence[tuple[str, int]],
        tried: Sequence[tuple[str, int]] = (),
    ) -> StrategyRow:
        """`shown` has the request whose prediction counts for each frame.

        Each request in it or in `tried` is paid once.
        """
        num_objects = 0
        num_matched = 0
        for frame, (view, analysed) in zip(frames, shown, strict=True):
            found = self._predictions[view][analysed].objects
            expected = self._predictions[self.golden.view][frame].objects
            count = len(found) + len(expected)
            num_objects += count
            # F1 times the number of objects on both sides is twice the number of matches. So the
            # sums give the F1 of all frames.
            num_matched += round(count * match_objects(found, expected))

        accuracy = num_matched / num_objects if num_objects else 1.0
        costs = [
            msgspec.structs.astuple(self._predictions[view][frame].cost)
            for view, frame in {*shown, *tried}
        ]
        mean = np.sum(costs, axis=0) / len(frames)
        return StrategyRow(
            name=name,
            settings=tuple(map(str, settings)),
            accuracy=accuracy,
            holds=accuracy >= self._target,
            cost=FrameCost(*mean.tolist()),
        )
