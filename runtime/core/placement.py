"""A decision as text: the tiers that compute, and what the device sends."""

from __future__ import annotations

from drlctl.runtime.messages import TIERS, Decision
from drlctl.runtime.transport.codecs.payload import IDENTITY


def describe_placement(
    decision: Decision, exit_ends: tuple[int, ...], *, is_on_neighbour: bool = False
) -> str:
    """The tiers that run stages, like `device+edge`.

    Args:
        decision: The decision to describe.
        exit_ends: The number of stages up to each exit of the model.
        is_on_neighbour: Whether another device takes the place of the edge.
    """
    bounds = (0, *decision.cuts, exit_ends[decision.exit])
    places = ("device", "neighbour", "cloud") if is_on_neighbour else TIERS
    stages = zip(places, bounds, bounds[1:], strict=False)
    return "+".join(tier for tier, start, stop in stages if stop > start)


def describe_choice(decision: Decision, tiers: str) -> str:
    """What the device sends, and where to, like `webp1 to edge`.

    The input as it is gives `input to edge` or `input to cloud`. The text is `device only` if the
    device sends nothing, and `inner cut` if it computes a part of the network.

    Args:
        decision: The decision to describe.
        tiers: The tiers that run stages, like `device+edge`.
    """
    first = tiers.partition("+")[0]
    if first != "device":
        sent = "input" if decision.codec == IDENTITY else decision.codec
        return f"{sent} to {first}"
    if tiers == first:
        return "device only"
    return "inner cut"
