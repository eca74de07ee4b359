"""A decision as text: the tiers that compute, and what the device sends."""

from __future__ import annotations

from drlctl.runtime.messages import TIERS, Decision
from drlctl.runtime.transport.codecs.payload import IDENTITY


def describe_placement(decision: Decision, exit_ends: tuple[int, ...]) -> str:
    """The tiers that run stages, like `device+edge`.

    `exit_ends`: number of stages up to each exit of the model.
    """
    p, q = decision.cuts
    bounds = (0, p, q, exit_ends[decision.exit])
    return "+".join(
        tier for tier, start, stop in zip(TIERS, bounds, bounds[1:], strict=False) if stop > start
    )


def describe_choice(decision: Decision, tiers: str) -> str:
    """What the device sends, and where to: `webp1 to edge`, or `input to cloud` for the input as it
    is.

    It is `device only` if the device sends nothing, and `inner cut` if it computes a part of the
    network.
    `tiers`: the tiers that run stages, like `device+edge`.
    """
    first = tiers.partition("+")[0]
    if first != "device":
        return f"{'input' if decision.codec == IDENTITY else decision.codec} to {first}"
    if tiers == first:
        return "device only"
    return "inner cut"
