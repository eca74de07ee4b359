"""The address at which an edge looks for its cloud."""

from __future__ import annotations

FIRST_PATIENCE_S, PATIENCE_S = 2.0, 5.0
"""The wait for a cloud that has worked, and for a new connection."""


class CloudChoice:
    """Keeps an address while it works, and then tries the others in turn."""

    def __init__(self) -> None:
        self._address = self._preferred = ""
        self._leave_at_s = 0.0

    def choose(self, addresses: tuple[str, ...], works: bool, at_s: float) -> str:
        """One of the addresses of all clouds; empty without any. If the site prefers another one now, all edges change to that."""
        if not addresses:
            return ""
        if addresses[0] != self._preferred or self._address not in addresses:
            self._address = self._preferred = addresses[0]
            self._leave_at_s = at_s + PATIENCE_S
        elif works:
            self._leave_at_s = at_s + FIRST_PATIENCE_S
        elif at_s >= self._leave_at_s:
            self._address = addresses[(addresses.index(self._address) + 1) % len(addresses)]
            self._leave_at_s = at_s + PATIENCE_S
        return self._address
