"""The frame filter: decides for each frame of a stream whether the model must process it.

    first       no earlier frame, or the time has gone back             process
    stale       the last processed frame is too old                     process
    unchanged   the difference to the last processed frame is below     skip
                the threshold, so its prediction applies
    changed     else                                                    process

Frames are compared with the last *processed* frame, so that slow changes accumulate until they
exceed the threshold.
Source: Kang et al., "NoScope: optimizing neural network queries over video at scale", VLDB 2017,
section 5, whose detectors use the mean squared error of frames or blocks. Mean absolute differences
are in grey levels, so that a threshold has the same meaning for all images.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
import numpy as np

from drlctl.runtime.config.parsing import Config
from drlctl.runtime.inference.thumbnails import average_blocks
from drlctl.runtime.messages.common import NotNegative, Positive

Reason = Literal["first", "stale", "unchanged", "changed"]
NUM_BLOCKS = 8
"""Blocks per side.

An object of interest is assumed to cover about an eighth of the image's width.
"""


class FilterConfig(Config, kw_only=True):
    """Conditions for skipping a frame. By default no frame is skipped."""

    threshold: NotNegative = 0.0
    """The difference in grey levels below which a frame is skipped.

    A frame is compared with the last processed one. 0 skips none.
    """
    max_age_s: Positive = 1.0
    """Time after which the next frame is processed in any case."""
    measure: Literal["blocked", "mean"] = "blocked"
    """Difference of two frames: the largest of a block (`blocked`), or the mean over the frame."""
    side: Annotated[int, msgspec.Meta(ge=1, le=256)] = 32
    """Height and width, in pixels, to which frames are reduced before they are compared."""


def compute_difference(
    left: np.ndarray, right: np.ndarray, measure: Literal["blocked", "mean"]
) -> float:
    """The mean absolute difference of two thumbnails, in grey levels.

    `blocked`: the largest of any block, which shows small objects.
    """
    levels = np.abs(left - right)
    return float(
        average_blocks(levels, NUM_BLOCKS, NUM_BLOCKS).max()
        if measure == "blocked"
        else levels.mean()
    )


class FilterResult(msgspec.Struct, frozen=True, kw_only=True):
    """The filter's decision on one frame."""

    reason: Reason
    thumbnail: np.ndarray
    at_s: float
    """Time of the frame."""

    @property
    def skip(self) -> bool:
        """Whether the frame is skipped."""
        return self.reason == "unchanged"


class StreamFilter[A]:
    """Filters the frames of one stream.

    Call `check` for each frame in order, and `record_response` with the predictions of processed
    frames.

    After the result "unchanged", `prediction` is the prediction for the frame. Times are those of
    any clock.
    """

    def __init__(self, config: FilterConfig) -> None:
        self._config = config
        self._reference: FilterResult | None = None
        self.prediction: A | None = None
        """The prediction for the last processed frame; None before the first."""

    def check(self, small: np.ndarray, at_s: float) -> FilterResult:
        """Check a frame by its grey thumbnail [side, side] (runtime/inference/thumbnails.py)."""
        # The stream has begun again.
        if self._reference is not None and at_s < self._reference.at_s:
            self._reference = None
        reference = self._reference
        reason: Reason
        if reference is None or reference.thumbnail.shape != small.shape:
            reason = "first"
        elif at_s - reference.at_s >= self._config.max_age_s:
            reason = "stale"
        elif (
            compute_difference(small, reference.thumbnail, self._config.measure)
            < self._config.threshold
        ):
            reason = "unchanged"
        else:
            reason = "changed"
        return FilterResult(reason=reason, thumbnail=small, at_s=at_s)

    def record_response(self, result: FilterResult, prediction: A) -> None:
        """Record the model's prediction for a frame.

        Ignored if a later frame has a prediction already.
        """
        if self._reference is None or result.at_s >= self._reference.at_s:
            self._reference = result
            self.prediction = prediction
