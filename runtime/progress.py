"""The progress callback of long operations."""

from __future__ import annotations

from collections.abc import Callable

Progress = Callable[[str, float], None]
"""Receives the name of the current step and the completed share of the whole, in [0, 1]."""


def silent(step: str, share: float) -> None:
    """A progress callback that does nothing."""


def between(progress: Progress, start: float, stop: float) -> Progress:
    """The progress of a part that goes from the share `start` to the share `stop` of the whole."""
    return lambda step, share: progress(step, start + share * (stop - start))
