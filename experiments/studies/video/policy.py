"""The choice of a setting: the cheapest one whose measured accuracy reaches the target.

Source: Jiang et al., "Chameleon", SIGCOMM 2018.  The first frames of each window measure the settings; in most windows only the k best
ones of the last window (temporal persistence of the top-k configurations).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import msgspec

from drlctl.experiments.studies.video.knobs import GOLDEN, KnobSetting
from drlctl.experiments.studies.video.measure import CostName, MeasuredSetting


class Reprofiling(msgspec.Struct, frozen=True, kw_only=True):
    """The target accuracy, the cost to minimise, and the frequency of measurements."""

    target: float = 0.9
    """Accuracy, 0..1."""
    cost: CostName = "energy"
    window: int = 12
    """Frames between the starts of two measurements."""
    calibration: int = 4
    """First frames of a window, on which the golden setting and all candidates run."""
    num_kept: int = 3
    """Number of candidates for the next window: k."""
    full_every: int = 4
    """In every `full_every`-th window all settings are candidates."""

    def __post_init__(self) -> None:
        if not 0 < self.target <= 1:
            raise ValueError(f"target must be in (0, 1], got {self.target}")
        if not 1 <= self.calibration < self.window or min(self.num_kept, self.full_every) < 1:
            raise ValueError(f"need 1 <= calibration < window, num_kept >= 1 and full_every >= 1, got {self}")

    def windows(self, num_frames: int) -> Iterator[range]:
        """The frames of each window; the last one may be shorter."""
        return (range(start, min(start + self.window, num_frames)) for start in range(0, num_frames, self.window))


def cheapest(measured: Sequence[MeasuredSetting], target: float, cost: CostName) -> KnobSetting:
    """The cheapest setting that reaches the target, of equal ones the more accurate; the golden one if none does."""
    holding = [each for each in measured if each.accuracy >= target]
    return min(holding, key=lambda each: (each.cost.by(cost), -each.accuracy)).setting if holding else GOLDEN


def most_promising(measured: Sequence[MeasuredSetting], policy: Reprofiling) -> tuple[KnobSetting, ...]:
    """The k best settings: those that reach the target by rising cost, then the others by falling accuracy."""

    def rank(each: MeasuredSetting) -> tuple[bool, float, float]:
        holds = each.accuracy >= policy.target
        cost = each.cost.by(policy.cost)
        return (not holds, *((cost, -each.accuracy) if holds else (-each.accuracy, cost)))

    return tuple(each.setting for each in sorted(measured, key=rank)[: policy.num_kept])
