"""The colours of all figures.

Each belongs to one policy or place, and two of these never share one.

Policies have different hues, and lines have different dashes. Places are a ramp from dark to light,
so that neighbouring parts of a bar differ in grey as well.
"""

from __future__ import annotations

from collections.abc import Iterable

INK, SOFT, GRID, PAPER = "#1b1f24", "#6a737d", "#e4e7eb", "#ffffff"
"""Text, axes, grid lines, background."""

LEARNED = "#d55e00"
POLICIES = {
    "queue-price-tuned": "#0072b2",
    "edgent": "#009e73",
    "neurosurgeon": "#cc79a7",
    "edge-only": "#56b4e9",
    "cloud-only": "#e69f00",
    "device-only": INK,
    "random": "#666666",
}
"""Hues of Okabe & Ito, "Color Universal Design", 2008."""
OTHER_POLICIES = ("#882255", "#117733", "#aa4499", "#7f2a00", "#f28e8e", "#00427a")
"""Policies with other names take these in alphabetical order."""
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
    """The colour of a policy, which is the same in all figures of a run.

    `policy` need not be one of the run's `policies`.
    """
    if policy == learned:
        return LEARNED
    others = sorted({*policies, policy} - {*POLICIES, learned})
    if policy in POLICIES:
        return POLICIES[policy]
    return OTHER_POLICIES[others.index(policy) % len(OTHER_POLICIES)]


def choose_hatch_colour(shade: str) -> str:
    """A colour that is visible on `shade`, `#rrggbb`."""
    red, green, blue = bytes.fromhex(shade[1:])
    if 0.299 * red + 0.587 * green + 0.114 * blue < 128:
        return PAPER
    return SOFT
