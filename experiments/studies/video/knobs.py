"""The knobs of the application, and their settings.

Source: Jiang et al., "Chameleon: Scalable Adaptation of Video Analytics", SIGCOMM 2018, section 2: frame rate and
resolution are knobs, a setting of all of them is a configuration, and the most expensive one is the golden one.
"""

from __future__ import annotations

from typing import Literal

import msgspec

RegionName = Literal["whole", "busy"]
SCALES = (1, 2, 4)
INTERVALS = (1, 2, 3)
REGIONS: tuple[RegionName, ...] = ("whole", "busy")


class FrameView(msgspec.Struct, frozen=True, kw_only=True):
    """The part of a frame that is sent to the network, and its resolution."""

    scale: int = 1
    """Divisor of width and height."""
    region: RegionName = "whole"
    """The whole frame, or the region with nearly all movement."""

    def __post_init__(self) -> None:
        if self.scale not in SCALES or self.region not in REGIONS:
            raise ValueError(f"scale must be one of {SCALES} and region one of {REGIONS}, got {self.scale} and {self.region!r}")

    @property
    def name(self) -> str:
        """The name of its model: `cells-busy-2`."""
        return f"cells-{self.region}-{self.scale}"


class KnobSetting(msgspec.Struct, frozen=True, kw_only=True):
    """A value for every knob."""

    view: FrameView = msgspec.field(default=FrameView(), name="look")
    interval: int = 1
    """Every `interval`-th frame is analysed; the others repeat the last answer."""

    def __post_init__(self) -> None:
        if self.interval < 1:
            raise ValueError(f"interval must be at least 1 frame, got {self.interval}")

    def label(self) -> str:
        """The setting as text: `1/2 busy, each 2`."""
        size = "full" if self.view.scale == 1 else f"1/{self.view.scale}"
        return f"{size} {self.view.region}, each {self.interval}"


GOLDEN = KnobSetting()
"""Every frame, whole and at full resolution; the reference for the accuracy of all settings."""


class Knobs(msgspec.Struct, frozen=True, kw_only=True):
    """The allowed values of each knob; they must include the golden setting."""

    scales: tuple[int, ...] = SCALES
    regions: tuple[RegionName, ...] = REGIONS
    intervals: tuple[int, ...] = INTERVALS

    def __post_init__(self) -> None:
        if GOLDEN not in self.settings:
            raise ValueError(f"the knobs must include the golden setting {GOLDEN.label()!r}, got {self}")

    @property
    def views(self) -> tuple[FrameView, ...]:
        """All combinations of scale and region, the golden one first."""
        every = (FrameView(scale=scale, region=region) for region in self.regions for scale in self.scales)
        return tuple(sorted(every, key=lambda view: view != GOLDEN.view))

    @property
    def settings(self) -> tuple[KnobSetting, ...]:
        """All combinations of the knobs."""
        return tuple(KnobSetting(view=view, interval=interval) for view in self.views for interval in self.intervals)
