"""Accuracy and cost of settings on the same frames.

The analysis of a frame serves all intervals, so measuring several intervals costs no more than measuring one.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Literal

import msgspec
import numpy as np

from drlctl.experiments.studies.video.knobs import GOLDEN, FrameView, KnobSetting

CostName = Literal["energy", "bytes", "compute"]


class Analysis(msgspec.Struct, frozen=True, kw_only=True):
    """The answer for one frame, and its cost."""

    occupied: np.ndarray | None
    """bool [rows, columns] of the whole grid; None if the request failed."""
    energy_joules: float
    """Energy of the device, modelled: preparing the picture, computing, radio."""
    uplink_bytes: int
    compute_s: float
    """Preparing the picture and computing, all tiers together."""
    latency_s: float


AnalysesByView = Mapping[FrameView, Sequence[Analysis]]
"""The answers of each view for the same frames, in order."""


class Cost(msgspec.Struct, frozen=True, kw_only=True):
    """The cost of a report, mean per frame of the camera."""

    energy_joules: float
    uplink_bytes: float
    compute_s: float

    def by(self, name: CostName) -> float:
        """The cost with that name."""
        return {"energy": self.energy_joules, "bytes": self.uplink_bytes, "compute": self.compute_s}[name]


class MeasuredSetting(msgspec.Struct, frozen=True, kw_only=True):
    """The accuracy and cost of a setting on some frames."""

    setting: KnobSetting
    accuracy: float
    """F1 against the golden setting on those frames."""
    cost: Cost


def f1(reference: np.ndarray, reported: np.ndarray) -> float:
    """2 TP / (2 TP + FP + FN) over all cells of all frames, both bool of one shape; 1 when both are empty.

    Frames with more occupied cells have more weight.
    Source: van Rijsbergen, "Information Retrieval", 1979, chapter 7; as the accuracy of a configuration against the
    golden one: Jiang et al., "Chameleon", SIGCOMM 2018.
    """
    both = int((reference & reported).sum())
    total = int(reference.sum()) + int(reported.sum())
    return 2 * both / total if total else 1.0


def hold_last(answers: Sequence[np.ndarray | None], before: np.ndarray) -> list[np.ndarray]:
    """The report for every frame: its answer, or the last one for a skipped or failed frame; `before` until the first answer."""
    report = []
    last = before
    for answer in answers:
        last = last if answer is None else answer
        report.append(last)
    return report


def follow(setting: KnobSetting, analyses: Sequence[Analysis], num_frames: int, before: np.ndarray) -> list[np.ndarray]:
    """The report for each of `num_frames`, of which the setting has made these analyses.  `before` as in `hold_last`."""
    held = hold_last([each.occupied for each in analyses], before)
    return [held[frame // setting.interval] for frame in range(num_frames)]


def cost_of(analyses: Sequence[Analysis], num_frames: int) -> Cost:
    """The cost of these analyses per frame of the camera."""
    return Cost(
        energy_joules=sum(each.energy_joules for each in analyses) / num_frames,
        uplink_bytes=sum(each.uplink_bytes for each in analyses) / num_frames,
        compute_s=sum(each.compute_s for each in analyses) / num_frames,
    )


def measure(settings: Sequence[KnobSetting], by_view: AnalysesByView, blank: np.ndarray) -> tuple[MeasuredSetting, ...]:
    """Accuracy and cost of each setting; `by_view` must include the golden one.  `blank` is the report before the first answer."""
    reference = np.stack(hold_last([each.occupied for each in by_view[GOLDEN.view]], blank))
    return tuple(_measure(setting, by_view[setting.view], reference, blank) for setting in settings)


def _measure(setting: KnobSetting, analyses: Sequence[Analysis], reference: np.ndarray, blank: np.ndarray) -> MeasuredSetting:
    taken = analyses[:: setting.interval]
    accuracy = f1(reference, np.stack(follow(setting, taken, len(analyses), blank)))
    return MeasuredSetting(setting=setting, accuracy=accuracy, cost=cost_of(taken, len(analyses)))
