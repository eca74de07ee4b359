"""The address at which an edge looks for its cloud."""

from __future__ import annotations

FIRST_PATIENCE_S, LONGEST_PATIENCE_S = 3.0, 15.0
"""The wait for an address grows with each one that fails, because a handshake over a slow link
takes long.
"""


class CloudChoice:
    """Keeps an address while it works, and then tries the others in turn."""

    def __init__(self) -> None:
        self._address = self._preferred = ""
        self._since_s = 0.0
        self._patience_s = FIRST_PATIENCE_S

    def choose(self, addresses: tuple[str, ...], works: bool, at_s: float) -> str:
        """The cloud address to use now; empty if there is none.

        If the preferred (first) address changes, every edge switches to it.
        """
        if not addresses:
            return ""
        if addresses[0] != self._preferred or self._address not in addresses:
            self._address = self._preferred = addresses[0]
        elif works:
            self._patience_s = FIRST_PATIENCE_S
        elif at_s - self._since_s < self._patience_s:
            return self._address
        else:
            self._address = addresses[(addresses.index(self._address) + 1) % len(addresses)]
            self._patience_s = min(self._patience_s + 1, LONGEST_PATIENCE_S)

        self._since_s = at_s
        return self._address
