"""A decision as text: the tiers that compute."""

from __future__ import annotations

from drlctl.runtime.messages import TIERS, Decision


def placement(decision: Decision, exit_ends: tuple[int, ...]) -> str:
    """The tiers that run stages, like `device+edge`.  `exit_ends`: number of stages up to each exit of the model."""
    p, q = decision.cuts
    bounds = (0, p, q, exit_ends[decision.exit])
    return "+".join(tier for tier, start, stop in zip(TIERS, bounds, bounds[1:], strict=False) if stop > start)
