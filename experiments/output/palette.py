"""The colours of all figures.

Each belongs to one policy or place, and two of these never share one.

Policies have different hues, and lines have different dashes. Places are a ramp from dark to light,
so that neighbouring parts of a bar differ in grey as well.
"""

from __future__ import annotations

import colorsys
from collections.abc import Iterable

INK, SOFT, GRID, PAPER = "#1b1f24", "#6a737d", "#e4e7eb", "#ffffff"
"""Text, axes, grid lines, background."""

LEARNED = "#d55e00"
MAIN_POLICIES = {
    "queue-price-tuned": "#0072b2",
    "edgent": "#009e73",
    "neurosurgeon": "#cc79a7",
    "edge-only": "#56b4e9",
    "cloud-only": "#e69f00",
    "device-only": INK,
    "random": "#666666",
}
"""Hues of Okabe & Ito, "Color Universal Design", 2008."""
POLICIES = {
    **MAIN_POLICIES,
    "pretrained": "#aa0022",
    "small-model": "#663399",
    "timeout-fallback": "#66cc77",
    "greedy": "#8877ff",
    "neurosurgeon-extended": "#bb3399",
    "queue-price": "#337744",
    "edgent-extended": "#888844",
    "dads": "#cc2255",
    "best-fixed": "#995500",
    "receding-horizon": "#cc66dd",
    "offload-unless-full": "#3344cc",
    "bandwidth-threshold": "#99aa88",
    "linucb": "#9977bb",
    "mu-linucb": "#774433",
    "clairvoyant": "#6699ff",
}
"""Every built-in policy has the same colour in all runs. The common ones differ most."""
OTHER_POLICIES = ("#990066", "#4466ee", "#ff5566", "#9955cc", "#ee99aa", "#ff77dd")
"""Policies with other names take these in alphabetical order, and then further hues."""
GOLDEN_TURN = 0.381966
"""Steps of this share of the colour wheel never return to a hue."""
DASHES: dict[str, tuple[float, ...]] = {
    "queue-price-tuned": (6, 2),
    "edgent": (6, 2, 1, 2),
    "neurosurgeon": (3, 1.5),
    "edge-only": (8, 2, 1, 2, 1, 2),
    "cloud-only": (4, 1, 1, 1),
    "device-only": (1, 1.2),
    "random": (2, 3),
}

PLACES = {
    "device": "#0d4044",
    "uplink": "#2f7a7c",
    "edge": "#66aeac",
    "wan": "#a8d5d1",
    "cloud": "#dcefed",
}
"""Tiers and links in the order of a request's path."""


def choose_policy_colour(policy: str, policies: Iterable[str], learned: str | None) -> str:
    """The colour of a policy, which no other policy of the run has.

    `policy` need not be one of the run's `policies`.
    """
    if policy == learned:
        return LEARNED
    if policy in POLICIES:
        return POLICIES[policy]

    rank = sorted({*policies, policy} - {*POLICIES, learned}).index(policy)
    if rank < len(OTHER_POLICIES):
        return OTHER_POLICIES[rank]
    channels = colorsys.hls_to_rgb(rank * GOLDEN_TURN % 1, 0.42, 0.6)
    return "#" + bytes(round(255 * channel) for channel in channels).hex()


def choose_hatch_colour(shade: str) -> str:
    """A colour that is visible on `shade`, `#rrggbb`."""
    red, green, blue = bytes.fromhex(shade[1:])
    if 0.299 * red + 0.587 * green + 0.114 * blue < 128:
        return PAPER
    return SOFT
