"""The progress callback of long operations."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator

Progress = Callable[[str, float], None]
"""Receives the name of the current step and the completed share of the whole, in [0, 1]."""


def ignore_progress(step: str, share: float) -> None:
    """A progress callback that does nothing."""


def scale_progress(progress: Progress, start: float, stop: float) -> Progress:
    """A progress callback for one part of an operation.

    It maps the part's progress to the range `start` to `stop` of the whole.
    """
    return lambda step, share: progress(step, start + share * (stop - start))


def divide_progress[Item](
    progress: Progress, items: Collection[Item]
) -> Iterator[tuple[Item, Progress]]:
    """Each item, with a progress callback for its equal part of the whole."""
    for index, item in enumerate(items):
        yield item, scale_progress(progress, index / len(items), (index + 1) / len(items))
