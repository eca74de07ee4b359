"""The interface of a receiver."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from drlctl.frontends.cameras.backlog import ResultLine

TIMEOUT_S = 10.0
"""Longest wait for a connection, or for the confirmation of a result."""


class Receiver(Protocol):
    """Only the receiver's own thread calls its methods, so they may block."""

    batch_size: int
    """The most results that one call of `send` takes."""

    def send(self, lines: Sequence[ResultLine]) -> bool:
        """Return when all have arrived. It is also called without any, about twice a second.

        Returns whether it has reached the receiver. Raises OSError, whose text has no password.
        """

    def close(self) -> None:
        """End the connection."""
