"""The address at which an edge looks for its cloud."""

from __future__ import annotations

# The tuning constants are judgements, and do not come from measurements.
FIRST_PATIENCE_S = 3.0
"""How long an edge waits for an address that does not work, before it tries the next.

That is enough for a handshake over an ordinary link. The wait grows by a second with each address
that fails, because one over a slow link takes longer.
"""
LONGEST_PATIENCE_S = 15.0
"""The limit to which that wait grows.

It must be longer than a handshake over the slowest link. Without a limit, an edge would be slow to
find its cloud again after a long outage.
"""


class CloudChoice:
    """Keeps an address while it works, and then tries the others in turn."""

    def __init__(self) -> None:
        self._address = self._preferred = ""
        self._since_s = 0.0
        self._patience_s = FIRST_PATIENCE_S

    def choose(self, addresses: tuple[str, ...], at_s: float, *, works: bool) -> str:
        """The cloud address to use now; empty if there is none.

        `works` says whether the present address does. If the preferred (first) address changes,
        every edge switches to it.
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
