"""Mixes: how many generated scenarios have the traits that make a wrong decision expensive."""

from __future__ import annotations

from typing import NamedTuple

from drlctl.envs.lossy import LossyConfig
from drlctl.runtime.artifacts.losses import ALL_TECHNIQUES, CONFIDENT_EXITS

EXACT = LossyConfig(under_pressure=())
DEGRADING = LossyConfig(under_pressure=(ALL_TECHNIQUES,))
FREE = LossyConfig(always=(ALL_TECHNIQUES,))
FREE_WITH_EXITS = LossyConfig(always=(ALL_TECHNIQUES, CONFIDENT_EXITS))


class Mix(NamedTuple):
    """Shares of the scenarios, and ranges of their numbers."""

    rules: tuple[LossyConfig, ...] = (
        EXACT,
        FREE,
        DEGRADING,
        FREE,
        EXACT,
        DEGRADING,
        FREE_WITH_EXITS,
    )
    """The owners take turns with these, so that every few scenarios have all kinds of action."""
    private_share: float = 0.3
    """These have a privacy limit, if their profile allows one."""
    costly_miss_share: float = 0.4
    """These have a heavy weight on misses, as under an on-time goal."""
    site_weights_share: float = 0.5
    """These have the other weights of a site, or similar ones."""
    saturated_share: float = 0.5
    saturated_loads: tuple[float, float] = (0.45, 1.05)
    """The load of the saturated ones, relative to their capacity."""
    cloud_speedups: tuple[float, float] = (0.4, 5)
    """The cloud's speed, relative to the edge's."""


USUAL_MIX = Mix()
"""The pretrained policy is judged on these."""
HARD_MIX = Mix(
    private_share=0.6, costly_miss_share=0.7, saturated_share=1.0, saturated_loads=(0.7, 1.5)
)
BUSY_SITE_MIX = Mix(
    rules=(EXACT, DEGRADING),
    private_share=0.05,
    costly_miss_share=0.1,
    site_weights_share=1.0,
    saturated_share=1.0,
    saturated_loads=(0.6, 1.8),
    cloud_speedups=(0.25, 1.5),
)
