"""Measurements of blocks, into which tables of every form are read.

A table is a CSV file with a network's measured times and sizes. Its form is its set of columns
(own_form.py, published.py). A block is the smallest part of the network that the table names. Cut k
lies after block k, and cut 0 is the input. assemble.py makes a profile from these measurements.
"""

from __future__ import annotations

import msgspec

from drlctl.runtime.messages import Tier

DEFAULT_VARIANT = "fp32"


class ExitShares(msgspec.Struct, frozen=True):
    """The predictions of one exit."""

    accuracy: float
    """Share of all inputs that this exit answers correctly."""
    leaves: float = 0.0
    """With early exits: share of all inputs that leave here. The last exit answers all others."""
    leaving_accuracy: float | None = None
    """Share of correct predictions among the inputs that leave here. Default: `accuracy`."""
    staying_accuracy: float | None = None
    """This exit's accuracy on the inputs that continue to later exits.

    Default: its accuracy on all inputs that do not leave here.
    """


class BlockMeasurement(msgspec.Struct, frozen=True, kw_only=True):
    """A measurement of the blocks after cut `start` up to cut `stop`.

    None: the row does not have it.
    """

    tier: Tier | None
    """None if it belongs to no tier, like the size of the input."""
    start: int
    stop: int
    variant: str = DEFAULT_VARIANT
    together: bool = False
    """Whether the blocks ran in one go, so that the times of single blocks are unknown."""
    seconds: float | None = None
    num_bytes: float | None = None
    """Size of the data at cut `stop`."""
    joules: float | None = None
    exit: ExitShares | None = None
    """The exit after these blocks."""
