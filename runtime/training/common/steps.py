"""Callback after each training step. It may wait, to emulate a slower tier, or raise to stop."""

from __future__ import annotations

from collections.abc import Callable

AfterStep = Callable[[int, str], None]
"""Called with the round and the kind of computation that has finished. Computations of one kind take about the same time."""
STEP = "step"
"""A local step."""
GRADIENT = "gradient"
"""A gradient without a step. Adaptive tau needs one in each round."""
